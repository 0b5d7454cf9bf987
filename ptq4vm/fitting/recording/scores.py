"""Compare the scores of a fit's result with its initial model and with the noise floor."""

import math
from collections.abc import Mapping
from typing import NamedTuple, Self

from ptq4vm.results.camera_noise import PerFrameScores, fog_without_people, noise_ratio, worst_first
from ptq4vm.results.cells import one_line
from ptq4vm.results.clip_change import SETS, ClipChange, compare_clips
from ptq4vm.results.rows import Scores
from ptq4vm.utils.terminal import format_number, ratio


class FitScores(NamedTuple):
    """Scores on the evaluation clips."""

    float_model: Scores
    noise: Scores
    """Scores of the float model on frames with camera noise."""
    result: Scores
    """Scores of the model that the fit has written."""
    start: Scores | None = None
    """Scores of the quantized model that the fit started from, if there is one."""
    per_frame: Mapping[str, PerFrameScores] = {}
    """Scores per clip and frame, keyed by the field names above."""
    held_out: Mapping[str, PerFrameScores] = {}
    """Per-frame scores on the held-out videos; empty if they are the evaluation clips."""
    last: Scores | None = None
    """Scores of the fit's last step, if the result is the start instead."""
    poor_light: Mapping[str, PerFrameScores] = {}
    """Per-frame scores of start and result on dimmed, noisy copies of the held-out clips."""

    @property
    def trained(self) -> str:
        """Field name of the model after the fit's last step."""
        return "result" if self.last is None else "last"

    def with_start_as_result(self) -> Self:
        """Return the scores of a fit that keeps its start."""
        per_frame, held_out, poor_light = (
            {**models, "last": models["result"], "result": models["start"]} if models else {}
            for models in (self.per_frame, self.held_out, self.poor_light)
        )
        result = self.start or self.result
        return self._replace(
            result=result,
            last=self.result,
            per_frame=per_frame,
            held_out=held_out,
            poor_light=poor_light,
        )

    def noise_ratio(self, model: str = "result") -> float | None:
        """Return the error of ``result`` or ``start`` as a multiple of the noise floor."""
        return noise_ratio(self.per_frame.get(model, {}), self.per_frame.get("noise", {}))

    def _held_out_scores(self, model: str) -> tuple[PerFrameScores, PerFrameScores]:
        """Return per-frame scores of a model and of the noise floor; prefer held-out videos."""
        per_frame = self.held_out or self.per_frame
        return per_frame.get(model, {}), per_frame.get("noise", {})

    def worst_first(self) -> list[str]:
        """Return the held-out clip names, sorted by the last step's error, largest first."""
        return list(worst_first(*self._held_out_scores(self.trained)))

    def change(self) -> float | None:
        """Return the last step's error divided by the initial model's error; None if unknown."""
        after, before = (
            noise_ratio(*self._held_out_scores(model)) for model in (self.trained, "start")
        )
        return ratio(after, before) or self._mad_change()  # use MAD if noise has no effect

    def _in_poor_light(self, model: str) -> float | None:
        """Return a model's error in poor light, in multiples of the noise floor in good light."""
        _, noise = self._held_out_scores(model)
        return noise_ratio(self.poor_light.get(model, {}), noise)

    def _mad_change(self) -> float | None:
        if self.start is None:
            return None
        trained = self.last or self.result
        if trained.held_out and self.start.held_out:
            return ratio(trained.held_out.mad, self.start.held_out.mad)
        return ratio(_mad(trained), _mad(self.start))

    def clip_changes(self) -> dict[str, ClipChange]:
        """Return the change from the initial model on each set of clips."""
        _, noise_as_filmed = self._held_out_scores("noise")
        sets = {
            "poor_light": {**self.poor_light, "noise": noise_as_filmed},
            "evaluation": self.per_frame,
            "held_out": self.held_out,
        }
        changes = {}
        for name, scores in sets.items():
            result, start, noise = (scores.get(x, {}) for x in (self.trained, "start", "noise"))
            if (change := compare_clips(result, start, noise)) is not None:
                changes[name] = change
        return changes

    @property
    def got_worse(self) -> bool:
        """Whether the initial model is closer to float on the held-out clips.

        The clips as filmed and in poor light count equally.
        """
        has_diverged = self.start is not None and not math.isfinite(_mad(self.result) or 0.0)
        poor_light = self.clip_changes().get("poor_light")
        in_poor_light = 1 + poor_light.mean if poor_light else 1.0
        return has_diverged or (self.change() or 1.0) * in_poor_light > 1

    def times_noise(self, scores: Scores) -> float | None:
        """Divide a model's mean error by the mean noise floor. Hard clips dominate this ratio."""
        return ratio(_mad(scores), _mad(self.noise))

    def logged(self) -> dict[str, float]:
        """Return the metrics to log. ``result`` is the written model, ``last`` the last step."""
        models = {"result": "result"}
        if self.start is not None:
            models |= {"start": "start", "last": self.trained}
        values: dict[str, float] = {}
        for group, model in models.items():
            scores = getattr(self, model)
            values |= {f"{group}/{name}": value for name, value in scores.logged()}
            if (times := self.times_noise(scores)) is not None:
                values[f"{group}/times_noise"] = times
            if (times := self.noise_ratio(model)) is not None:
                values[f"{group}/noise_ratio"] = times
            if self.held_out and (times := noise_ratio(*self._held_out_scores(model))) is not None:
                values[f"{group}/held_out_noise_ratio"] = times
            if worst := max(worst_first(*self._held_out_scores(model)).values(), default=0.0):
                values[f"{group}/worst_clip_noise_ratio"] = worst
            if (times := self._in_poor_light(model)) is not None:
                values[f"{group}/poor_light_noise_ratio"] = times
        if self.start is not None:
            values["change/kept_start"] = float(self.last is not None)
        for clips, change in self.clip_changes().items():
            for name, value in change._asdict().items():
                if value is not None:
                    values[f"change/{clips}/{name}"] = value
        return values

    def lines(self) -> list[str]:
        """Return summary lines: the error against the float model, and how the fit changed it."""
        lines = [f"MAD to float     {self._difference('result')}"]
        ratios = worst_first(*self._held_out_scores("result"))
        if sum(times > 0 for times in ratios.values()) > 1:
            name, times = next(iter(ratios.items()))
            worst = f"{format_number(times)} times camera noise, in {one_line(name)}"
            lines.append(f"worst clip       {worst}")
        if (noise_ratio(*self._held_out_scores("result")) or 0.0) > 1:
            lines.append(f"{'':17}That is above 1: alpha changes more than by invisible noise.")
        elif any(ratios.values()):
            lines.append(f"{'':17}Below 1 is good: invisible noise then changes alpha more.")
        errors = self.per_frame.get("result", {})
        for name, alpha in fog_without_people(errors, self.per_frame.get("noise", {})).items():
            lines.append(f"fog              MAD {alpha:.2f} in {one_line(name)}, without people")
        if self.start is None:
            return lines

        if self.last is not None:
            lines.append("no gain          the model is the start, which is closer to float")
            lines.append(f"last step        {self._difference('last')}")
        else:
            lines.append(f"before this fit  {self._difference('start')}")
        changes = self.clip_changes()
        for clips, found in reversed(changes.items()):
            lines.append(f"{SETS[clips]:17}{found.evidence}: {found.conclusion}")
        if not changes:
            return [*lines, "No clip can tell whether the model improved."]
        change, mad_change = self.change(), self._mad_change()
        if change and mad_change and (change > 1) != (mad_change > 1):
            lines.append(f"But MAD, in which hard clips count most, changed {mad_change - 1:+.1%}.")
        return lines

    def _difference(self, model: str) -> str:
        scores, times = getattr(self, model), self.noise_ratio(model)
        compared = "" if times is None else f", {format_number(times)} times camera noise"
        if self.held_out and (times := noise_ratio(*self._held_out_scores(model))) is not None:
            compared += f"; on held-out people {format_number(times)} times"
        return f"{_mad(scores):.2f}×10⁻³{compared}"


def _mad(scores: Scores) -> float | None:
    return None if scores.fidelity is None else scores.fidelity.mad

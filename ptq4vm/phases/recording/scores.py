"""Compare the scores of a fit's result with its initial model and with the noise floor."""

from collections.abc import Mapping
from typing import NamedTuple

from ptq4vm.reporting.camera_noise import (
    PerFrameScores,
    fog_without_people,
    noise_ratio,
    worst_first,
)
from ptq4vm.reporting.clip_change import SETS, ClipChange, compare_clips, is_worse
from ptq4vm.reporting.results import Scores
from ptq4vm.reporting.tables import format_number, ratio


class FitScores(NamedTuple):
    """Scores on the evaluation clips."""

    float_model: Scores
    noise: Scores
    """Scores of the float model on frames with camera noise."""
    result: Scores
    start: Scores | None = None
    """Scores of the quantized model that the fit started from, if there is one."""
    per_frame: Mapping[str, PerFrameScores] = {}
    """Scores per clip and frame, keyed by the field names above."""
    held_out: Mapping[str, PerFrameScores] = {}
    """Per-frame scores on the held-out videos; empty if they are the evaluation clips."""

    def noise_ratio(self, model: str = "result") -> float | None:
        """Return the error of ``result`` or ``start`` as a multiple of the noise floor."""
        return noise_ratio(self.per_frame.get(model, {}), self.per_frame.get("noise", {}))

    def _held_out_scores(self, model: str) -> tuple[PerFrameScores, PerFrameScores]:
        """Return per-frame scores of a model and of the noise floor; prefer held-out videos."""
        per_frame = self.held_out or self.per_frame
        return per_frame.get(model, {}), per_frame.get("noise", {})

    def worst_first(self) -> list[str]:
        """Return the held-out clip names, sorted by the result's error, largest first."""
        return list(worst_first(*self._held_out_scores("result")))

    def change(self) -> float | None:
        """Return the result's error divided by the initial model's error; None if unknown."""
        after, before = (
            noise_ratio(*self._held_out_scores(model)) for model in ("result", "start")
        )
        return ratio(after, before) or self._mad_change()  # use MAD if noise has no effect

    def _mad_change(self) -> float | None:
        if self.start is None:
            return None
        if self.result.held_out and self.start.held_out:
            return ratio(self.result.held_out.mad, self.start.held_out.mad)
        return ratio(_mad(self.result), _mad(self.start))

    def clip_changes(self) -> dict[str, ClipChange]:
        """Return the change from the initial model on ``evaluation`` and ``held_out`` clips."""
        changes = {}
        for name, scores in (("evaluation", self.per_frame), ("held_out", self.held_out)):
            result, start, noise = (scores.get(model, {}) for model in ("result", "start", "noise"))
            if (change := compare_clips(result, start, noise)) is not None:
                changes[name] = change
        return changes

    @property
    def got_worse(self) -> bool:
        """Whether an interval shows that the initial model is better; held-out people go first."""
        return is_worse(list(self.clip_changes().values()))

    def times_noise(self, scores: Scores) -> float | None:
        """Divide a model's mean error by the mean noise floor. Hard clips dominate this ratio."""
        return ratio(_mad(scores), _mad(self.noise))

    def logged(self) -> dict[str, float]:
        """Return the metrics to log for the result and the initial model."""
        values: dict[str, float] = {}
        for group, scores in (("start", self.start), ("result", self.result)):
            if scores is None:
                continue
            values |= {f"{group}/{name}": value for name, value in scores.logged()}
            if (times := self.times_noise(scores)) is not None:
                values[f"{group}/times_noise"] = times
            if (times := self.noise_ratio(group)) is not None:
                values[f"{group}/noise_ratio"] = times
            if self.held_out and (times := noise_ratio(*self._held_out_scores(group))) is not None:
                values[f"{group}/held_out_noise_ratio"] = times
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
            lines.append(f"worst clip       {format_number(times)} times camera noise, in {name}")
        fog = fog_without_people(self.per_frame.get("result", {}), self.per_frame.get("noise", {}))
        for name, alpha in fog.items():
            lines.append(f"fog              {alpha:.2f} ×10⁻³ in {name}, which shows no person")
        if self.start is None:
            return lines
        lines.append(f"before this fit  {self._difference('start')}")
        changes = self.clip_changes()
        for clips, found in changes.items():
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
        return f"{_mad(scores):.2f} ×10⁻³{compared}"


def _mad(scores: Scores) -> float | None:
    return None if scores.fidelity is None else scores.fidelity.mad

"""Scores of the model that a fit has written, next to those of its start and of camera noise."""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import NamedTuple

import lightning.pytorch as L
import torch
from lightning.pytorch.utilities import move_data_to_device

from ptq4vm import distributed
from ptq4vm.data.masks import frames_for
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32
from ptq4vm.phases import GACModule, MattingModule, PTQPhase
from ptq4vm.phases.fitting.scoring import FloatMattes, NoisyFrames
from ptq4vm.phases.fitting.starts import load_start
from ptq4vm.reporting.camera_noise import Curves, fog_without_people, noise_ratio
from ptq4vm.reporting.results import Scores, fidelity_of, truth_metrics
from ptq4vm.reporting.tables import format_number, ratio
from ptq4vm.types import MattingClip


class FitScores(NamedTuple):
    """Scores on the validation clips."""

    float_model: Scores
    noise: Scores
    """Scores of the float model on frames with camera noise."""
    result: Scores
    start: Scores | None = None
    """Scores of the quantized model that the fit started from, if there is one."""
    per_frame: Mapping[str, Curves] = {}
    """Values of each clip and frame, by the names of the fields above."""

    def noise_ratio(self, model: str = "result") -> float | None:
        """Return the difference of ``result`` or ``start`` in multiples of camera noise."""
        return noise_ratio(self.per_frame.get(model, {}), self.per_frame.get("noise", {}))

    def times_noise(self, scores: Scores) -> float | None:
        """Divide a model's mean difference by the mean effect of noise; hard clips count most."""
        return ratio(_mad(scores), _mad(self.noise))

    def logged(self) -> dict[str, float]:
        """Return the scores of the result and of the start, as loggers get them."""
        values: dict[str, float] = {}
        for group, scores in (("start", self.start), ("result", self.result)):
            if scores is None:
                continue
            values |= {f"{group}/{name}": value for name, value in scores.logged()}
            if (times := self.times_noise(scores)) is not None:
                values[f"{group}/times_noise"] = times
            if (times := self.noise_ratio(group)) is not None:
                values[f"{group}/noise_ratio"] = times
        return values

    def lines(self) -> list[str]:
        """Return the difference to float for the terminal, and what the fit has changed."""
        lines = [f"MAD to float     {self._difference('result')}"]
        fog = fog_without_people(self.per_frame.get("result", {}), self.per_frame.get("noise", {}))
        for name, alpha in fog.items():
            lines.append(f"fog              {alpha:.2f} ×10⁻³ in {name}, which shows no person")
        if self.start is None:
            return lines
        lines.append(f"before this fit  {self._difference('start')}")
        mad_change = ratio(_mad(self.result), _mad(self.start))
        change = ratio(self.noise_ratio("result"), self.noise_ratio("start"))
        change = change or mad_change  # if noise has no effect
        if change is not None and change > 1:
            lines.append(f"The model got worse: {change - 1:.1%} further from float than before.")
        elif change is not None:
            lines.append(f"The model is {1 - change:.1%} closer to float than before.")
        if change and mad_change and (change > 1) != (mad_change > 1):
            lines.append(f"But MAD, in which hard clips count most, changed {mad_change - 1:+.1%}.")
        return lines

    def _difference(self, model: str) -> str:
        scores, times = getattr(self, model), self.noise_ratio(model)
        compared = "" if times is None else f", {format_number(times)} times camera noise"
        return f"{_mad(scores):.2f} ×10⁻³{compared}"


def _mad(scores: Scores) -> float | None:
    return None if scores.fidelity is None else scores.fidelity.mad


def score_fit(trainer: L.Trainer, phase: PTQPhase) -> FitScores:
    """Score a finished fit on its validation clips, in all of its processes.

    The last validation can't serve: it may come before the last step, or before the weights are
    averaged and rounded.
    """
    networks = {
        "float_model": (FloatMattes, phase.teacher),
        "noise": (NoisyFrames, phase.teacher),
        "result": (MattingModule, phase.network),
    }
    if isinstance(phase, GACModule):
        networks["start"] = (MattingModule, load_start(phase.checkpoint)[0])
    device = trainer.strategy.root_device
    modules = {
        name: kind(network, phase.scoring).to(device).eval()
        for name, (kind, network) in networks.items()
    }
    clips = phase.calibration.val_dataloader()
    limit = trainer.limit_val_batches
    count = limit if isinstance(limit, int) else int(limit * len(clips))
    _test(modules, networks["noise"][1], islice(clips, count), device)
    scores = {name: _compute(module) for name, module in modules.items()}
    phase.network.to(phase.device)
    per_frame = {name: module.gather_per_frame() for name, module in modules.items()}
    return FitScores(**scores, per_frame=per_frame)


@full_float32()
@torch.no_grad()
def _test(
    modules: Mapping[str, MattingModule],
    teacher: MattingModel,
    clips: Iterable[MattingClip],
    device: torch.device,
) -> None:
    """Pass the clips through all modules, with the float model's alpha computed once."""
    state = None
    for number, clip in enumerate(clips):
        if clip.src.shape[1] == 0:  # empty batch: this rank has no clip
            continue
        clip = move_data_to_device(clip, device)
        state = state if int(clip.start) > 0 else None
        _, float_pha, state = teacher.unroll(frames_for(teacher, clip), state)
        for module in modules.values():
            module.test_step(clip._replace(float_pha=float_pha), number)


def _compute(module: MattingModule) -> Scores:
    values = {}
    for metrics in (module.test_metrics, module.test_fidelity):
        # All ranks or none: compute is a collective operation.
        is_updated = any(metric.update_called for metric in metrics.values())
        if any(distributed.gather(is_updated)):
            for name, value in metrics.compute().items():
                values[name.removeprefix("test/")] = float(value)
    return Scores(truth_metrics(values), fidelity_of(values), None)

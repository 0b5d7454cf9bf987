"""Retrains one part within the training steps of a fit."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Generator, Tensor, nn

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph.replay import Replayed
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.retraining.layer import RetrainedConv2d
from ptq4vm.phases.retraining.part import Batch, Maps, Part, Rates, frozen_copy, record_inputs
from ptq4vm.phases.solver.blocks import solve_layer_
from ptq4vm.phases.solver.gptq import RoundWeight, gptq_round, measure_moments
from ptq4vm.phases.solver.layer_samples import sample_inputs, sample_positions
from ptq4vm.quantizers import QuantizedLayer
from ptq4vm.settings.phases import BlockReconstructionSettings
from ptq4vm.utils import distributed

_SETTINGS = {
    "mixing": "rounding_lr",
    "gates": "rounding_lr",
    "depthwise": "rounding_lr",
    "grids": "scale_lr",
    "biases": "affine_lr",
}
"""The setting that scales the learning rate of each parameter group."""
_WARMUP_STEPS = 20
_SAMPLES, _WEIGHT_SCALES = 16000, 41
"""Number of input samples for GPTQ, and of candidate weight scales per output channel."""
_MOST_VALUES, _LARGE_WEIGHT, _FEW_SCALES = 2**26, 2**15, 5
"""Limits that give large layers fewer samples and candidate scales, to save memory and time."""


class Retraining(nn.Module):
    """Retraining of a part: :meth:`begin`, optimizer steps on :meth:`run`, and :meth:`end`.

    The trainable layers exist from the start, since DDP and a resumed optimizer must know them.
    They hold values and appear in checkpoints only between :meth:`begin` and :meth:`end`.

    Args:
        kind: the class of the part.
        layers: the part's quantized layers by name, not yet calibrated.
    """

    part: Part
    """The part with its data, between :meth:`begin` and :meth:`end`."""

    def __init__(self, kind: type[Part], layers: Mapping[str, QuantizedLayer]) -> None:
        super().__init__()
        self.kind = kind
        self.names = list(layers)
        self.learners = nn.ModuleList(RetrainedConv2d(layer) for layer in layers.values())
        self.is_learning = False
        if kind.rates.gates == 0:
            for weight in self._grouped()["gates"]:
                weight.requires_grad_(False)

    # ---- the optimizer's groups ------------------------------------------------------------------

    def groups(self) -> list[dict[str, Any]]:
        """Return parameter groups for :class:`~ptq4vm.phases.optimizers.MuonAdam`, with lr 0."""
        groups = []
        for name, parameters in self._grouped().items():
            if not parameters or not getattr(self.kind.rates, name):
                continue
            group = {"params": parameters, "name": f"{self.kind.name}/{name}", "lr": 0.0}
            if name in ("mixing", "gates"):
                groups.append(group | {"muon": True})
            else:
                groups.append(group | {"betas": (0.9, 0.99)})
        return groups

    def _grouped(self) -> dict[str, list[nn.Parameter]]:
        groups: dict[str, list[nn.Parameter]] = {name: [] for name in Rates._fields}
        for name, learner in self.named_learners().items():
            groups["grids"] += [learner.log_stretch, learner.offset]
            groups["biases"].append(learner.bias)
            if learner.groups > 1:
                groups["depthwise"].append(learner.weight)
            elif name.endswith(self.kind.gates):
                groups["gates"].append(learner.weight)
            else:
                groups["mixing"].append(learner.weight)
        return groups

    def groups_in(self, optimizer: torch.optim.Optimizer) -> dict[str, dict[str, Any]]:
        """Return this part's parameter groups in an optimizer, keyed by their short names."""
        groups = {}
        for group in optimizer.param_groups:
            part, _, name = str(group.get("name")).partition("/")
            if part == self.kind.name:
                groups[name] = group
        return groups

    def set_learning_rates(
        self,
        optimizer: torch.optim.Optimizer,
        settings: BlockReconstructionSettings,
        step: int,
        steps: int,
    ) -> None:
        """Apply linear warmup and decay; the learning rates are 0 outside this part's steps."""
        schedule = max(0.0, min((step + 1) / _WARMUP_STEPS, 1 - step / steps))
        for name, group in self.groups_in(optimizer).items():
            rate = getattr(self.kind.rates, name) * settings.retraining_speed(_SETTINGS[name])
            group["lr"] = rate * schedule

    # ---- training --------------------------------------------------------------------------------

    @torch.no_grad()
    def begin(self, cache: ActivationCache, seed: int, replay: bool = False) -> None:
        """Gather the data, and initialize from the float weights unless resuming this part.

        Args:
            cache: activation cache, not beyond the part's first block.
            seed: seed for all sampling.
            replay: replay the networks of a step as a CUDA graph.
        """
        self.part = self.kind(cache, seed)
        student = frozen_copy(cache.networks["float"])
        self._student = (student,)  # in a tuple, to hide its float layers from Lightning
        if not self.is_learning:
            self.part.prepare_(student)
            # The ranks' layers must fit together, but `prepare_` can differ between devices.
            student.load_state_dict(distributed.broadcast_from_main(student.state_dict))
            self._start_learners(student)
            self.is_learning = True
        for name, learner in self.named_learners().items():
            student.set_submodule(name, learner)
        networks = [student, *self.part.networks]
        self._run = Replayed(partial(_run_networks, self.part, student), networks, replay)

    def _start_learners(self, student: nn.Module) -> None:
        learners = self.named_learners()
        own_names = distributed.shard(self.names)
        convolutions = {name: student.get_submodule(name) for name in own_names}
        inputs = self._record_inputs(convolutions)
        for name in own_names:
            learners[name].start_(convolutions[name], inputs.pop(name))  # type: ignore[arg-type]
        _exchange_(learners, own_names)

    def run(self, step: int, batch_size: int) -> tuple[Maps, Maps]:
        """Return the outputs and the targets of a step; each rank samples its own batch."""
        number = step * distributed.world_size() + distributed.rank()
        return self._run(self.part.draw(number, batch_size))  # type: ignore[no-any-return]

    @torch.no_grad()
    def end(
        self, layers: Mapping[str, QuantizedLayer], round_weight: RoundWeight = gptq_round
    ) -> None:
        """Copy the learned qparams and weights to the quantized layers, and round the weights."""
        del self._run  # to free the graph's memory
        learners = self.named_learners()
        own_names = distributed.shard(self.names)
        inputs = self._record_inputs({name: learners[name] for name in own_names})
        for name in own_names:
            learners[name].copy_to(layers[name])
            _solve_weight(layers[name], inputs.pop(name), round_weight)
        _exchange_(layers, own_names)
        self.is_learning = False
        self.drop_data()

    def drop_data(self) -> None:
        """Free the part's crops and frames, and its float networks."""
        for name in ("part", "_student", "_run"):
            vars(self).pop(name, None)

    def named_learners(self) -> dict[str, RetrainedConv2d]:
        """Return the trainable layers, keyed by the names of the layers they replace."""
        return dict(zip(self.names, self.learners, strict=True))  # type: ignore[arg-type]

    def _record_inputs(self, modules: Mapping[str, nn.Module]) -> dict[str, Tensor]:
        return record_inputs(modules, lambda: self.part.run(self._student[0], self.part.sample))

    # ---- checkpoints -----------------------------------------------------------------------------

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Return the state dict, which is empty unless the part is being trained."""
        if self.is_learning:
            return super().state_dict(*args, **kwargs)
        return kwargs.get("destination", {})

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any) -> None:  # type: ignore[override]
        self.is_learning = any(name.startswith(prefix) for name in state_dict)
        if not self.is_learning:  # fill in the keys, so that strict loading succeeds
            state_dict.update(self.learners.state_dict(prefix=f"{prefix}learners."))
        super()._load_from_state_dict(state_dict, prefix, *args)


def _run_networks(part: Part, student: MattingModel, batch: Batch) -> tuple[Maps, Maps]:
    batch = part.encode(batch)
    return part.run(student, batch), part.targets(batch)


def _exchange_(layers: Mapping[str, nn.Module], own_names: Sequence[str]) -> None:
    """Send this rank's layers to the other ranks, and load theirs; a collective call."""
    states = distributed.merge({name: layers[name].state_dict() for name in own_names})
    for name, state in states.items():
        layers[name].load_state_dict(state)


def _solve_weight(layer: QuantizedLayer, x: Tensor, round_weight: RoundWeight) -> None:
    """Round a layer's weight. It was trained on quantized inputs and needs no correction."""
    count = min(_SAMPLES, _MOST_VALUES // (x.shape[1] * layer.weight[0, 0].numel()))
    places = sample_positions(layer, layer(x), count, None, Generator().manual_seed(0))
    inputs = sample_inputs(layer, x, places)
    groups, samples, _ = inputs.shape
    errors = inputs.new_zeros(groups, samples, len(layer.weight) // groups)
    scales = _FEW_SCALES if layer.weight.numel() > _LARGE_WEIGHT else _WEIGHT_SCALES
    solve_layer_(layer, measure_moments(inputs, errors), scales=scales, round_weight=round_weight)
    layer.weight_quantizer.restart_rounding_(layer.weight)

"""Retraining: several blocks of RVM learn new weights together, for activations of few bits.

No rounding of the float weights makes up for 4-bit activations, least of all in the blocks with the
largest maps, which have few channels and take differences of neighboring pixels.

This is the training loop. The data and the loss of each part of the network are in
``retraining_first.py``, ``retraining_deep.py`` and ``retraining_last.py``.
"""

import copy
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import NamedTuple

import torch
from torch import Generator, Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from ptq4vm.graph import block_layers, fold_batch_norm_, quantized_layers
from ptq4vm.graph.blocks import named_blocks
from ptq4vm.models.base import MattingModel
from ptq4vm.models.idle_channels import expanding_blocks, fill_idle_channels_
from ptq4vm.models.rvm_layers import MobileNetFeatures
from ptq4vm.phases.optimizers import Muon
from ptq4vm.phases.retraining.layer import RetrainedConv2d
from ptq4vm.phases.solver.blocks import solve_layer_
from ptq4vm.phases.solver.layer_samples import draw_places, sample_inputs
from ptq4vm.phases.solver.least_squares import measure_moments
from ptq4vm.quantizers import QuantizedLayer

CROPS_A_STEP, MEASURED_CROPS = 4, 128
"""The measured crops decide the first grids, and the rounding of the weights."""
_LR, _WARMUP_STEPS = 5e-3, 20
_SAMPLES, _WEIGHT_SCALES = 16000, 41
"""For the rounding of a weight: samples of its input, and scales that each output tries."""
_MOST_VALUES, _LARGE_WEIGHT, _FEW_SCALES = 2**26, 2**15, 5
"""Large layers take fewer of both, to save memory and time."""


class Rates(NamedTuple):
    """The learning rates that differ between the parts of the network."""

    mixing: float = _LR
    """Of weights that mix the channels of maps."""
    gates: float = _LR
    """Of weights that read the mean of a map."""
    grids: float = _LR


_USUAL_RATES = Rates()


def can_retrain(network: MattingModel, blocks: Collection[str]) -> bool:
    """Return whether a network is RVM MobileNetV3, and these blocks have grids to retrain."""
    qconfig = network.qconfig
    if qconfig is None or not isinstance(getattr(network, "backbone", None), MobileNetFeatures):
        return False
    names = [name for block in named_blocks(network, blocks) for name in block.modules]
    modules = nn.ModuleList(map(network.get_submodule, names)).modules()
    has_float_layers = any(isinstance(module, nn.Conv2d) for module in modules)
    has_usual_grids = (qconfig.placement, qconfig.activation_grid) == ("deploy", "affine")
    return has_usual_grids and qconfig.fewest_activation_bits < 8 and not has_float_layers


def frozen_copy(teacher: MattingModel) -> MattingModel:
    """Return a frozen copy of a float network, for frames that are downsampled already."""
    copied = fold_batch_norm_(copy.deepcopy(teacher)).eval().requires_grad_(False)
    copied.downsample_ratio = 1.0
    return copied


@torch.no_grad()
def retrain_blocks(
    network: MattingModel,
    blocks: Collection[str],
    student: MattingModel,
    run: Callable[[], object],
    draw_loss: Callable[[], Tensor],
    steps: int,
    rates: Rates = _USUAL_RATES,
) -> Iterator[Tensor]:
    """Learn weights and grids, yielding each step's loss; then round them into the network.

    Args:
        network: quantized, but these blocks are not yet calibrated; see :func:`can_retrain`.
        blocks: names of the blocks.
        student: float network, whose layers in these blocks are replaced by learning ones.
        run: runs the student on the measured frames or crops.
        draw_loss: returns the student's loss on new ones.
        steps: optimizer steps.
        rates: learning rates.
    """
    layers = quantized_layers(network)
    names = [name for each in named_blocks(network, blocks) for name in block_layers(network, each)]
    _fill_idle_channels(student, blocks, run)
    learners = {}
    for name, x in record_inputs(student, names, run).items():
        conv: nn.Conv2d = student.get_submodule(name)  # type: ignore[assignment]
        learners[name] = RetrainedConv2d(conv, layers[name].activation_spec, x)
        student.set_submodule(name, learners[name])

    schedules = _make_schedules(list(learners.values()), steps, rates)
    for _ in range(steps):
        with torch.enable_grad():
            loss = draw_loss()
            loss.backward()
        for schedule in schedules:
            schedule.optimizer.step()
            schedule.optimizer.zero_grad()
            schedule.step()
        yield loss.detach()

    for name, x in record_inputs(student, names, run).items():
        learners[name].copy_to(layers[name])
        _round_weight(layers[name], x)


class FeatureDistance:
    """Weighted distance of feature maps, (..., C, h, w), in standard deviations of a sample."""

    def __init__(self, weights: Mapping[str, float], sample: Mapping[str, Tensor]) -> None:
        self._weights = weights
        self._variances = {
            name: sample[name].flatten(0, -4).var((0, 2, 3)).mean().clamp(min=1e-12)
            for name in weights
        }

    def __call__(self, features: Mapping[str, Tensor], targets: Mapping[str, Tensor]) -> Tensor:
        """Return the distance, ()."""
        terms = []
        for name, weight in self._weights.items():
            error = (features[name] - targets[name]).square().mean(-3) / self._variances[name]
            # The root keeps strong edges from outweighing faint ones, which are harder to matte.
            terms.append(weight * (error + 1e-3).sqrt().mean())
        return torch.stack(terms).sum()


def record_inputs(
    network: MattingModel, names: Sequence[str], run: Callable[[], object]
) -> dict[str, Tensor]:
    """Return the inputs of some modules in all their calls during ``run``, by name."""
    inputs: dict[nn.Module, list[Tensor]] = defaultdict(list)

    def keep(module: nn.Module, arguments: tuple[Tensor, ...]) -> None:
        inputs[module].append(arguments[0])

    with ExitStack() as hooks:
        for name in names:
            hooks.enter_context(network.get_submodule(name).register_forward_pre_hook(keep))
        run()
    return {name: torch.cat(inputs.pop(network.get_submodule(name))) for name in names}


def _fill_idle_channels(
    student: MattingModel, blocks: Collection[str], run: Callable[[], object]
) -> None:
    expanding = expanding_blocks(student.get_submodule("backbone"))
    names = [name for name, module in student.named_modules() if module in expanding]
    retrained = [name for name in names if name.removesuffix(".block") in blocks]
    if not retrained:
        return
    for name, x in record_inputs(student, retrained, run).items():
        fill_idle_channels_(student.get_submodule(name), x)


def _make_schedules(
    learners: Sequence[RetrainedConv2d], steps: int, rates: Rates
) -> list[LambdaLR]:
    """Return the schedules of Muon, for weights that mix channels, and of Adam, for all else."""
    mixing, gates, grids, others = [], [], [], []
    for learner in learners:
        grids += [learner.log_stretch, learner.offset]
        others.append(learner.bias)
        if learner.groups > 1:
            others.append(learner.weight)
        elif learner.is_gate:
            gates.append(learner.weight.requires_grad_(rates.gates > 0))
        else:
            mixing.append(learner.weight)
    muon = Muon([{"params": mixing, "lr": rates.mixing}, {"params": gates, "lr": rates.gates}])
    groups = [{"params": grids, "lr": rates.grids}, {"params": others, "lr": _LR}]
    adam = torch.optim.Adam(groups, betas=(0.9, 0.99), fused=True)

    def rate(step: int) -> float:
        return min((step + 1) / _WARMUP_STEPS, 1 - step / steps)

    return [LambdaLR(muon, rate), LambdaLR(adam, rate)]


def _round_weight(layer: QuantizedLayer, x: Tensor) -> None:
    """Round a weight as the solver does; it has learned its inputs, so no error is left to fit."""
    count = min(_SAMPLES, _MOST_VALUES // (x.shape[1] * layer.weight[0, 0].numel()))
    places = draw_places(layer, layer(x), count, None, Generator().manual_seed(0))
    inputs = sample_inputs(layer, x, places)
    groups, samples, _ = inputs.shape
    errors = inputs.new_zeros(groups, samples, len(layer.weight) // groups)
    scales = _FEW_SCALES if layer.weight.numel() > _LARGE_WEIGHT else _WEIGHT_SCALES
    solve_layer_(layer, measure_moments(inputs, errors), scales=scales)
    layer.weight_quantizer.restart_rounding_(layer.weight)

"""Retraining of the first blocks of RVM's MobileNetV3, for activations of few bits.

These blocks have few channels, and take differences of neighboring pixels. At 4 bits they cause
more error than all others, and no rounding of their weights repairs it. So they learn other
weights, all together. They are small and see little of a frame, so small crops are enough.
"""

import copy
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Generator, Tensor, nn
from torch.nn import functional
from torch.optim.lr_scheduler import LambdaLR

from ptq4vm.graph import fold_batch_norm_, quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.models.idle_channels import fill_idle_channels_
from ptq4vm.models.rvm_layers import MobileNetFeatures
from ptq4vm.phases.layer_samples import draw_places, sample_inputs
from ptq4vm.phases.least_squares import measure_moments
from ptq4vm.phases.muon import Muon
from ptq4vm.phases.retrained_layer import RetrainedConv2d
from ptq4vm.phases.retraining_crops import Crops, CropSampler
from ptq4vm.phases.solver import solve_layer_
from ptq4vm.quantizers import QuantizedLayer

FIRST_BLOCKS = tuple(f"backbone.features.{index}" for index in range(7))
"""Names of the blocks and of their modules: all up to an eighth of the frame's size."""
_LOSS_WEIGHTS = {"deeper": 1.0, "skip3": 0.5, "hidden2": 3.0, "hidden1": 1.5}
"""By the names of :func:`_features`. Alpha is left out: its gradient is too noisy."""
_CROPS_A_STEP, _MEASURED_CROPS, _SAMPLES = 4, 128, 16000
_LR, _WARMUP_STEPS = 5e-3, 20
_WEIGHT_SCALES = 41


def can_retrain(network: MattingModel) -> bool:
    """Return whether a quantized network has the first blocks, and grids that can be retrained."""
    qconfig = network.qconfig
    if qconfig is None or not isinstance(getattr(network, "backbone", None), MobileNetFeatures):
        return False
    blocks = nn.ModuleList(network.get_submodule(name) for name in FIRST_BLOCKS)
    has_float_layers = any(isinstance(module, nn.Conv2d) for module in blocks.modules())
    has_usual_grids = (qconfig.placement, qconfig.activation_grid) == ("deploy", "affine")
    return has_usual_grids and qconfig.fewest_activation_bits < 8 and not has_float_layers


@torch.no_grad()
def retrain_first_blocks(
    network: MattingModel, teacher: MattingModel, frames: Tensor, steps: int, seed: int
) -> None:
    """Learn weights and grids of the first blocks, and round the weights, in place.

    Args:
        network: quantized, but not yet calibrated; see :func:`can_retrain`.
        teacher: the float network.
        frames: inputs of the first block, (N, 3, H, W).
        steps: optimizer steps.
        seed: of the crops.
    """
    teacher = fold_batch_norm_(copy.deepcopy(teacher)).eval().requires_grad_(False)
    teacher.downsample_ratio = 1.0  # the frames are downsampled already
    sampler = CropSampler(teacher, frames, seed)
    sample = sampler.draw(_MEASURED_CROPS)
    student = copy.deepcopy(teacher)
    expanding = [f"{name}.block" for name in FIRST_BLOCKS[2:]]
    for name, x in _inputs(student, expanding, sample).items():
        fill_idle_channels_(student.get_submodule(name), x)

    layers = quantized_layers(network)
    prefixes = tuple(f"{name}." for name in FIRST_BLOCKS)
    names = [name for name in layers if name.startswith(prefixes)]
    learners = {}
    for name, x in _inputs(student, names, sample).items():
        conv: nn.Conv2d = student.get_submodule(name)  # type: ignore[assignment]
        learners[name] = RetrainedConv2d(conv, layers[name].activation_spec, x)
        student.set_submodule(name, learners[name])

    schedules = _make_schedules(list(learners.values()), steps)
    variances = {name: x.var((0, 2, 3)).mean() for name, x in _features(teacher, sample).items()}
    for _ in range(steps):
        crops = sampler.draw(_CROPS_A_STEP)
        targets = _features(teacher, crops)
        with torch.enable_grad():
            _loss(_features(student, crops), targets, variances).backward()
        for schedule in schedules:
            schedule.optimizer.step()
            schedule.optimizer.zero_grad()
            schedule.step()

    for name, x in _inputs(student, names, sample).items():
        learners[name].copy_to(layers[name])
        _round_weight(layers[name], x)


def _features(rvm: Any, crops: Crops) -> dict[str, Tensor]:
    """Return what the next layers make of the first blocks' outputs: other errors don't matter."""
    values = {"src": crops.src}
    for block in rvm.blocks()[: len(FIRST_BLOCKS)]:
        (values[block.outputs[0]],) = block.forward(values[block.inputs[0]])
    state1, state2, *_ = rvm.initial_state(crops.src)
    hidden2, _ = rvm.decoder.decode2(crops.context, values["f2"], crops.src, state2)
    hidden1, _ = rvm.decoder.decode1(hidden2, values["f1"], crops.src, state1)
    # This step reads deeper features, then f3, then the three colors.
    weight = rvm.decoder.decode3.conv[0].weight[:, -3 - values["f3"].shape[1] : -3]
    skip3 = functional.conv2d(values["f3"], weight, padding=1)
    deeper = rvm.backbone.features[len(FIRST_BLOCKS)](values["f3"])
    return {"deeper": deeper, "skip3": skip3, "hidden2": hidden2, "hidden1": hidden1}


def _loss(
    features: Mapping[str, Tensor], targets: Mapping[str, Tensor], variances: Mapping[str, Tensor]
) -> Tensor:
    terms = []
    for name, target in targets.items():
        error = (features[name] - target).square().mean(1) / variances[name].clamp(min=1e-12)
        # The root keeps strong edges from outweighing faint ones, which are harder to matte.
        terms.append(_LOSS_WEIGHTS[name] * (error + 1e-3).sqrt().mean())
    return torch.stack(terms).sum()


def _inputs(network: MattingModel, names: Sequence[str], crops: Crops) -> dict[str, Tensor]:
    """Return the inputs of some modules in the first blocks, by name."""
    inputs: dict[nn.Module, Tensor] = {}

    def keep(module: nn.Module, arguments: tuple[Tensor, ...]) -> None:
        inputs[module] = arguments[0]

    with ExitStack() as hooks:
        for name in names:
            hooks.enter_context(network.get_submodule(name).register_forward_pre_hook(keep))
        _features(network, crops)
    return {name: inputs[network.get_submodule(name)] for name in names}


def _make_schedules(learners: Sequence[RetrainedConv2d], steps: int) -> list[LambdaLR]:
    """Return the schedules of Muon, for weights that mix channels, and of Adam, for all else."""
    mixing = [learner.weight for learner in learners if learner.groups == 1]
    others = [learner.weight for learner in learners if learner.groups > 1]
    for learner in learners:
        others += [learner.bias, learner.log_stretch, learner.offset]
    muon = Muon([{"params": mixing, "lr": _LR}])
    adam = torch.optim.Adam(others, _LR, betas=(0.9, 0.99), fused=True)

    def rate(step: int) -> float:
        return min((step + 1) / _WARMUP_STEPS, 1 - step / steps)

    return [LambdaLR(muon, rate), LambdaLR(adam, rate)]


def _round_weight(layer: QuantizedLayer, x: Tensor) -> None:
    """Round a weight as the solver does; it has learned its inputs, so no error is left to fit."""
    places = draw_places(layer, layer(x), _SAMPLES, None, Generator().manual_seed(0))
    inputs = sample_inputs(layer, x, places)
    groups, samples, _ = inputs.shape
    errors = inputs.new_zeros(groups, samples, len(layer.weight) // groups)
    solve_layer_(layer, measure_moments(inputs, errors), scales=_WEIGHT_SCALES)
    layer.weight_quantizer.restart_rounding_(layer.weight)

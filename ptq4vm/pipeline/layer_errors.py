"""The error that each layer of a fitted model adds on held-out clips, and its cause."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ptq4vm.data.masks import frames_for
from ptq4vm.data.sources.base import Progress
from ptq4vm.fitting.light import POOR_LIGHT, add_noise, in_light
from ptq4vm.graph import block_layers, partition, quantized_layers, run_blocks, trace
from ptq4vm.graph.snapshot import snapshot, substituted
from ptq4vm.graph.teacher import scoring_copy
from ptq4vm.graph.trace import example_frame
from ptq4vm.metrics import mad
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32
from ptq4vm.quantizers import QuantizedLayer
from ptq4vm.quantizers.clipping import counting_clipped, grid_range, input_range
from ptq4vm.results.camera_noise import MAD_FLOOR
from ptq4vm.types import MattingClip

LIGHTS = ("as filmed", "poor light")


class ErrorInLight(NamedTuple):
    """The effect of one layer in one light. Errors are in multiples of camera noise."""

    error: float
    """Difference to float if only this layer is quantized, as a mean over the clips."""
    clipping: float
    """The same if the layer only clips its activations, and rounds nothing."""
    clipped: float
    """Fraction of the layer's activations that are clipped."""


@dataclass(frozen=True)
class LayerErrors:
    """A quantized layer, and its effect in each of the :data:`LIGHTS`."""

    name: str
    macs_share: float
    """Fraction of the model's multiplications."""
    lights: dict[str, ErrorInLight]

    @property
    def worst(self) -> ErrorInLight:
        """The effect in the light in which the layer's error is largest."""
        return max(self.lights.values())

    @property
    def cause(self) -> str:
        """``clipping`` if that alone gives half of the largest squared error, else ``rounding``."""
        return "clipping" if 2 * self.worst.clipping**2 > self.worst.error**2 else "rounding"


class FitErrors(NamedTuple):
    """The result of :func:`measure_layer_errors`."""

    layers: list[LayerErrors]
    """In order of execution."""
    clips: dict[str, dict[str, float]]
    """The whole model's difference to float on the measured clips, by light and clip name."""

    def ranked(self) -> list[LayerErrors]:
        """Return the layers, the largest error first."""
        return sorted(self.layers, key=lambda layer: -layer.worst.error)


class _View(NamedTuple):
    """A clip in one light."""

    name: str
    frames: Tensor
    """The model's input, (1, T, C, H, W)."""
    noise: float
    """Effect of camera noise on the float model, as MAD ×10³."""
    difference: float
    """Of the whole quantized model, in multiples of ``noise``."""


@full_float32()
@torch.no_grad()
def measure_layer_errors(
    network: MattingModel,
    teacher: MattingModel,
    clips: Sequence[MattingClip],
    count: int,
    retrained: Collection[str] = (),
    progress: Progress = lambda *_: None,
) -> FitErrors:
    """Put one layer of a quantized model at a time into the float model, and compare the mattes.

    Each layer has the weights and grids of its fit. Weights that have learned to correct earlier
    layers therefore count with that correction.

    Args:
        network: quantized model.
        teacher: its float model, on the same device.
        clips: chunks that begin their clips, (1, T, C, H, W).
        count: number of clips to measure in each light: those on which the model is worst.
        retrained: layers without a float twin. They keep their rounded weights in the float model,
            so only their activations count.
        progress: callback, called with work done, total work and a description.
    """
    teacher = scoring_copy(teacher)
    layers = quantized_layers(network)
    twin = _float_twin(network, teacher, retrained)
    effects: dict[str, dict[str, ErrorInLight]] = {name: {} for name in layers}
    measured = {}
    for light in LIGHTS:
        views = []
        for number, clip in enumerate(clips):
            progress(number, len(clips), f"finding the worst clips, {light}")
            views.append(_view(network, teacher, clip, light))
        views = sorted(views, key=lambda view: -view.difference)[:count]
        measured[light] = {view.name: view.difference for view in views}

        by_layer: dict[str, list[ErrorInLight]] = {name: [] for name in layers}
        total = len(views) * len(layers)
        for number, view in enumerate(views):
            for done, (name, effect) in enumerate(_measure_view(network, twin, view), 1):
                by_layer[name].append(effect)
                progress(number * len(layers) + done, total, f"measuring layers, {light}")
        for name, of_views in by_layer.items():
            means = [fmean(values) for values in zip(*of_views, strict=True)]
            effects[name][light] = ErrorInLight(*means)

    traced = trace(network, example_frame(network, *clips[0].src.shape[-2:]))
    macs = sum(layer.macs for layer in traced)
    quantized = [layer for layer in traced if layer.name in layers]
    errors = [LayerErrors(x.name, x.macs / macs, effects[x.name]) for x in quantized]
    return FitErrors(errors, measured)


def _float_twin(
    network: MattingModel, teacher: MattingModel, retrained: Collection[str]
) -> MattingModel:
    """Return the quantized model with float layers. Unlike the teacher, it has fused functions."""
    twin = snapshot(network)
    for name, layer in quantized_layers(network).items():
        plain = layer.to_float() if name in retrained else teacher.get_submodule(name)
        activation = layer.activation or nn.Identity()
        twin.set_submodule(name, nn.Sequential(plain, activation).to(network.runs_on))
    return twin


def _view(network: MattingModel, teacher: MattingModel, clip: MattingClip, light: str) -> _View:
    if light == "poor light":
        clip = in_light(clip, POOR_LIGHT)
    frames = frames_for(network, clip).to(network.runs_on)
    noisy = frames_for(network, clip._replace(src=add_noise(clip.src, 0))).to(frames)
    target = teacher.unroll(frames).pha
    noise = max(_difference(teacher.unroll(noisy).pha, target), MAD_FLOOR)
    return _View(clip.name, frames, noise, _difference(network.unroll(frames).pha, target) / noise)


def _measure_view(
    network: MattingModel, twin: MattingModel, view: _View
) -> Iterator[tuple[str, ErrorInLight]]:
    """Yield the effect of each layer. Blocks before the layer don't run again."""
    layers = quantized_layers(network)
    state = twin.initial_state(view.frames[:, 0])
    values, _ = run_blocks(twin.blocks(), {"src": view.frames}, state)

    def error_from(position: int) -> float:
        outputs, _ = run_blocks(twin.blocks()[position:], values, state)
        return _difference(outputs["pha"], values["pha"]) / view.noise

    for position, block in enumerate(partition(network)):
        for name in block_layers(network, block):
            layer = {name: layers[name]}
            with substituted(twin, layer), counting_clipped(layer) as counts:
                error = error_from(position)
            clipped, clipping = counts[name].share, 0.0
            if clipped > 0:
                with _clipping_like(twin.get_submodule(name), layers[name]):
                    clipping = error_from(position)
            yield name, ErrorInLight(error, clipping, clipped)


@contextmanager
def _clipping_like(plain: nn.Module, layer: QuantizedLayer) -> Iterator[None]:
    """Make a float layer clip its input and its output to the grids of a quantized layer."""

    def clip_input(module: nn.Module, inputs: tuple[Tensor]) -> Tensor:
        ends = input_range(layer)
        return inputs[0] if ends is None else inputs[0].clamp(*ends)

    def clip_output(module: nn.Module, inputs: tuple[Tensor], output: Tensor) -> Tensor:
        grid = layer.output_quantizer
        return output if grid is None else output.clamp(*grid_range(grid))

    with plain.register_forward_pre_hook(clip_input), plain.register_forward_hook(clip_output):
        yield


def _difference(pha: Tensor, target: Tensor) -> float:
    """Return the MAD ×10³ of two mattes of a clip, (1, T, 1, H, W)."""
    return float(mad(pha[0].clamp(0, 1), target[0].clamp(0, 1)).mean())

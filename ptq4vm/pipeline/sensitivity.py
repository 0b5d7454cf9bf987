"""Layer sensitivity: the alpha error when only one layer is quantized."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import numpy as np
import torch
from torch import Tensor

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.sources.base import Progress
from ptq4vm.data.teacher_keys import PROBED
from ptq4vm.errors import PTQ4VMError, differences
from ptq4vm.graph import (
    SequenceStore,
    block_layers,
    partition,
    quantize_network,
    quantized_layers,
    run_blocks,
    trace,
)
from ptq4vm.graph.probe import PROBE, require_same_network, take_probe
from ptq4vm.graph.teacher import teacher_key
from ptq4vm.graph.trace import example_frame
from ptq4vm.metrics import dtssd, mad
from ptq4vm.migrations.formats import read_stored
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32
from ptq4vm.quantizers import (
    QConfig,
    activation_quantizers,
    canonical_bits,
    disable_quantization,
    observing,
)
from ptq4vm.types import CalibrationClip, RecurrentState
from ptq4vm.utils.files import read_json, write_json

BASE_BITS = "W4A4"
"""Bits from which ``--bits [auto]`` starts."""
SEQUENCES = 4
"""Default number of calibration sequences to measure on."""


class LayerError(NamedTuple):
    """Alpha error relative to the float network, averaged over frames."""

    mad: float
    """Mean absolute difference ×10³."""
    dtssd: float
    """RMS error of alpha's change between frames ×10²; 0 for the first frame of a sequence."""


@dataclass(frozen=True)
class LayerSensitivity:
    """Quantizable layer and the errors of quantizing it alone."""

    name: str
    macs: int
    """Multiply-accumulates for one calibration frame."""
    weights: int
    fixed: str | None = None
    """Bits fixed by the configuration (first and last layer, ``layer_bits``); None if free."""
    errors: dict[str, LayerError] = field(default_factory=dict)
    """Errors by bits, e.g. ``W4A4``."""


@dataclass(frozen=True)
class Sensitivity:
    """Sensitivities of the layers, in order of execution."""

    layers: tuple[LayerSensitivity, ...]

    def ranked(self, bits: str) -> list[LayerSensitivity]:
        """Return the layers, most sensitive first, by :func:`combined_errors`."""
        bits = canonical_bits(bits)
        errors = combined_errors(self.layers, [bits], bits)[:, 0]
        return [self.layers[index] for index in np.argsort(-errors, kind="stable")]

    def shares(self) -> dict[str, float]:
        """Return each layer's share of the MACs of all quantizable layers."""
        total = sum(layer.macs for layer in self.layers)
        return {layer.name: layer.macs / total for layer in self.layers}


def combined_errors(
    layers: Sequence[LayerSensitivity], options: Sequence[str], base: str
) -> np.ndarray:
    """Combine MAD and dtSSD into one error per layer and option, (layers, options).

    Each metric is divided by its sum over these layers at the base bits, so that both have equal
    weight regardless of units. The two results are added.

    Raises:
        PTQ4VMError: a layer was not measured at one of the bits.
    """
    for bits in (base, *options):
        missing = [layer.name for layer in layers if bits not in layer.errors]
        if missing:
            raise PTQ4VMError(
                f"Expected every layer measured at {bits}, got {len(missing)} without "
                f"({missing[0]}, ...). Measure sensitivity at {bits} too."
            )
    # (layers, options, metrics)
    errors = np.array([[layer.errors[bits] for bits in options] for layer in layers], dtype=float)
    base_errors = np.array([layer.errors[base] for layer in layers], dtype=float)
    sums = base_errors.sum(0)
    # Where no layer changes a metric, its term is 0 rather than 0 / 0.
    sums = np.where(sums > 0, sums, np.inf)
    return (errors / sums).sum(-1)


@full_float32()
def measure_sensitivity(
    network: MattingModel,
    data: VideoMattingDataModule,
    bits: Iterable[str] = (BASE_BITS,),
    qconfig: QConfig = QConfig(),  # noqa: B008  (frozen)
    sequences: int | None = SEQUENCES,
    path: Path | None = None,
    progress: Progress | None = None,
) -> Sensitivity:
    """Quantize one layer at a time and measure the alpha error relative to the float network.

    Activation ranges are calibrated once for each of ``bits`` on the float network's activations,
    and weights are rounded to nearest. Evaluation clips are not used. The inputs of the current
    block are cached in memory, so earlier blocks don't rerun. For RVM, the cache holds at most
    about 20 floats per input pixel.

    Args:
        network: float network, on the device to measure on.
        data: datamodule with an attached calibration set.
        bits: bits to measure each layer at, including first and last layer.
        qconfig: other quantization settings; its ``first_last_bits`` and ``layer_bits`` only set
            :attr:`LayerSensitivity.fixed`.
        sequences: number of calibration sequences to measure on; None for all. Using more than the
            default of four hardly changes which layers are selected.
        path: JSON file, written atomically after each layer. An existing file is resumed.
        progress: callback, called with (done, total, layer and bits) before each measurement.

    Returns:
        The layers with their errors, in order of execution.

    Raises:
        PTQ4VMError: invalid bits or number of sequences; ``path`` has other content or settings, or
            can't be written.
    """
    if sequences is not None and sequences < 1:
        raise PTQ4VMError(
            f"Expected at least one sequence to measure on, got {sequences}. Raise it."
        )
    options = [canonical_bits(label) for label in bits]
    count = len(data.calibration_set)
    if sequences is not None:
        count = min(count, sequences)
    shared_qconfig = qconfig.chosen().to_dict()
    for name in ("bits", "first_last_bits", "layer_bits"):
        del shared_qconfig[name]
    settings = {
        "network": teacher_key(network),
        "calibration": data.calibration_set.folder.name.partition(PROBED)[0],
        "sequences": count,
        "qconfig": shared_qconfig,
    }
    if "framing" in data.settings():
        settings["framing"] = data.settings()["framing"]
    sensitivity = quantizable_layers(network, qconfig, *data.size)
    if path is not None:
        read_errors(path, settings, sensitivity)
        _save_or_check_probe(network, path)
    todo: set[tuple[str, str]] = set()
    for layer in sensitivity.layers:
        todo.update((layer.name, option) for option in options if option not in layer.errors)
    if not todo:
        return sensitivity

    clips = [data.calibration_set[index] for index in range(count)]
    networks = {}
    for option in options:
        networks[option] = _quantize(network, qconfig, option, sensitivity, clips)
    for _ in _measure(networks, clips, sensitivity, todo, progress or (lambda *_: None)):
        if path is not None:
            write_sensitivity(path, sensitivity, settings)
    return sensitivity


def _save_or_check_probe(network: MattingModel, path: Path) -> None:
    """Save a custom network's output fingerprint for a new file, or verify it when resuming."""
    stored = path.with_suffix(f".{PROBE}.json")
    if not path.is_file():
        stored.unlink(missing_ok=True)
        if (probe := take_probe(network)) is not None:
            write_json(stored, probe)
    elif stored.is_file():
        require_same_network(network, read_json(stored), path)


def quantizable_layers(
    network: MattingModel, qconfig: QConfig, height: int, width: int
) -> Sensitivity:
    """List the quantizable layers in order of execution, without errors; MACs are for this size."""
    traced = [
        layer
        for layer in trace(network, example_frame(network, height, width))
        if not qconfig.is_float(layer.name) and not layer.lends_weights
    ]
    edge_bits = f"W{qconfig.first_last_bits}A{qconfig.first_last_bits}"
    fixed: dict[str, str] = {}
    if traced:
        fixed = {traced[0].name: edge_bits, traced[-1].name: edge_bits}
        fixed |= qconfig.bits_by_layer([layer.name for layer in traced])
    layers = []
    for layer in traced:
        weight: Tensor = network.get_submodule(layer.name).weight  # type: ignore[assignment]
        bits = fixed.get(layer.name)
        layers.append(
            LayerSensitivity(
                name=layer.name,
                macs=layer.macs,
                weights=weight.numel(),
                fixed=None if bits is None else canonical_bits(bits),
            )
        )
    return Sensitivity(tuple(layers))


def _quantize(
    network: MattingModel,
    qconfig: QConfig,
    bits: str,
    sensitivity: Sensitivity,
    clips: Sequence[CalibrationClip],
) -> MattingModel:
    """Quantize the network to these bits, with ranges calibrated on float activations."""
    # layer_bits overrides first_last_bits, so the first and last layer use these bits too.
    edges = {sensitivity.layers[0].name: bits, sensitivity.layers[-1].name: bits}
    qconfig = replace(qconfig, bits=bits, layer_bits=edges).used()
    converted = quantize_network(network, qconfig)
    device = next(network.parameters()).device
    with (
        torch.inference_mode(),
        disable_quantization(quantized_layers(converted).values()),
        observing(activation_quantizers(converted)),
    ):
        for clip in clips:
            converted.unroll(clip.src[None].to(device), _first_state(clip, device))
    return converted


def _measure(
    networks: Mapping[str, MattingModel],
    clips: Sequence[CalibrationClip],
    sensitivity: Sensitivity,
    todo: set[tuple[str, str]],
    progress: Progress,
) -> Iterator[None]:
    """Measure the missing errors block by block, and yield after each layer."""
    teacher = next(iter(networks.values()))  # Any of them will do, with quantization disabled.
    store = SequenceStore(None, len(clips), next(teacher.parameters()).device)
    cache = ActivationCache(store, None, teacher, {}, batch_size=1)
    cache.read_clips(clips)
    errors = {layer.name: layer.errors for layer in sensitivity.layers}
    total = len(todo)
    for position, block in enumerate(partition(teacher)):
        with disable_quantization(quantized_layers(teacher).values()):
            cache.advance_to(block)
        for name in block_layers(teacher, block):
            for bits, network in networks.items():
                if (name, bits) in todo:
                    progress(total - len(todo), total, f"{name} {bits}")
                    errors[name][bits] = _error(network, name, position, cache, clips)
                    todo.remove((name, bits))
            yield
        if not todo:
            break
    progress(total, total, "every layer measured")


@torch.inference_mode()
def _error(
    network: MattingModel,
    name: str,
    position: int,
    cache: ActivationCache,
    clips: Sequence[CalibrationClip],
) -> LayerError:
    """Return the error of quantizing only one layer. The cache must have reached its block."""
    other_layers = quantized_layers(network)
    del other_layers[name]
    # Run only this block and the later blocks, starting from cached float activations.
    blocks = network.blocks()[position:]
    inputs = {key for block in blocks for key in block.inputs if f"float/{key}" in cache.store}
    frame_errors = []
    with disable_quantization(other_layers.values()):
        for number, clip in enumerate(clips):
            sequence = slice(number, number + 1)
            values = {key: cache.store.read(f"float/{key}", sequence) for key in inputs}
            outputs, _ = run_blocks(blocks, values, _first_state(clip, cache.store.device))
            pha = outputs["pha"][0]
            target = clip.teacher_pha.to(pha.device)
            # (2, T): both metrics of each frame.
            frame_errors.append(torch.stack([mad(pha, target), dtssd(pha, target)]))
    mean_mad, mean_dtssd = torch.cat(frame_errors, 1).cpu().double().mean(1).tolist()
    return LayerError(mean_mad, mean_dtssd)


def _first_state(clip: CalibrationClip, device: torch.device) -> RecurrentState:
    return tuple(state[None].to(device) for state in clip.first_state)


# ---- the file ----------------------------------------------------------------------------------

FORMAT_VERSION = 2


def write_sensitivity(path: Path, found: Sensitivity, settings: Mapping[str, Any]) -> None:
    """Write the sensitivity file as JSON, atomically.

    The content is ``{"settings": …, "layers": [{"name", "macs_share", "macs", "weights", "fixed",
    "errors"}, …]}``, where ``errors`` has ``{"mad": …, "dtssd": …}`` by bits.

    Raises:
        PTQ4VMError: the file can't be written.
    """
    shares = found.shares()
    layers = [
        {
            "name": layer.name,
            "macs_share": shares[layer.name],
            **vars(layer),
            "errors": {bits: error._asdict() for bits, error in layer.errors.items()},
        }
        for layer in found.layers
    ]
    content = {"format_version": FORMAT_VERSION, "settings": settings, "layers": layers}
    write_json(path, content)


class _FileError(TypedDict):
    mad: float
    dtssd: float


class _FileLayer(TypedDict):
    name: str
    errors: dict[str, _FileError]


class SensitivityFile(TypedDict):
    """The fields of a sensitivity file that are read back."""

    settings: dict[str, Any]
    layers: list[_FileLayer]


def read_errors(path: Path, settings: dict[str, Any], found: Sensitivity) -> None:
    """Load previously measured errors into ``found``. Raise if the settings differ."""
    if not path.is_file():
        return
    content = read_stored("sensitivity", path, SensitivityFile, "a sensitivity file")
    stored_settings = content["settings"]
    changed = differences(stored_settings, json.loads(json.dumps(settings)))
    if changed:
        raise PTQ4VMError(
            f"Expected {path} to be new or measured with these settings, got another ({changed}). "
            "Choose another folder, or remove the file."
        )
    errors = {layer["name"]: layer["errors"] for layer in content["layers"]}
    for layer in found.layers:
        for bits, error in errors.get(layer.name, {}).items():
            layer.errors[bits] = LayerError(error["mad"], error["dtssd"])

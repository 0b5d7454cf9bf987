"""Quantized checkpoints: safetensors with a JSON header and weights as integer codes.

Loading a checkpoint runs no code from it.
"""

import copy
import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import torch
from pydantic import FiniteFloat
from safetensors import SafetensorError, safe_open
from safetensors.torch import save
from torch import Tensor

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.convert import layer_bits, quantize_network, quantized_layers
from ptq4vm.graph.float_model import FLOAT_MODEL, with_folder, without_folder
from ptq4vm.graph.probe import PROBE, require_same_network, take_probe
from ptq4vm.graph.trace import example_frame, trace
from ptq4vm.migrations.formats import upgrade
from ptq4vm.migrations.models import complete_tensors, without_wrappers
from ptq4vm.model_files import refuse_slim
from ptq4vm.models.base import MattingModel
from ptq4vm.models.registry import create_described
from ptq4vm.quantizers import FixedRounding, QConfig, QuantSpec
from ptq4vm.settings.export import TargetName
from ptq4vm.utils.files import atomic_write, parse_json, validate
from ptq4vm.utils.torch_files import load_safetensors

FORMAT_VERSION = 5
_HEADER = "ptq4vm"
_RANGES = ("refiner_ranges", "output_ranges")


class _Header(TypedDict):
    network: str
    arguments: dict[str, Any]
    qconfig: QConfig
    layers: dict[str, str]
    refiner_ranges: NotRequired[list[list[FiniteFloat]] | None]
    output_ranges: dict[str, tuple[list[FiniteFloat], list[FiniteFloat]]] | None
    target: TargetName | None


def save_quantized(
    network: MattingModel, qconfig: QConfig, path: str | Path, provenance: dict[str, Any]
) -> None:
    """Save a quantized network atomically. Its weights must be fixed.

    Args:
        network: Calibrated network from :func:`quantize_network`.
        qconfig: Configuration that the network was quantized with.
        path: File to write.
        provenance: Provenance of the checkpoint, plain JSON, stored in the header.

    Raises:
        PTQ4VMError: A layer has no activation range.
        RuntimeError: A layer's rounding is not fixed, or its affine calibration is not absorbed.
    """
    layers = quantized_layers(network)
    require_calibrated(network)
    tensors = {name: value.contiguous() for name, value in network.state_dict().items()}
    for name, layer in layers.items():
        if not layer.weight_quantizer.fixed or layer.affine is not None:
            raise RuntimeError(
                f"layer {name} must be fixed and its affine absorbed before it is saved"
            )
        codes = layer.weight_quantizer.codes(layer.weight).contiguous()
        tensors[f"{name}.weight"] = _pack(codes, layer.weight_quantizer.spec.bits)
    header = {**describe_quantized(network, qconfig), "made": provenance}
    header[FLOAT_MODEL] = without_folder(network.float_model)
    # Fingerprint the quantized network, so that loading can verify it without the float weights.
    if (probe := take_probe(network)) is not None:
        header[PROBE] = probe
    with atomic_write(Path(path)) as part:
        # Unlike save_file, this raises an OSError on a full disk.
        part.write_bytes(save(tensors, metadata={_HEADER: json.dumps(header)}))


def describe_quantized(network: MattingModel, qconfig: QConfig) -> dict[str, Any]:
    """Return the header that is needed to rebuild a quantized network."""
    layers = quantized_layers(network)
    return {
        "format_version": FORMAT_VERSION,
        "network": network.name,
        "arguments": {**network.arguments, "downsample_ratio": network.downsample_ratio},
        "qconfig": qconfig.chosen().to_dict(),
        "layers": {name: layer_bits(layer) for name, layer in layers.items()},
        FLOAT_MODEL: network.float_model,  # optional
        "target": network.target,
        **stored_ranges(network),
    }


def stored_ranges(network: MattingModel) -> dict[str, Any]:
    """Return the ranges that calibration has measured for exports. They aren't in a state dict."""
    return {name: getattr(network, name) for name in _RANGES}


def set_ranges_(network: MattingModel, stored: Mapping[str, Any]) -> None:
    """Give a network the :func:`stored_ranges`, which may be a part of a header."""
    for name in _RANGES:
        setattr(network, name, stored.get(name))


def require_calibrated(network: MattingModel) -> None:
    """Check that every layer has its activation ranges.

    Raises:
        PTQ4VMError: An activation range is missing.
    """
    missing = [
        name
        for name, layer in quantized_layers(network).items()
        if not all(bool(quantizer.ready) for quantizer in layer.activation_quantizers)
    ]
    if missing:
        raise PTQ4VMError(
            f"Calibration isn't finished: {len(missing)} layers have no activation ranges "
            f"({missing[0]}, ...). Complete block reconstruction first. If it was interrupted, "
            "resume it with --ckpt_path."
        )


def is_quantized_checkpoint(path: str | Path) -> bool:
    """Return whether the file is a safetensors file with ptq4vm's header.

    Float weights have no such header.
    """
    return has_header(Path(path), _HEADER)


def has_header(path: Path, key: str) -> bool:
    """Return whether the file is a safetensors file with this key in its metadata."""
    if path.suffix.lower() != ".safetensors" or not path.is_file():
        return False
    with path.open("rb") as file:
        # A safetensors file starts with the header length (8 bytes, little endian), followed by the
        # JSON header. Cap the length, since these bytes are arbitrary in other files.
        size = int.from_bytes(file.read(8), "little")
        return f'"{key}"'.encode() in file.read(min(size, 64 * 2**20))


def read_header(path: str | Path) -> dict[str, Any]:
    """Read the JSON header of a quantized checkpoint, upgrade it and validate its types.

    Raises:
        PTQ4VMError: The file isn't a ptq4vm checkpoint, or its format is too new.
    """
    path = Path(path)
    try:
        with safe_open(path, "pt") as file:
            metadata = file.metadata() or {}
        header = parse_json(metadata[_HEADER])
        if not isinstance(header, dict):
            raise ValueError("a header that is no object")
    except (OSError, SafetensorError, KeyError, ValueError) as error:
        refuse_slim(path)
        raise PTQ4VMError(
            f"{path} isn't a quantized checkpoint of ptq4vm ({type(error).__name__}: {error}). "
            "Create one with `ptq4vm quantize`."
        ) from error
    if FLOAT_MODEL in header:
        header[FLOAT_MODEL] = with_folder(header[FLOAT_MODEL], path)
    return checked_header(header, path)


def checked_header(header: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Upgrade a header to the current format and validate it.

    Raises:
        PTQ4VMError: The format is too new, or a value has the wrong type.
    """
    header = upgrade("checkpoint", header, path)
    return validate(
        header, _Header, "the header of a quantized checkpoint", path, "Quantize again."
    )  # type: ignore[no-any-return]


def load_quantized(path: str | Path) -> tuple[MattingModel, QConfig]:
    """Load a quantized network in eval mode, and return it with its qconfig.

    Raises:
        PTQ4VMError: The file isn't a ptq4vm checkpoint, its tensors don't match the network in its
            header, or its integer codes are out of range.
    """
    path = Path(path)
    header = read_header(path)
    try:
        tensors, _ = load_safetensors(path.read_bytes())
        float_network = create_described(header["network"], header["arguments"], path)
        header, tensors = without_wrappers(header, tensors, float_network)
        network, qconfig = quantize_described(float_network, header, tensors)
        if not tensors.keys() <= network.state_dict().keys():
            tensors = network.rename_weights(tensors)
    except PTQ4VMError:
        raise
    # A damaged or foreign header may cause any exception while the network is built.
    except Exception as error:
        raise PTQ4VMError(
            f"The quantized checkpoint {path} is incomplete or damaged: {error}. Quantize again."
        ) from error
    layers = quantized_layers(network)
    bits = {name: layer_bits(layer) for name, layer in layers.items()}
    if differences := sorted(header["layers"].items() ^ bits.items()):
        name = differences[0][0]
        raise PTQ4VMError(
            f"{path} contradicts itself: {name} has {bits.get(name, 'no bits')} in its qconfig and "
            f"{header['layers'].get(name, 'no bits')} in its table of layers. Quantize again."
        )
    tensors = complete_tensors(tensors, network.state_dict(), header.get("made"))
    if not any(f"{name}.weight_quantizer.absorbed" in tensors for name in layers):
        for layer in layers.values():
            layer.weight_quantizer.absorbed = None  # The file doesn't record the absorbed γ.
    check_tensors(network, tensors, path)
    for name, layer in layers.items():
        key = f"{name}.weight"
        quantizer = layer.weight_quantizer
        codes = _unpack(tensors[key], quantizer.spec, layer.weight.shape, f"{path}: {key}")
        scale = tensors[f"{key}_quantizer.scale"]
        zero_point = tensors[f"{key}_quantizer.zero_point"]
        tensors[key] = (codes - zero_point) * scale
        # Mark the weight as fixed, so that the forward pass accumulates integer codes and doesn't
        # round the weight again.
        quantizer.rounding = FixedRounding()
    network.load_state_dict(tensors)
    network.qconfig = qconfig
    require_same_network(network, header.get(PROBE), path)
    return network.eval().requires_grad_(False), qconfig


def quantize_described(
    plain: MattingModel, header: dict[str, Any], tensors: Mapping[str, Tensor]
) -> tuple[MattingModel, QConfig]:
    """Quantize a float network as a header describes, without loading the stored weights."""
    qconfig = QConfig(**header["qconfig"]).used()
    # Read from the file which layer outputs are quantized. The file also decides which layers are
    # quantized, and which BatchNorms are folded.
    suffix = ".output_quantizer.ready"
    outputs = [name.removesuffix(suffix) for name in tensors if name.endswith(suffix)]
    # The file replaces weights and scales, so the cheapest range method suffices.
    # It also keeps a class that the file names from being imported.
    bits = qconfig.bits_by_layer(header["layers"])
    fast_qconfig = dataclasses.replace(qconfig, range_method="minmax", layer_bits=bits)
    network = quantize_network(plain, fast_qconfig, outputs)
    if folded := _folded_norms(network, plain, tensors):
        plain = copy.deepcopy(plain)
        for name in folded:
            plain.set_submodule(name, torch.nn.Identity())
        network = quantize_network(plain, fast_qconfig, outputs)
    float_layers = quantized_layers(network).keys() - header["layers"].keys()
    if float_layers:
        ignored = (*fast_qconfig.ignored_modules, *sorted(float_layers))
        fast_qconfig = dataclasses.replace(fast_qconfig, ignored_modules=ignored)
        network = quantize_network(plain, fast_qconfig, outputs)
    network.float_model = header.get(FLOAT_MODEL)
    network.target = header["target"]
    set_ranges_(network, header)
    return network, qconfig


def _folded_norms(
    network: MattingModel, plain: MattingModel, tensors: Mapping[str, Tensor]
) -> list[str]:
    """Return the BatchNorms that are folded in the file, but not in ``network``.

    They follow layers whose weights other operations read.
    """
    suffix = ".running_mean"
    missing = [name for name in network.state_dict().keys() - tensors.keys() if suffix in name]
    if not missing or not any(layer.lends_weights for layer in trace(plain, example_frame(plain))):
        return []
    return [name.removesuffix(suffix) for name in missing]


def check_tensors(network: MattingModel, tensors: Mapping[str, Tensor], path: Path) -> None:
    """Check that names, shapes and dtypes fit the network, and that values are finite.

    Integer codes are checked when they are unpacked.

    Raises:
        PTQ4VMError: The tensors don't fit, or a value is not finite.
    """
    expected = network.state_dict()
    wrong = sorted(set(expected) ^ set(tensors))
    if wrong:
        raise PTQ4VMError(
            f"{path} doesn't have the {len(expected)} tensors of a quantized {network.name}. "
            f"Missing or unexpected: {', '.join(wrong[:5])}. Quantize again."
        )
    packed = {f"{name}.weight" for name in quantized_layers(network)}
    for name in sorted(expected.keys() - packed):
        tensor = tensors[name]
        reference = expected[name]
        if (
            tensor.shape != reference.shape
            or tensor.dtype != reference.dtype
            or not torch.isfinite(tensor).all()
        ):
            raise PTQ4VMError(
                f"Expected finite values, {tuple(reference.shape)} of {reference.dtype}, for "
                f"{name} in {path}, got {tuple(tensor.shape)} of {tensor.dtype}. Quantize again."
            )


def _pack(codes: Tensor, bits: int) -> Tensor:
    """Pack integer codes as bytes, or two per byte (low nibble first) for at most 4 bits."""
    modulus = 16 if bits <= 4 else 256
    # remainder gives the two's complement: -1 -> 15.
    codes = codes.round().to(torch.int16).remainder(modulus).to(torch.uint8)
    if bits > 4:
        return codes
    padding = codes.new_zeros(codes.numel() % 2)
    nibbles = torch.cat([codes.flatten(), padding])
    low = nibbles[0::2]
    high = nibbles[1::2]
    return low | (high << 4)


def _unpack(packed: Tensor, spec: QuantSpec, shape: torch.Size, where: str) -> Tensor:
    """Return the codes as floats of the given shape.

    Negative codes are stored as two's complement of 4 or 8 bits.
    """
    count = shape.numel()
    two_per_byte = spec.bits <= 4
    size = (count + 1) // 2 if two_per_byte else count
    if packed.dtype != torch.uint8 or packed.numel() != size:
        raise PTQ4VMError(
            f"Expected {size} bytes with {spec.bits}-bit codes in {where}, got {packed.numel()} of "
            f"{packed.dtype}. Quantize again."
        )
    if two_per_byte:
        low = packed & 15
        high = packed >> 4
        packed = torch.stack([low, high], dim=-1).flatten()[:count]  # without the padding
    codes = packed.to(torch.float32).reshape(shape)
    # Undo the two's complement; affine codes are unsigned already.
    if spec.grid == "symmetric":
        modulus = 16 if two_per_byte else 256
        codes = torch.where(codes >= modulus // 2, codes - modulus, codes)
    if codes.min() < spec.quant_min or codes.max() > spec.quant_max:
        raise PTQ4VMError(
            f"Expected codes of {spec.bits} bits, from {spec.quant_min} to {spec.quant_max}, in "
            f"{where}, got some from {codes.min():g} to {codes.max():g}. Quantize again."
        )
    return codes

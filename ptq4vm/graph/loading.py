"""Loading of networks from weights, quantized or Lightning checkpoints, and run folders."""

import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor

from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.graph.checkpoint import (
    checked_header,
    describe_quantized,
    is_quantized_checkpoint,
    load_quantized,
    quantize_described,
    require_calibrated,
    set_ranges_,
)
from ptq4vm.graph.convert import quantized_layers
from ptq4vm.graph.float_model import FLOAT_MODEL
from ptq4vm.graph.probe import PROBE, require_same_network
from ptq4vm.graph.slim_checkpoint import (
    SLIM_HEADER,
    build_slim,
    describe_slim,
    is_slim_checkpoint,
    load_slim,
)
from ptq4vm.migrations.checkpoints import describe_network
from ptq4vm.migrations.models import complete_tensors
from ptq4vm.model_files import FINAL_CHECKPOINT, find_checkpoint
from ptq4vm.models import create_model, float_network, list_models, weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.models.registry import create_described, origin_of
from ptq4vm.quantizers import ROUNDINGS, AdaRound, LearnedCodes, QConfig, QuantizedLayer, Rounding
from ptq4vm.settings.choices import find_imported
from ptq4vm.utils.torch_files import load_training_file

_KEY = "ptq4vm_network"
"""Key of the network's description in a Lightning checkpoint."""
_ROUNDING = "rounding"
"""Key of a custom rounding class in the network's description."""
CustomRounding = tuple[type[Rounding], dict[str, Any]]
_PREFIX = "network."
"""Prefix of the network's tensors in the state of a LightningModule."""


def load_model(model: str | Path, network: str = "rvm_mobilenetv3") -> MattingModel:
    """Load a network in eval mode.

    Args:
        model: Registered name (with official weights), float weights file, quantized checkpoint,
            slim model, Lightning checkpoint of a fit, or run folder with exactly one finished
            checkpoint.
        network: Registry name of the network if ``model`` is a float weights file.

    Raises:
        ModelError: ``model`` is none of these.
        PTQ4VMError: The run folder has no or several checkpoints.

    Example:
        >>> import torch
        >>> from ptq4vm import load_model
        >>> network = load_model("rvm_mobilenetv3")  # fetches the official weights once
        >>> with torch.no_grad():
        ...     output = network.unroll(torch.rand(1, 2, 3, 64, 96))
        >>> output.pha.shape
        torch.Size([1, 2, 1, 64, 96])
    """
    if str(model) in list_models():
        name = str(model)
        return float_network(name) if origin_of(name) else create_model(name, "official")
    path = find_checkpoint(Path(model))
    if not path.is_file():
        raise ModelError(
            f"Unknown model {str(model)!r}. Expected one of {', '.join(list_models())}, a weights "
            "file, a quantized checkpoint or a run folder. Check the spelling and the path."
        )
    if is_quantized_checkpoint(path):
        return load_quantized(path)[0]
    if is_slim_checkpoint(path):
        return load_slim(path)
    if path.suffix == ".ckpt" and (quantized := load_checkpoint(path)) is not None:
        return quantized
    return create_model(network, weights=path)


# ---- Lightning checkpoints -----------------------------------------------------------------------


def add_description(
    checkpoint: dict[str, Any], network: MattingModel, qconfig: QConfig | None
) -> None:
    """Add the network's description to a Lightning checkpoint, for :func:`load_checkpoint`.

    Pass None as ``qconfig`` for a slim network.
    """
    if qconfig is None:
        checkpoint[SLIM_HEADER] = describe_slim(network)
        return
    affines = [layer.affine for layer in quantized_layers(network).values()]
    scales_bias = any(affine is not None and affine.scale_bias for affine in affines)
    checkpoint[_KEY] = {**describe_quantized(network, qconfig), "scale_bias": scales_bias}
    for layer in quantized_layers(network).values():
        rounding = layer.weight_quantizer.rounding
        kind = type(rounding)
        if rounding.state_dict() and kind not in ROUNDINGS.values():
            path = f"{kind.__module__}.{kind.__qualname__}"
            checkpoint[_KEY][_ROUNDING] = {
                "class_path": path,
                "init_args": dict(rounding.init_args),
            }


def restore_ranges(checkpoint: Mapping[str, Any], network: MattingModel) -> None:
    """Restore the measured ranges from a Lightning checkpoint."""
    set_ranges_(network, checkpoint.get(_KEY, {}))


def load_checkpoint(path: str | Path) -> MattingModel | None:
    """Load the network of a Lightning checkpoint, quantized as the fit would have saved it.

    Args:
        path: A ``.ckpt`` file.

    Returns:
        The network in eval mode, or None if the file isn't from a ptq4vm fit.

    Raises:
        PTQ4VMError: The fit had not reached all blocks, or the file is damaged.
    """
    path = Path(path)
    remedy = "Use another checkpoint, or run the fit again."
    checkpoint = load_training_file(path, "a checkpoint", remedy)
    if not isinstance(checkpoint, dict) or not isinstance(checkpoint.get("state_dict"), dict):
        return None
    tensors = {
        name.removeprefix(_PREFIX): value
        for name, value in checkpoint["state_dict"].items()
        if name.startswith(_PREFIX)
    }
    if SLIM_HEADER in checkpoint:
        return build_slim(checkpoint[SLIM_HEADER], tensors, path)
    stored = checkpoint.get(_KEY) or describe_network(checkpoint, tensors, path)
    if stored is None:
        return None
    description = dict(stored)
    custom_rounding = _find_rounding(description.pop(_ROUNDING, None), path)
    scale_bias = bool(description.pop("scale_bias", False))
    header = checked_header(description, path)
    plain = create_described(header["network"], header["arguments"], path)
    _check_network(plain, header.get(FLOAT_MODEL) or {}, path)
    network, qconfig = quantize_described(plain, header, tensors)
    network.qconfig = qconfig
    layers = quantized_layers(network)
    for name, layer in layers.items():
        _add_learned(layer, f"{name}.", tensors, custom_rounding, scale_bias=scale_bias)
    try:
        network.load_state_dict(complete_tensors(tensors, network.state_dict()))
    except RuntimeError as error:
        raise PTQ4VMError(
            f"{path} is damaged: its tensors don't fit its description ({error}). {remedy}"
        ) from error
    require_calibrated(network)
    fold_learned_(network)
    return network.eval().requires_grad_(False)


def _check_network(plain: MattingModel, recorded: Mapping[str, Any], path: Path) -> None:
    """Check that a custom network matches the network of a fit. This needs the float weights."""
    if PROBE not in recorded:
        return
    with suppress(PTQ4VMError):
        plain = float_network(plain.name, recorded.get("weights") or "official")
    if weights_checksum(plain) == recorded.get("checksum"):
        require_same_network(plain, recorded[PROBE], path)
    else:
        warnings.warn(
            f"Without the float weights of {path}, it can't be checked that {plain.name} is the "
            f"network of its fit. The fit's {FINAL_CHECKPOINT} needs none for that.",
            stacklevel=1,
        )


def fold_learned_(network: MattingModel) -> None:
    """Fix the weights and fold γ and β into weight scales and biases, ready for saving."""
    for layer in quantized_layers(network).values():
        # The codes must be fixed before γ is folded.
        layer.fix_()
        layer.absorb_affine_()
    snap_weights_(network)


def snap_weights_(network: MattingModel) -> None:
    """Recompute fixed weights from their codes, as loading does.

    This removes the float rounding errors left by folding γ.
    """
    for layer in quantized_layers(network).values():
        quantizer = layer.weight_quantizer
        codes = quantizer.codes(layer.weight)
        layer.weight.data = (codes - quantizer.zero_point) * quantizer.scale


def _find_rounding(choice: Any, path: Path) -> CustomRounding | None:
    """Return a checkpoint's custom rounding class and its arguments, or None if it has none.

    Raises:
        PTQ4VMError: The class isn't imported yet. Checkpoints are untrusted, so they never trigger
            an import.
    """
    if choice is None:
        return None
    found = find_imported(choice, Rounding)
    if found is None:
        raise PTQ4VMError(
            f"{path} needs the class {choice['class_path']}. Import it first, or open the "
            f"{FINAL_CHECKPOINT} of its fit, which needs no class."
        )
    return found


def _add_learned(
    layer: QuantizedLayer,
    prefix: str,
    tensors: Mapping[str, Tensor],
    custom_rounding: CustomRounding | None,
    *,
    scale_bias: bool,
) -> None:
    """Give a layer the trainable modules that it had in a fit, so their tensors can be loaded."""
    quantizer = layer.weight_quantizer
    if custom_rounding is not None:
        rounding_class, arguments = custom_rounding
        quantizer.rounding = rounding_class.from_float(layer.weight, quantizer.grid, **arguments)
    elif f"{prefix}weight_quantizer.rounding" in tensors:
        quantizer.rounding = AdaRound.from_float(layer.weight, quantizer.grid)
    elif f"{prefix}weight_quantizer.latent" in tensors:
        quantizer.rounding = LearnedCodes.from_float(layer.weight, quantizer.grid)
    if f"{prefix}weight_quantizer.absorbed" not in tensors:
        quantizer.absorbed = None  # The file doesn't record the absorbed γ.
    gamma = tensors.get(f"{prefix}affine.log_scale")
    if gamma is not None:
        layer.start_affine(
            per_channel=len(gamma) == len(layer.weight),
            scale_bias=scale_bias,
            of_input=f"{prefix}affine.input_log_scale" in tensors,
        )

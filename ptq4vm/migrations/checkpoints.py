"""Migrations of Lightning checkpoints. The earliest don't describe their network."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.configs import current_qconfig
from ptq4vm.migrations.formats import upgrade
from ptq4vm.utils.files import parse_json
from ptq4vm.utils.yaml_files import read_yaml

_WEIGHT_SCALE, _INPUT_SCALE = ".weight_quantizer.scale", ".input_quantizer.log_scale"


def upgrade_layer_bits_(checkpoint: dict[str, Any]) -> None:
    """Give the settings in a checkpoint the ``layer_bits`` of its upgraded network, in place."""
    description = checkpoint.get("ptq4vm_network")
    if description is None:
        return
    layer_bits = upgrade("checkpoint", description, "the checkpoint")["qconfig"]["layer_bits"]
    for key in ("ptq4vm", "hyper_parameters"):
        if qconfig := checkpoint.get(key, {}).get("qconfig"):
            qconfig["layer_bits"] = layer_bits


def describe_network(
    checkpoint: Mapping[str, Any], tensors: Mapping[str, Any], path: Path
) -> dict[str, Any] | None:
    """Return the header that later checkpoints have; None if the network isn't a quantized one.

    Args:
        checkpoint: content of the checkpoint.
        tensors: its tensors, by their names in the network.
        path: its path. The files of its fit are read if it has no fingerprint.

    Raises:
        PTQ4VMError: Nothing tells the network and its bits.
    """
    layers = [name.removesuffix(_WEIGHT_SCALE) for name in tensors if name.endswith(_WEIGHT_SCALE)]
    if not layers:
        return None
    settings = _read_settings(path)
    header = (
        _from_fingerprint(checkpoint.get("ptq4vm"), settings)
        or _from_settings(settings)
        or _from_model(settings, tensors, path)
    )
    if header is None:
        raise PTQ4VMError(
            f"{path} doesn't store its network and its bits. Put the config.yaml of its block "
            "reconstruction next to it, or the model that its fit started from or wrote."
        )
    qconfig = current_qconfig(header["qconfig"])
    return {**header, "format_version": 2, "qconfig": qconfig, "layers": dict.fromkeys(layers, "")}


def _read_settings(path: Path) -> dict[str, Any]:
    """Return the arguments of the phase in the fit's ``config.yaml``; empty without that file."""
    for folder in path.absolute().parents[:2]:
        with suppress(OSError, LookupError, TypeError, yaml.YAMLError):
            return dict(read_yaml(folder / "config.yaml")["model"]["init_args"])
    return {}


def _from_fingerprint(fingerprint: Any, settings: Mapping[str, Any]) -> dict[str, Any] | None:
    if fingerprint is None:
        return None
    network, checksum, ratio = fingerprint["float_network"].rsplit("-", 2)
    return {
        "network": network,
        "arguments": {"downsample_ratio": float(ratio)},
        "qconfig": fingerprint["qconfig"],
        "float_model": {"weights": settings.get("weights"), "checksum": checksum},
        "scale_bias": fingerprint.get("scale_bias", False),
    }


def _from_settings(settings: Mapping[str, Any]) -> dict[str, Any] | None:
    if "qconfig" not in settings:  # GAC takes it from its start
        return None
    arguments = {"downsample_ratio": settings["downsample_ratio"]}
    return {"network": settings["network"], "arguments": arguments, "qconfig": settings["qconfig"]}


def _from_model(
    settings: Mapping[str, Any], tensors: Mapping[str, Any], path: Path
) -> dict[str, Any] | None:
    """Return the header of the model that the fit wrote or started from.

    Another fit may have replaced these files, so they must have the checkpoint's scales.
    """
    from safetensors import SafetensorError, safe_open

    folders = path.absolute().parents[:4]
    models = [model for folder in folders for model in sorted(folder.glob("*.safetensors"))]
    models += [Path(settings[name]) for name in ("output", "checkpoint") if settings.get(name)]
    # GAC's result has its activation scales, and GAC's start has its weight scales.
    for suffix in (_INPUT_SCALE, _WEIGHT_SCALE):
        scales = {name: value for name, value in tensors.items() if name.endswith(suffix)}
        for model in models:
            with suppress(OSError, SafetensorError), safe_open(model, "pt") as file:
                if all(file.get_tensor(name).equal(value) for name, value in scales.items()):
                    header = parse_json(file.metadata()["ptq4vm"])
                    return {name: header[name] for name in ("network", "arguments", "qconfig")}
    return None

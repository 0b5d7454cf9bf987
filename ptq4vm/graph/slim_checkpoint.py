"""Slim models: float weights with folded BatchNorm in safetensors, and a JSON header."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypedDict

from safetensors.torch import save
from torch import Tensor

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.checkpoint import check_tensors, has_header
from ptq4vm.graph.convert import fold_batch_norm_
from ptq4vm.graph.float_model import FLOAT_MODEL, with_folder, without_folder
from ptq4vm.models.base import MattingModel
from ptq4vm.models.registry import create_described
from ptq4vm.utils.files import atomic_write, parse_json, validate
from ptq4vm.utils.torch_files import load_safetensors

FORMAT_VERSION = 1
SLIM_HEADER = "ptq4vm_slim"
"""Key of the header in a slim model file, and in the Lightning checkpoints of a slim fit."""
_REMEDY = "Create one with `ptq4vm fit --config fit/slim.yaml`."


class _Header(TypedDict):
    format_version: int
    network: str
    arguments: dict[str, Any]
    float_model: dict[str, Any]


def describe_slim(network: MattingModel) -> dict[str, Any]:
    """Return the header that is needed to rebuild a slim network."""
    return {
        "format_version": FORMAT_VERSION,
        "network": network.name,
        "arguments": {**network.arguments, "downsample_ratio": network.downsample_ratio},
        FLOAT_MODEL: network.float_model,
    }


def save_slim(network: MattingModel, path: Path) -> None:
    """Write a slim network atomically."""
    tensors = {name: value.contiguous() for name, value in network.state_dict().items()}
    header = describe_slim(network) | {FLOAT_MODEL: without_folder(network.float_model)}
    with atomic_write(path) as part:
        part.write_bytes(save(tensors, metadata={SLIM_HEADER: json.dumps(header)}))


def is_slim_checkpoint(path: Path) -> bool:
    """Return whether the file is a slim model."""
    return has_header(path, SLIM_HEADER)


def load_slim(path: Path) -> MattingModel:
    """Load a slim network in eval mode.

    Raises:
        PTQ4VMError: The file isn't a slim model, is damaged, or has a format that is too new.
    """
    try:
        tensors, metadata = load_safetensors(path.read_bytes())
        header = parse_json(metadata[SLIM_HEADER])
    except (OSError, KeyError, ValueError) as error:
        raise PTQ4VMError(f"{path} isn't a slim model ({error!r}). {_REMEDY}") from error
    return build_slim(header, tensors, path)


def build_slim(header: Any, tensors: Mapping[str, Tensor], path: Path) -> MattingModel:
    """Build a slim network from its header and tensors. See :func:`load_slim` for errors."""
    header = validate(header, _Header, "the header of a slim model", path, _REMEDY)
    if header["format_version"] > FORMAT_VERSION:
        raise PTQ4VMError(f"{path} was written by a later version. Update ptq4vm.")
    try:
        network = create_described(header["network"], header["arguments"], path)
    except (IndexError, RuntimeError, TypeError, ValueError) as error:
        message = f"{path} has invalid arguments {header['arguments']}. {_REMEDY}"
        raise PTQ4VMError(message) from error
    fold_batch_norm_(network)
    check_tensors(network, tensors, path)
    network.load_state_dict(tensors)
    network.float_model = with_folder(header[FLOAT_MODEL], path)
    return network

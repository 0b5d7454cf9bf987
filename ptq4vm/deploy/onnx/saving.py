"""Saving of a finished ONNX graph."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import onnx

from ptq4vm.matting.runtimes.checksums import BLANK_CHECKSUM, checksum, with_checksum
from ptq4vm.matting.runtimes.description import CHECKSUM, METADATA


def save_graph(model: onnx.ModelProto, path: Path, description: Mapping[str, Any]) -> None:
    """Write a model with its description and checksums, and run ONNX's checker on the file.

    The graph's checksum reveals damage. The checksum of the whole file reveals any edit.
    """
    graph = model.graph.SerializeToString()
    text = json.dumps({**description, "checksum": BLANK_CHECKSUM})
    onnx.helper.set_model_props(model, {METADATA: text, CHECKSUM: checksum(graph)})
    path.write_bytes(with_checksum(model.SerializeToString()))
    onnx.checker.check_model(str(path), full_check=True)


def stored_description(model: onnx.ModelProto) -> dict[str, Any]:
    """Return the description that :func:`save_graph` stored, as plain JSON values."""
    (text,) = (entry.value for entry in model.metadata_props if entry.key == METADATA)
    return dict(json.loads(text))

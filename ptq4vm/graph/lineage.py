"""The lineage in a model's file: what it was made from, and how it scored."""

import json
from pathlib import Path
from typing import Any, NotRequired, TypedDict

from safetensors import safe_open
from safetensors.torch import save

from ptq4vm.graph.float_model import FLOAT_MODEL, without_folder
from ptq4vm.utils.files import atomic_write, parse_json
from ptq4vm.utils.torch_files import load_safetensors

_KEY = "lineage"


class Lineage(TypedDict):
    """Origin of a model. It has hashes instead of paths, since models get shared."""

    network: str
    method: NotRequired[str]
    """Such as ``biq``, ``qdrop`` or ``gac_ofa``, or the user's classes; missing up to 0.12."""
    settings: NotRequired[str]
    """Hash of the settings of this fit and of its start, apart from seed, clips and weights."""
    phase: str
    bits: str
    seed: int
    data: list[str] | None
    """Hashes of the calibration sequences; None for a DataLoader of the user's."""
    float_model: str
    start: str | None
    """Checksum of the model that the fit started from."""
    model: str
    """Checksum of this model. Its exports and later fits name it."""
    scores: dict[str, float]


def write_lineage(path: Path, lineage: Lineage) -> None:
    """Add the lineage to the header of a quantized or a slim model."""
    _rewrite(path, path, {_KEY: lineage})


def copy_model(source: Path, target: Path) -> None:
    """Copy a model, without the folder of its float weights, which versions up to 0.12 stored."""
    _rewrite(source, target, {})


def _rewrite(source: Path, target: Path, added: dict[str, Any]) -> None:
    content = source.read_bytes()
    tensors, metadata = load_safetensors(content)
    name = next(name for name in metadata if "ptq4vm" in name)
    stored = json.loads(metadata[name])
    header = stored | added
    if FLOAT_MODEL in header:
        header[FLOAT_MODEL] = without_folder(header[FLOAT_MODEL])
    if header != stored:
        content = save(tensors, metadata={name: json.dumps(header)})
    with atomic_write(target) as part:
        part.write_bytes(content)


def read_lineage(path: Path) -> Lineage | None:
    """Return the lineage of a model; None for a Lightning checkpoint, or a model without one."""
    if path.suffix != ".safetensors":
        return None
    with safe_open(path, "pt") as file:
        headers = [text for name, text in (file.metadata() or {}).items() if "ptq4vm" in name]
    return parse_json(headers[0]).get(_KEY) if headers else None

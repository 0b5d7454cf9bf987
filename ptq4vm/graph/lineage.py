"""The lineage in a model's file: what it was made from, and how it scored."""

import json
from pathlib import Path
from typing import TypedDict

from safetensors import safe_open
from safetensors.torch import save

from ptq4vm.utils.files import atomic_write, parse_json
from ptq4vm.utils.torch_files import load_safetensors

_KEY = "lineage"


class Lineage(TypedDict):
    """Origin of a model. It has hashes instead of paths, since models get shared."""

    network: str
    phase: str
    bits: str
    seed: int
    data: str | None
    """Hash of the calibration sequences; None for a DataLoader of the user's."""
    float_model: str
    start: str | None
    """Checksum of the model that the fit started from."""
    model: str
    """Checksum of this model. Its exports and later fits name it."""
    scores: dict[str, float]


def write_lineage(path: Path, lineage: Lineage) -> None:
    """Add the lineage to the header of a quantized or a slim model."""
    tensors, metadata = load_safetensors(path.read_bytes())
    ((name, header),) = metadata.items()
    header = json.dumps({**json.loads(header), _KEY: lineage})
    with atomic_write(path) as part:
        part.write_bytes(save(tensors, metadata={name: header}))


def read_lineage(path: Path) -> Lineage | None:
    """Return the lineage of a model; None for a Lightning checkpoint, or a model without one."""
    if path.suffix != ".safetensors":
        return None
    with safe_open(path, "pt") as file:
        headers = [text for name, text in (file.metadata() or {}).items() if "ptq4vm" in name]
    return parse_json(headers[0]).get(_KEY) if headers else None

"""Exported files of all formats: how to recognize one, and how to open it."""

from pathlib import Path

from ptq4vm.matting.runtimes import checksums, description
from ptq4vm.matting.runtimes.executorch import ProgramModel
from ptq4vm.matting.runtimes.litert import LiteRTModel
from ptq4vm.matting.runtimes.model import ExportedModel

_FLATBUFFERS: dict[bytes, type[LiteRTModel | ProgramModel]] = {
    b"TFL3": LiteRTModel,
    b"ET": ProgramModel,
}
"""Classes by the start of the identifier in bytes 4 to 8. ExecuTorch appends its version."""


def open_exported(path: Path, runtime: str | None = None, bfloat16: bool = False) -> ExportedModel:
    """Open an ONNX, LiteRT or ExecuTorch file; see :class:`ExportedModel`."""
    if model_class := _flatbuffer_class(path):
        return model_class(path, runtime)
    return ExportedModel(path, runtime, bfloat16=bfloat16)


def is_exported(path: str | Path) -> bool:
    """Return whether a path is a file for a phone, or an ONNX file with our description.

    The description may be invalid. ONNX files of float weights have none.
    """
    return _flatbuffer_class(Path(path)) is not None or description.has_description(Path(path))


def is_unchanged_export(path: Path) -> bool:
    """Return whether ptq4vm wrote an ONNX, LiteRT or ExecuTorch file, and nobody has edited it."""
    try:
        content = path.read_bytes()
    except OSError:
        return False
    if checksums.has_checksum(content):
        return checksums.is_unchanged(content)
    return description.has_unchanged_graph(path)


def _flatbuffer_class(path: Path) -> type[LiteRTModel | ProgramModel] | None:
    try:
        with path.open("rb") as file:
            identifier = file.read(8)[4:]
    except OSError:
        return None
    for start, model_class in _FLATBUFFERS.items():
        if identifier.startswith(start):
            return model_class
    return None

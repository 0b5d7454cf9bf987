"""Choice of an export's target, for the command and for Python alike."""

from dataclasses import fields, replace
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.export import ANY_SIZE_TARGETS, ExportOptions, TargetName
from ptq4vm.settings.targets import TARGETS

_BY_SUFFIX: dict[str, TargetName] = {".tflite": "litert", ".pte": "executorch"}
_SUFFIXES = (".onnx", ".xml", *_BY_SUFFIX)
ADD_SIZE = "Add its height and width, such as --size"


def with_target(
    options: ExportOptions, path: Path | None, calibrated_for: TargetName | None
) -> ExportOptions:
    """Fill in a missing target: from the file's suffix, or else the target of the calibration.

    Raises:
        PTQ4VMError: the suffix belongs to another format, or the target lacks one of the options.
    """
    suffix = "" if path is None else path.suffix.lower()
    if options.target is None and not options.stateful and options.layout != "obs":
        if suffix == ".onnx" and calibrated_for in _BY_SUFFIX.values():
            calibrated_for = None
        options = replace(options, target=_BY_SUFFIX.get(suffix, calibrated_for))

    expected = suffix_of(options)
    if path is not None and suffix in _SUFFIXES and suffix != expected:
        remedy = "add --stateful true" if suffix == ".xml" else "choose another --target"
        raise PTQ4VMError(
            f"This export for {TARGETS[options.graph_target].title} writes a {expected} file, not "
            f"{path.name}. Name it {path.stem}{expected}, or {remedy}."
        )
    return options


def suffix_of(options: ExportOptions) -> str:
    """Return the suffix of the file that an export writes."""
    return ".xml" if options.stateful else TARGETS[options.graph_target].suffix


def require_any_size(options: ExportOptions, path: Path | None) -> None:
    """Refuse the options and formats that the file for every frame size doesn't have."""
    refused = []
    for field in fields(options):
        is_stated = getattr(options, field.name) != field.default
        if is_stated and field.name not in ("target", "simulate"):
            refused.append(f"--{field.name}")
    if path is not None and path.suffix.lower() != ".onnx":
        refused.append(f"--out {path}")
    if options.target not in (None, *ANY_SIZE_TARGETS):
        refused.append(f"--target {options.target}")
    if refused:
        raise PTQ4VMError(f"{refused[0]} needs a frame size. {ADD_SIZE} 288x512.")

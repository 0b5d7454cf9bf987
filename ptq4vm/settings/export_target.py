"""Choice of an export's target, for the command and for Python alike."""

from dataclasses import replace
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.export import ExportOptions, TargetName
from ptq4vm.settings.targets import TARGETS

_BY_SUFFIX: dict[str, TargetName] = {".tflite": "litert", ".pte": "executorch"}
_SUFFIXES = (".onnx", ".xml", *_BY_SUFFIX)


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

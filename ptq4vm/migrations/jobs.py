"""Recognizes the stopped jobs of versions before 0.9.0, which computed differently."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError

_REASON = "it was started by a version of ptq4vm before 0.9.0, which this version can't resume"


def require_resumable(checkpoint: Mapping[str, Any], path: str | Path | None) -> None:
    """Raise a PTQ4VMError if a version before 0.9.0 has saved this Lightning checkpoint."""
    fingerprint = checkpoint.get("ptq4vm")
    data = checkpoint.get("datamodule_hyper_parameters", {})
    is_early = not isinstance(fingerprint, dict) or fingerprint.get("format_version", 1) in (1, 2)
    # Checkpoints don't store the version. Those of 0.9.0 are the first with val_frames.
    if is_early or ("eval_chunk" in data and "val_frames" not in data):
        raise PTQ4VMError(
            f"{path} belongs to another fit: {_REASON}. Finish it with its version, or start again "
            "without a checkpoint."
        )

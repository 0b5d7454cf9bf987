"""Names of the files of a quantized model, and how they are found in a folder."""

from pathlib import Path

from ptq4vm.errors import ModelError

FINAL_CHECKPOINT = "quantized.safetensors"
"""Name of the finished quantized checkpoint in a run folder."""
MODEL_FILE = "model.onnx"
"""Name of the exported model next to it."""
SLIM_CHECKPOINT = "slim.safetensors"
"""Name of the float model with a slim decoder."""


def find_checkpoint(path: Path) -> Path:
    """Return the finished checkpoint or slim model in a folder; any other path unchanged.

    Earlier fits wrote it into the folder itself, today's into one for each start: the path of a
    missing one is that of the newest below its folder.

    Raises:
        ModelError: the folder has none, or several.
    """
    if path.name == FINAL_CHECKPOINT and not path.exists():
        below = path.parent.rglob(FINAL_CHECKPOINT)
        return max(below, key=lambda checkpoint: checkpoint.stat().st_mtime, default=path)
    if not path.is_dir():
        return path
    checkpoints = sorted(path.rglob(FINAL_CHECKPOINT))
    if not checkpoints and not (path / "settings.json").exists():  # no unfinished run of `fast`
        checkpoints = sorted(path.rglob(SLIM_CHECKPOINT))
    if len(checkpoints) == 1:
        return checkpoints[0]
    if checkpoints:
        folders = ", ".join(str(checkpoint.parent) for checkpoint in checkpoints)
        raise ModelError(f"{path} has several models. Choose one of {folders}.", path)
    raise ModelError(
        f"{path} has no finished {FINAL_CHECKPOINT}. Finish the run with `ptq4vm quantize`.", path
    )


def refuse_slim(path: Path) -> None:
    """Say how a slim model is quantized, where a command needs other weights.

    Raises:
        ModelError: The path is that of a slim model.
    """
    if path.name == SLIM_CHECKPOINT and path.is_file():
        raise ModelError(
            f"{path} is a slim model in float. Quantize it with `ptq4vm fit --config fit/biq.yaml "
            f"--model.slim {path}`.",
            path,
        )

"""Adaptation of a quantized network to one clip, without labels."""

import glob
import math
from pathlib import Path
from typing import Any

from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.data.calibration.sampling import ClipsTooShort
from ptq4vm.data.sources.videos import working_size
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import find_checkpoint, load_quantized
from ptq4vm.pipeline.lightning_cli.python_options import PythonOptions
from ptq4vm.pipeline.recipes.row_loader import RowLoader
from ptq4vm.pipeline.recipes.rows import Recipe, Row
from ptq4vm.pipeline.recipes.run import run_rows
from ptq4vm.pipeline.release import Release
from ptq4vm.pipeline.release_job import QuantizeResult
from ptq4vm.recipes import recipes_folder

DEFAULT_STEPS = 90
_MAX_STEPS = 10**7
_SEQUENCES, _FRAMES = 15, 6
_SCORED = 48
"""Number of frames to score, from the start of the clip."""


def adapt(
    model: str | Path,
    clip: str | Path,
    output: str | Path | None = None,
    steps: int = DEFAULT_STEPS,
    weights: str | None = None,
    trainer: dict[str, Any] | None = None,
) -> QuantizeResult:
    """Fine-tune a quantized network on the clip that it will matte, without labels.

    This runs global calibration (GAC) from a finished checkpoint, on sequences from this clip only,
    with the float network as teacher. The result is meant for this clip and other clips of the same
    scene. The original and the adapted network are both scored against the float network.

    Args:
        model: quantized checkpoint, or a run folder that contains one.
        clip: video file or folder of frames.
        output: run folder; by default a new one, ``runs/adapt``.
        steps: optimization steps, rounded up to whole passes over the sequences.
        weights: float weights, ``official`` or a file. Defaults to the weights that the model was
            quantized from.
        trainer: options of Lightning's Trainer.

    Returns:
        The run. Its model is the original one, if adaptation hasn't lowered the error.

    Raises:
        PTQ4VMError: The model isn't a quantized checkpoint, the clip is unreadable or lacks six
            consecutive frames without a cut, or ``output`` contains another run.

    Example:
        >>> from pathlib import Path
        >>> from ptq4vm.pipeline import adapt
        >>> adapt(Path("runs/w4a4"), Path("clip.mp4")).checkpoints  # doctest: +SKIP
        {'W4A4': PosixPath('runs/adapt/w4a4/quantized.safetensors')}
    """
    if not steps <= _MAX_STEPS:
        raise PTQ4VMError(f"Expected at most {_MAX_STEPS} steps, got {steps}. Give fewer.")
    if steps < 1:
        raise PTQ4VMError(f"{steps} steps are too few to learn from the clip. Give at least 1.")
    checkpoint = find_checkpoint(Path(model))
    _, qconfig = load_quantized(checkpoint)
    options = {
        "model.checkpoint": checkpoint,
        "model.weights": weights,
        "trainer.max_epochs": math.ceil(steps / _SEQUENCES),
        **{f"trainer.{name}": value for name, value in (trainer or {}).items()},
    }
    given = PythonOptions(options)
    rows = {"adapted": Row(str(recipes_folder().with_name("adapt.yaml")))}
    try:
        loader = RowLoader(Recipe(rows), given.argv, given, _data(Path(clip)))
        return run_rows(loader, [qconfig.bits], output, Path("runs/adapt"), Release())
    except ClipsTooShort as error:
        raise PTQ4VMError(
            f"{clip} is too short to adapt to: it needs {_FRAMES} frames without a cut, and has at "
            f"most {error.longest}. Give a longer clip."
        ) from error


def _data(clip: Path) -> VideoMattingDataModule:
    """Return a datamodule that both calibrates and evaluates on the clip."""
    # Select the file, not its folder: another video there may differ only in its extension.
    videos, name = clip.name, glob.escape(clip.stem if clip.is_file() else clip.name)
    frame = Videos(str(clip.parent / videos), (name,)).open().read(0, 0, 1).src
    height, width = (16 * round(side / 32) for side in working_size(*frame.shape[-2:]))
    return VideoMattingDataModule(
        root=clip.parent,
        source=Videos(videos, names=(name,)),
        held_out=[name],
        labels=False,
        score_held_out=True,
        num_sequences=_SEQUENCES,
        seq_length=_FRAMES,
        height=height,
        width=width,
        enlarge=2,
        settle=12,
        colored_light=0.0,
        augment=False,
        framing="center",  # close-ups of all parts of the clip, not only of heads
        eval_frames=_SCORED,
        batch_size=1,
        steps_per_epoch=None,
        val_clips=None,
    )

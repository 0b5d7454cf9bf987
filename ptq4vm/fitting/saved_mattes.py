"""Mattes of evaluation clips as PNGs, in a folder that may hold the user's files."""

from pathlib import Path

import numpy as np
from torch import Tensor

from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.metrics import Scoring, to_png8
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.overwrite import require_not_inputs, require_replaceable
from ptq4vm.video.images import list_frames, save_image
from ptq4vm.video.signature import is_signed, sign


def require_matte_folders(folder: Path, clips: EvaluationChunks) -> None:
    """Raise an OutputError if mattes would land among the inputs, or among the user's images."""
    source = clips.source
    places = sorted({folder / source.names[chunk.clip] / "pha" for chunk in clips.clips()})
    inputs = [path for chunk in clips.clips() for _, path in source.files(*chunk)]
    require_not_inputs(places, inputs)
    # Next to a clip's frames, mattes would later be read as its true alpha.
    require_not_inputs([place.parent for place in places if place.parent != folder], inputs)
    for place in places:
        require_replaceable(list_frames(place), is_signed)


def save_matte(path: Path, alpha: Tensor, scoring: Scoring) -> None:
    """Write (H, W) alpha in 8 bits: truncated for ``png8``, so that it scores alike, else rounded.

    Raises:
        OutputError: the file can't be written, or the user's file is in its place.
    """
    alpha = alpha.detach().float().cpu()
    if scoring == "png8":
        alpha = to_png8(alpha)
    levels = np.rint(255 * alpha.clamp(0, 1).numpy()).astype(np.uint8)
    require_replaceable([path], is_signed)
    with atomic_write(path) as part:
        save_image(part, levels)
        sign(part)

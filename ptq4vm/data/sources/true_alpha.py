"""Reading of ground-truth alpha, by the same rules as masks."""

from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

from ptq4vm.data.scan.files import require_one_size
from ptq4vm.video import alpha


def read_alpha(paths: Sequence[Path], clip: Sequence[Path]) -> Tensor:
    """Read the alpha of some frames of a clip, as :func:`ptq4vm.video.alpha.read_alpha` does.

    Args:
        paths: Files of the frames.
        clip: Files of all frames of the clip, used to determine the white level.

    Returns:
        (T, 1, H, W), floats in [0, 1].

    Raises:
        PTQ4VMError: A file can't be read, the frames differ in size, or people aren't white.
    """
    frames = [torch.from_numpy(alpha.read_alpha(path, clip))[None] for path in paths]
    require_one_size(paths, frames)
    return torch.stack(frames)

"""Score mattes that another method has saved as images."""

from functools import cache
from pathlib import Path
from typing import cast

import numpy as np
import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.metrics import Protocol, Scoring
from ptq4vm.model_files import RECORD
from ptq4vm.phases import MattingModule
from ptq4vm.phases.callbacks import frame_names
from ptq4vm.types import FrameModel, MattingClip
from ptq4vm.video.alpha import read_levels
from ptq4vm.video.folders import is_image
from ptq4vm.video.images import list_frames

LAYOUT = "<set>/<clip>/pha/<frame>.png"


def holds_mattes(folder: Path) -> bool:
    """Return whether a path is a folder of images, and not of a run or a model."""
    if not folder.is_dir() or any(folder.rglob(RECORD)) or any(folder.rglob("*.safetensors")):
        return False
    return any(map(is_image, folder.rglob("*")))


class StoredMattes(MattingModule):
    """Scores the mattes in a folder against true alpha.

    Args:
        folder: mattes of 8 or 16 bits, laid out as :class:`~ptq4vm.phases.callbacks.AlphaWriter`
            writes them.
        scoring: as for :class:`MattingModule`.
        protocol: as for :class:`MattingModule`.
    """

    def __init__(self, folder: Path, scoring: Scoring, protocol: Protocol) -> None:
        super().__init__(cast(FrameModel, torch.nn.Identity()), scoring, protocol)
        self.folder = folder
        self._list = cache(_files_by_stem)

    def test_step(self, batch: MattingClip, batch_idx: int) -> None:  # type: ignore[override]  # noqa: D102
        folder, size = self.folder / batch.name / "pha", tuple(batch.src.shape[-2:])
        files = self._list(folder)
        mattes = []
        for name in frame_names(batch):
            if name not in files:
                raise PTQ4VMError(
                    f"The matte {folder / name}.png is missing. Save a matte of each frame, laid "
                    f"out as {LAYOUT}, or score fewer with --clips and --frames."
                )
            mattes.append(_read_matte(files[name], size))
        pha = torch.stack(mattes)[None, :, None].to(batch.src.device)
        self._score_alpha(batch, pha, self.test_metrics, None)


def _files_by_stem(folder: Path) -> dict[str, Path]:
    return {path.stem: path for path in list_frames(folder)}


def _read_matte(path: Path, size: tuple[int, ...]) -> torch.Tensor:
    """Read a matte, (H, W) in [0, 1]. Unlike true alpha, a faint matte isn't taken for a mask."""
    levels = read_levels(path)
    if levels.shape != size:
        raise PTQ4VMError(
            f"Expected a matte of {size[1]}×{size[0]}, like its frame, got {levels.shape[1]}×"
            f"{levels.shape[0]} in {path}. Save the mattes at the size of the frames."
        )
    return torch.from_numpy(levels.astype(np.float32)) / np.iinfo(levels.dtype).max

"""Photographs of people as clips: finding them among videos, and moving a camera over them."""

import math
import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Generator, Tensor

from ptq4vm.data.files import cover_crop_clip, fitted_size, read_frames
from ptq4vm.data.motion import Wave, sample, similarity
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.cuts import show_other_things
from ptq4vm.video.folders import is_image, is_system_name, is_video
from ptq4vm.video.images import ImageReader, image_size, natural_key, read_image

MOVED_FRAMES = 32
"""Minimum number of frames over which a photograph moves."""
_SHORTEST_SIDE = 128
"""Smaller pictures are thumbnails or icons."""
_OTHER_FOLDERS = ("train", "thmbnl", "wandb")
"""Folders of backgrounds or layers, of a camera's thumbnails and of logged pictures."""
_ZOOM = 1.08
"""Enough to keep the edges of a photograph outside of the frame while it moves."""


class FoundPhotographs(NamedTuple):
    """Result of :func:`find_photographs`."""

    files: list[Path]
    without_clips: list[Path]
    """Folders that needn't be searched for videos or frames."""


def find_photographs(top: Path, skipped: Collection[Path] = ()) -> FoundPhotographs:
    """Find the images in a folder, at any depth, that are no frames of a video.

    Args:
        top: Folder of clips.
        skipped: Folders that aren't searched.
    """
    found = FoundPhotographs([], [])
    visited = {path.resolve() for path in skipped}
    for place, folders, names in os.walk(top, followlinks=True):
        folder = Path(place)
        is_layout = "com" in folders or (folder.name == "backgrounds" and "train" in folders)
        is_run = "run.json" in names or "settings.json" in names  # whose pictures are results
        if is_layout and folder != top:
            found.without_clips.append(folder)
        if is_layout or (is_run and folder != top) or folder.resolve() in visited:
            folders.clear()
            continue
        visited.add(folder.resolve())
        folders[:] = sorted(name for name in folders if _is_searched(name))
        files = [folder / name for name in names if not is_system_name(name)]
        photographs = _photographs_among(sorted(files, key=natural_key))
        found.files.extend(photographs)
        if photographs and not folders and not any(map(is_video, files)):
            found.without_clips.append(folder)
    return found


def _is_searched(name: str) -> bool:
    return not is_system_name(name) and name.lower() not in _OTHER_FOLDERS


def _photographs_among(files: list[Path]) -> list[Path]:
    """Return the photographs among the files of one folder."""
    videos = {file.stem for file in files if is_video(file)}
    images = [file for file in files if is_image(file) and file.stem not in videos]  # no covers
    if not videos and _are_frames(images):
        return []
    return [image for image in images if min(image_size(image) or (0,)) >= _SHORTEST_SIDE]


def _are_frames(images: list[Path]) -> bool:
    """Return whether the images of a folder are the frames of a video."""
    if len(images) < 2 or image_size(images[0]) != image_size(images[1]):
        return False
    try:
        # The first two settle it for most videos, of which there may be thousands.
        if not show_other_things(read_image(images[0]), read_image(images[1])):
            return True
        return not ImageReader(images[0].parent).are_photographs()
    except PTQ4VMError:  # raised again if the frames are used
        return True


def film_photograph(
    path: Path, start: int, stop: int, size: tuple[int, int] | None, seed: int
) -> Tensor:
    """Return frames [start, stop) of a hand-held camera that looks at a photograph.

    Args:
        path: The photograph.
        start: First frame.
        stop: Frame after the last.
        size: Height and width within which the frames fit; None for the photograph's own.
        seed: Seed of the motion.

    Returns:
        (T, 3, h, w) in the photograph's shape, floats in [0, 1].
    """
    picture = read_frames([path])
    height, width = fitted_size(picture, size)
    picture = cover_crop_clip(picture, (round(height * _ZOOM), round(width * _ZOOM)))[0]
    generator = Generator().manual_seed(seed)
    x = Wave(generator, middle=(width - 1) / 2, amplitude=0.02 * width)
    y = Wave(generator, middle=(height - 1) / 2 + 0.015 * height, amplitude=0.01 * height)
    angle = Wave(generator, middle=0.0, amplitude=math.radians(1))
    pivot = ((picture.shape[-1] - 1) / 2, (picture.shape[-2] - 1) / 2)
    frames = []
    for frame in range(start, stop):
        matrix = similarity(x(frame), y(frame), 1.0, angle(frame), pivot, mirror=False)
        frames.append(sample(picture, matrix, (height, width), "border"))
    return torch.stack(frames)

"""Listing, reading and resizing of frames in folders."""

import glob
import re
import unicodedata
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path, PurePath

import cv2
import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import images
from ptq4vm.video.frames import Frame
from ptq4vm.video.image_headers import read_opacity
from ptq4vm.video.listing import is_system_name

_MAX_LISTED_NAMES = 50
"""Maximum number of names that a message lists."""
_MAX_PIXELS = 4096 * 2160
"""Pixel limit for frames without true alpha. Larger ones shrink before conversion to float."""
_THIN_BAR = 0.04
"""Frames are cropped instead of letterboxed if the bars cover at most this fraction of a side."""


def list_folders(folder: Path) -> list[Path]:
    """List the subfolders in natural order. The list is empty if the folder doesn't exist.

    Hidden folders, and system folders for thumbnails or deleted files, are skipped.
    """
    inside = (path for path in folder.glob("*") if not is_system_name(path.name))
    return sorted((path for path in inside if path.is_dir()), key=images.natural_key)


def matching(names: Iterable[str], patterns: Iterable[str]) -> dict[str, list[str]]:
    """Return the names that match a shell pattern, e.g. ``take_*``, each with its patterns.

    A pattern may leave out the suffix and the folders.
    """
    # Use a set lookup for patterns without wildcards: there may be one for every fifth name.
    plain = {normalize_name(pattern) for pattern in patterns}
    wild = [text for text in plain if glob.has_magic(re.sub(r"\[[*?[]]", "", text))]
    found = {}
    for name in names:
        path = PurePath(normalize_name(name))
        forms = (path.as_posix(), path.name, path.stem)
        found[name] = [text for text in map(glob.escape, forms) if text in plain]
        found[name] += [text for text in wild if any(fnmatchcase(form, text) for form in forms)]
    return {name: matched for name, matched in found.items() if matched}


def normalize_name(name: str) -> str:
    """Normalize a name to Unicode NFC. macOS disks and zip files use another form."""
    return unicodedata.normalize("NFC", name)


def choose(
    names: Iterable[str], patterns: Sequence[str], held_out: Sequence[str], what: str, place: str
) -> list[str]:
    """Return the names that match ``patterns`` and none of ``held_out``.

    If no name is left, raise a PTQ4VMError. In its message, ``what`` is the kind of clip, and
    ``place`` is the folder with its expected layout.
    """
    present = list(names)
    excluded = matching(present, held_out)
    if chosen := [name for name in matching(present, patterns) if name not in excluded]:
        return chosen
    without = f", without {', '.join(held_out)}" if held_out else ""
    remedy = "Correct held_out." if present else "Correct the path."
    raise PTQ4VMError(
        f"Found no {what} named {', '.join(patterns)} in {place}{without}. Available: "
        f"{join_names(present) or 'none'}. {remedy}"
    )


def require_matches(patterns: Sequence[str], names: Sequence[str]) -> None:
    """Raise a PTQ4VMError if one of the patterns of ``held_out`` matches none of these names."""
    matched = set[str]().union(*matching(names, patterns).values())
    for pattern in patterns:
        if normalize_name(pattern) not in matched:
            raise PTQ4VMError(
                f"held_out names {pattern}, but no clip has this name. Available: "
                f"{join_names(names)}. Correct held_out."
            )


def join_names(names: Sequence[str]) -> str:
    """Join names for a message, truncating a long list."""
    more = [f"{len(names) - _MAX_LISTED_NAMES} more"] if len(names) > _MAX_LISTED_NAMES else []
    return ", ".join([*names[:_MAX_LISTED_NAMES], *more])


def named_below(root: Path, paths: Iterable[Path]) -> list[tuple[str, Path]]:
    """Pair each path with its name relative to ``root``, or its file name if it lies elsewhere."""

    def name(path: Path) -> str:
        below = path.relative_to(root) if path.is_relative_to(root) else Path(path.name)
        return normalize_name(below.as_posix())

    return [(name(path), path) for path in paths]


def require_folder(folder: Path, what: str, layout: str) -> Path:
    """Return ``folder``, or raise a PTQ4VMError if it isn't a folder.

    The message names the expected content (``what``, e.g. a setting's name) and ``layout``.
    """
    if not folder.is_dir():
        problem = "is a file" if folder.exists() else "doesn't exist"
        raise PTQ4VMError(
            f"{folder} {problem}. Correct the path to your {what}, laid out as {layout}."
        )
    return folder


def read_image_tensor(path: Path) -> Tensor:
    """Read an image as (3, H, W) uint8; see :func:`ptq4vm.video.images.read_image`."""
    image = np.require(images.read_image(path), requirements="W")  # PyTorch needs a writable array
    return torch.from_numpy(image).permute(2, 0, 1).contiguous()


def read_opaque(path: Path) -> Frame:
    """Read an image, composited over grey."""
    return over_grey(images.read_image(path), read_opacity(path))


def over_grey(image: Frame, opacity: Frame | None) -> Frame:
    """Composite a frame over grey. Transparent pixels often hide the erased background."""
    if opacity is None:
        return image
    share = opacity / np.float32(255)
    return np.asarray(cv2.blendLinear(image, np.full_like(image, 128), share, 1 - share))


def to_floats(frame: Frame) -> Tensor:
    """Convert an (H, W, 3) uint8 frame to (1, 3, H, W) in [0, 1], downscaled to at most 4K."""
    scale = (_MAX_PIXELS / frame.shape[0] / frame.shape[1]) ** 0.5
    if scale < 1:
        frame = np.asarray(cv2.resize(frame, None, None, scale, scale, cv2.INTER_AREA))
    return torch.from_numpy(frame[None].astype(np.float32)).permute(0, 3, 1, 2).div_(255)


def read_frames(paths: Sequence[Path]) -> Tensor:
    """Read frames of one clip.

    Returns:
        (T, 3, H, W), floats in [0, 1].

    Raises:
        PTQ4VMError: A file can't be read, or the frames differ in size.
    """
    frames = [read_image_tensor(path) for path in paths]
    require_one_size(paths, frames)
    return torch.stack(frames).float() / 255


def require_one_size(paths: Sequence[Path], frames: Sequence[Tensor]) -> None:
    """Raise a PTQ4VMError if frames of one clip, (C, H, W), differ in size."""
    for path, frame in zip(paths, frames, strict=True):
        if frame.shape != frames[0].shape:
            raise PTQ4VMError(
                f"Expected frames of one size within a clip, got {size_text(frames[0])} in "
                f"{paths[0]} and {size_text(frame)} in {path}. Resize them to one size."
            )


def size_text(frames: Tensor) -> str:
    """Format the size of (..., H, W) as `width×height`."""
    return f"{frames.shape[-1]}×{frames.shape[-2]}"


def cover_crop_clip(frames: Tensor, size: tuple[int, int] | None) -> Tensor:
    """Resize frames to cover ``size``, keeping the aspect ratio, and crop the center.

    Args:
        frames: (T, C, h, w), floats.
        size: Height and width of the result; None keeps the frames as they are.

    Returns:
        (T, C, H, W).
    """
    if size is None or size == frames.shape[-2:]:
        return frames
    height, width = size
    frame_height, frame_width = frames.shape[-2:]
    scale = max(height / frame_height, width / frame_width)
    scaled_height = max(height, round(frame_height * scale))
    scaled_width = max(width, round(frame_width * scale))
    if (scaled_height, scaled_width) != (frame_height, frame_width):
        frames = functional.interpolate(
            frames,
            (scaled_height, scaled_width),
            mode="bilinear",
            align_corners=False,
            antialias=True,
        )
        frames = frames.clamp(0, 1)
    top = (scaled_height - height) // 2
    left = (scaled_width - width) // 2
    return frames[..., top : top + height, left : left + width].contiguous()


def fitted_size(frames: Tensor, size: tuple[int, int] | None) -> tuple[int, int]:
    """Return the largest size within ``size`` that keeps the aspect ratio; native size for None."""
    height, width = frames.shape[-2:]
    scale = 1.0 if size is None else min(size[0] / height, size[1] / width)
    return max(1, round(height * scale)), max(1, round(width * scale))


def letterbox_clip(frames: Tensor, size: tuple[int, int] | None) -> Tensor:
    """Letterbox frames to ``size``, with black bars at the sides or the top.

    The bottom gets no bar, since people stand on the lower edge. See :func:`cover_crop_clip` for
    the arguments.
    """
    if size is None:
        return frames
    height, width = fitted_size(frames, size)
    above, beside = size[0] - height, size[1] - width
    if above <= _THIN_BAR * size[0] and beside <= _THIN_BAR * size[1]:
        return cover_crop_clip(frames, size)
    frames = cover_crop_clip(frames, (height, width))
    return functional.pad(frames, (beside // 2, beside - beside // 2, above, 0))


def ping_pong(index: int, length: int) -> int:
    """Return the position of frame `index` when `length` frames are looped back and forth."""
    index %= max(1, 2 * (length - 1))
    return min(index, 2 * (length - 1) - index)

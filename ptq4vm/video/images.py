"""Readers and writers of images and folders of images."""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from fractions import Fraction
from io import BytesIO
from itertools import islice
from pathlib import Path
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags

from ptq4vm.errors import OutputError, SourceError, reason, remedy
from ptq4vm.utils.files import temporary_path
from ptq4vm.utils.overwrite import require_replaceable
from ptq4vm.video.frames import (
    DEFAULT_RATE,
    MAX_PIXELS,
    Frame,
    FrameReader,
    FrameWriter,
    ShownFrame,
    require_pixels,
)
from ptq4vm.video.image_headers import UNREADABLE, check_header, read_opacity
from ptq4vm.video.image_headers import open_image as open_image
from ptq4vm.video.packets import is_container
from ptq4vm.video.profiles import convert_to_srgb
from ptq4vm.video.signature import is_signed, sign
from ptq4vm.video.studio import STUDIO_SUFFIXES, decode_studio_image

IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".bmp", ".tif", ".tiff", ".webp", *STUDIO_SUFFIXES)
"""Suffixes of images that can be read, alone and as frames of a folder."""
_FORMATS = ("PNG", "JPEG", "MPO", "BMP", "TIFF", "WEBP")
"""Pillow's names of these formats."""
_JPEG_VIDEOS = (".mjpg", ".mjpeg")
"""Suffixes of videos that begin like an image."""
_TIFF_WIDTH, _TIFF_HEIGHT = 256, 257
"""Tags of TIFF."""
UNSUPPORTED = (".avif", ".jxl", ".heic", ".heif")


def read_image(path: Path, max_pixels: int = MAX_PIXELS) -> Frame:
    """Read an image, upright, in sRGB and without transparency.

    Args:
        path: Image file with one frame.
        max_pixels: Number of pixels above which it isn't decoded.

    Returns:
        (H, W, 3) RGB, uint8.

    Raises:
        SourceError: The file is missing, no image, animated or too large.
    """
    data, mode = read_file(path, max_pixels)
    if mode in (None, "F"):  # Pillow doesn't know it, or it has floats
        frame = decode_studio_image(data, path.suffix.lower())
        if frame is not None:
            return frame
    decoded = decode(path, data, cv2.IMREAD_COLOR)
    picture = np.ascontiguousarray(decoded[..., ::-1]).astype(np.uint8, copy=False)
    if mode is None:
        return picture
    with open_image(BytesIO(data.data)) as image:
        return convert_to_srgb(picture, image)


def read_file(path: Path, max_pixels: int = MAX_PIXELS) -> tuple[NDArray[np.uint8], str | None]:
    """Return an image's content, and Pillow's mode, None if Pillow doesn't know it."""
    try:
        if not path.is_file():
            raise OSError("no such file")
        # cv2.imread gives no reason for a failure, and fails at some file names on some systems.
        data = np.fromfile(path, np.uint8)
    except OSError as error:
        raise SourceError(
            f"Can't read the image {path}: {reason(error)}. Correct the path.", path
        ) from error
    return data, check_header(path, data, max_pixels)


def decode(path: Path, data: NDArray[np.uint8], flags: int) -> NDArray[Any]:
    """Decode an image's content by OpenCV's flags; raise a PTQ4VMError if that fails."""
    image = None
    with contextlib.suppress(cv2.error):
        image = cv2.imdecode(data, flags) if data.size else None
    if image is None:
        is_exr = path.suffix.lower() == ".exr"
        kind = "an image with channels R, G and B" if is_exr else "an image"
        raise SourceError(
            f"Expected {kind} at {path}, got {data.size} bytes that can't be decoded. Replace the "
            "file or remove it along with the same frame in the neighbouring folders.",
            path,
        )
    return image


def image_size(path: Path) -> tuple[int, int] | None:
    """Return the width and height of an upright image by its header, None if it has none."""
    try:
        with open_image(path) as image:
            if image.format == "PNG" and "exif" not in image.info:
                return image.size  # Pillow would decode it to look for more
            width, height = image.size
            if image.format == "TIFF":  # some versions of Pillow turn its size
                width, height = image.tag_v2[_TIFF_WIDTH], image.tag_v2[_TIFF_HEIGHT]  # type: ignore[attr-defined]
            # From 5 on, rows are columns.
            lies = image.getexif().get(ExifTags.Base.Orientation, 1) >= 5
            return (height, width) if lies else (width, height)
    except UNREADABLE:
        return None


def is_photograph(path: Path) -> bool:
    """Return whether an image names the camera that took it."""
    if path.suffix.lower() not in (".jpg", ".jpeg"):
        return False
    try:
        with open_image(path) as image:
            return ExifTags.Base.Model in image.getexif()
    except UNREADABLE:
        return False


def natural_key(path: Path) -> list[tuple[int, int, str]]:
    """Return a sort key that places 2.png before 10.png."""
    parts = re.split(r"([0-9]+)", path.name)
    return [
        (0, int(part), "") if part.isdigit() and part.isascii() else (1, 0, part.lower())
        for part in parts
        if part
    ]


def list_frames(folder: Path) -> list[Path]:
    """List the images of a folder in natural order, without hidden files; empty if it is missing.

    Raises:
        PTQ4VMError: The folder can't be read.
    """
    if not folder.is_dir():
        return []
    try:
        # macOS writes metadata to ._0001.png beside 0001.png on some file systems.
        files = [
            file
            for file in folder.iterdir()
            if file.suffix.lower() in IMAGE_SUFFIXES and not file.name.startswith(".")
        ]
    except OSError as error:
        raise SourceError(
            f"Can't read the folder {folder}: {reason(error)}. {remedy(error)}", folder
        ) from error
    return sorted(files, key=natural_key)


def holds_image(path: Path) -> bool:
    """Return whether a file is an image: by its content, else by its suffix.

    Uploads and downloads often have a wrong suffix, or none.
    """
    suffix = path.suffix.lower()
    if path.is_file() and suffix not in _JPEG_VIDEOS:
        with contextlib.suppress(*UNREADABLE), open_image(path) as image:
            if image.format in _FORMATS:
                return True
        if suffix in IMAGE_SUFFIXES and is_container(path):
            return False
    return suffix in IMAGE_SUFFIXES


def require_supported(path: Path) -> None:
    """Raise a PTQ4VMError if a path's suffix is a known but unsupported image format."""
    if path.suffix.lower() in UNSUPPORTED:
        raise SourceError(
            f"{path.suffix} images can't be read ({path}). Convert the image to .png, for example.",
            path,
        )


class ImageReader(FrameReader):
    """Reader of a folder of equally sized images in natural order, or of one image.

    Raises:
        SourceError: The folder holds no image, or the first can't be read.
    """

    def __init__(
        self, path: Path, rate: Fraction = DEFAULT_RATE, max_pixels: int = MAX_PIXELS
    ) -> None:
        self.path, self.rate = path, rate
        self.files = list_frames(path) if path.is_dir() else [path]
        if not self.files:
            raise SourceError(
                f"There are no images in the folder {path} ({', '.join(IMAGE_SUFFIXES)}). Name "
                "another folder.",
                path,
            )
        self.height, self.width = read_image(self.files[0], max_pixels).shape[:2]
        require_pixels(path, self.width, self.height, max_pixels)  # of a format without a header
        self.num_frames = len(self.files)
        self.names = tuple(file.stem for file in self.files) if path.is_dir() else ()

    def __iter__(self) -> Iterator[Frame]:
        return (image for _, image in self.timed_between(0))

    def count(self) -> int:
        """Return the number of images."""
        return len(self.files)

    def with_opacity(self, start: int, stop: int | None = None) -> Iterator[ShownFrame]:
        """Yield images as :meth:`timed_between` does, each with its own alpha."""
        for number, (time, image) in enumerate(self.timed_between(start, stop), start):
            yield ShownFrame(time, image, read_opacity(self.files[number]))

    def part_starts(self, length: int) -> list[int]:
        """Return the images at which parts begin, as described in the base class."""
        return [0, *range(length, len(self.files) - length + 1, length)]

    def timed_between(
        self, start: int, stop: int | None = None
    ) -> Iterator[tuple[Fraction, Frame]]:
        """Yield images [start, stop) as :meth:`timed` does; others aren't read."""
        for number, file in islice(enumerate(self.files), start, stop):
            image = read_image(file)
            if image.shape[:2] != (self.height, self.width):
                raise SourceError(
                    f"{file.name} is {image.shape[1]}x{image.shape[0]}, unlike "
                    f"{self.files[0].name} ({self.width}x{self.height}). All images in "
                    f"{self.path} need one size.",
                    self.path,
                )
            yield number / self.rate, image


def save_image(path: Path, frame: Frame) -> None:
    """Write grey, RGB or RGBA in the format of the path's suffix."""
    if frame.ndim == 3:
        frame = frame[..., [2, 1, 0, 3][: frame.shape[2]]]
    is_encoded, data = cv2.imencode(path.suffix.lower(), frame)
    if not is_encoded:
        raise OSError(f"{path.suffix} can't hold a picture of this size")
    path.write_bytes(data.tobytes())


class ImageWriter(FrameWriter):
    """Writer of one image, 8-bit grey, RGB or, in .png, RGBA; rejects a second frame."""

    def _write(self, frame: Frame, time: Fraction | None) -> None:
        self._require_first()
        save_image(self._part, frame)

    def _append(self, path: Path) -> None:
        self._require_first()
        shutil.copyfile(path, self._part)
        self.num_frames += 1

    def _require_first(self) -> None:
        if self.num_frames:
            raise OutputError(
                f"{self.path}: a single image can't hold several frames. Name a folder or a video "
                "instead.",
                self.path,
            )


_MARK = ".ptq4vm"
"""Hidden file with the comment of a folder of frames."""
_SYSTEM_FILE = r"\._.+|\.DS_Store|Thumbs\.db|desktop\.ini"
"""Files that macOS and Windows leave in folders that are looked at."""


def read_mark(folder: Path) -> str | None:
    """Return the comment of a folder that :class:`FolderWriter` wrote; None if it has none."""
    try:
        return (folder / _MARK).read_text(encoding="utf-8") or None
    except OSError, UnicodeDecodeError:
        return None


def require_own_frames(folder: Path) -> None:
    """Raise an OutputError unless a folder is missing, or holds only frames that ptq4vm wrote."""
    if not folder.is_dir():
        if folder.exists():
            raise OutputError(
                f"{folder} is a file, not a folder for frames. Name another folder.", folder
            )
        return
    names = {file.name for file in folder.iterdir()} - {_MARK}
    files = [folder / name for name in sorted(names) if not re.fullmatch(_SYSTEM_FILE, name)]
    require_replaceable(files, lambda file: is_signed(file, file.name))


class FolderWriter(FrameWriter):
    """Writer of a folder of PNGs, 8-bit grey, RGB or RGBA: 0000.png, 0001.png, … or named.

    An existing folder is replaced only if it holds nothing but unchanged frames that ptq4vm wrote.

    Args:
        path: Folder.
        size: (height, width) of the frames.
        names: Names of the frames without suffix, for a source that is a folder of images.
        first: Number of the first frame, by which it is named.
        comment: Text for :func:`read_mark`.

    Raises:
        PTQ4VMError: The folder holds other files, or two frames have the same name.
    """

    def __init__(
        self,
        path: Path,
        size: tuple[int, int],
        names: Sequence[str] = (),
        first: int = 0,
        comment: str | None = None,
    ) -> None:
        super().__init__(path, size, first)
        self._names, self._comment = names, comment
        if len(set(names)) < len(names):
            twice = next(name for name in names if names.count(name) > 1)
            raise SourceError(f"Two images are named {twice}. Rename or remove one.")
        with self._writing():
            self._part.mkdir()

    def _check_target(self) -> None:
        require_own_frames(self.path)

    def _write(self, frame: Frame, time: Fraction | None) -> None:
        target = self._part / self._name()
        save_image(target, frame)
        sign(target, target.name)

    def _name(self) -> str:
        """Return the name of the next frame's file."""
        number = self._first + self.num_frames
        name = self._names[number] if self._names else f"{number:04d}"
        return f"{name}.png"

    def _append(self, path: Path) -> None:
        for file in list_frames(path):
            source = path / self._name() if self._names else file
            target = self._part / self._name()
            if is_signed(source, target.name):
                with contextlib.suppress(OSError):  # The file system may have no links.
                    os.link(source, target)
            if not target.exists():
                shutil.copyfile(source, target)
                sign(target, target.name)
            self.num_frames += 1

    def _finish(self) -> None:
        self._check_target()  # again: the folder may have changed during the work
        if self._comment is not None:
            (self._part / _MARK).write_text(self._comment, encoding="utf-8")
        earlier = temporary_path(self.path)
        try:
            if self.path.exists():
                self.path.rename(earlier)
            self._part.rename(self.path)
        finally:
            # Restore the earlier folder after an error or a signal between the renames.
            if earlier.exists() and not self.path.exists():
                earlier.rename(self.path)
        shutil.rmtree(earlier, ignore_errors=True)

    def _discard(self) -> None:
        shutil.rmtree(self._part, ignore_errors=True)

"""In-memory directory tree, with unusable files listed separately."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError, reason
from ptq4vm.video.archives import is_archive
from ptq4vm.video.cuts import show_other_things
from ptq4vm.video.folders import PROXIES, is_system_name, is_video
from ptq4vm.video.images import (
    IMAGE_SUFFIXES,
    UNSUPPORTED,
    image_size,
    is_photograph,
    natural_key,
    read_image,
)

NO_FOOTAGE = "neither a video nor an image"
_RAW = (".dng", ".cr2", ".cr3", ".nef", ".arw", ".raf", ".orf", ".rw2")
_ZEROS = str.maketrans("123456789", "000000000")
_MANY_IMAGES = 32
"""From this number on, a few images of a numbered series tell the size of all."""


class Files(Sequence[Path]):
    """Files of one folder. Paths are made on demand: a data set may have a million frames."""

    def __init__(self, folder: Path, names: list[str]) -> None:
        self.folder, self.names = folder, names

    def __len__(self) -> int:
        return len(self.names)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self.folder / name for name in self.names[index]]
        return self.folder / self.names[index]


def names_by_folder(files: Sequence[Path]) -> list[tuple[Path, list[str]]]:
    """Return files as pairs of a folder and file names. A folder may appear several times."""
    if isinstance(files, Files):
        return [(files.folder, files.names)]
    return [(file.parent, [file.name]) for file in files]


class Folder:
    """The videos and images of a folder in natural order, and its subfolders by name.

    Args:
        path: The folder.
        progress: Called with the number of entries of each folder that is read.
    """

    def __init__(self, path: Path, progress: Callable[[int], None] = lambda count: None) -> None:
        self.path = path
        self.videos: list[Path] = []
        self.images = Files(path, [])
        self.folders: dict[str, Folder] = {}
        self.skipped: dict[Path, str] = {}
        """The reason for skipping each unusable file or unsearched folder."""
        with os.scandir(path) as scanned:
            entries = sorted(scanned, key=lambda entry: entry.name)
        progress(len(entries))
        for entry in entries:
            try:
                if _is_image(entry):
                    self.images.names.append(entry.name)
                else:
                    self._add(path / entry.name, entry, progress)
            except OSError as error:
                self.skipped[path / entry.name] = f"can't be read: {reason(error)}"
        self.videos.sort(key=natural_key)
        self._is_series = len({name.translate(_ZEROS) for name in self.images.names}) == 1
        if not self._is_series:  # numbers of one length are in natural order already
            self.images.names.sort(key=lambda name: natural_key(Path(name)))

    def _add(self, path: Path, entry: os.DirEntry[str], progress: Callable[[int], None]) -> None:
        if is_system_name(path.name):
            self.skipped[path] = NO_FOOTAGE
        elif entry.is_dir() and (why := _why_not_searched(path)):
            self.skipped[path] = why
        elif entry.is_dir():
            self.folders[path.name] = Folder(path, progress)
        elif not entry.is_file():
            self.skipped[path] = "broken link, or no regular file"
        elif is_video(path) and entry.stat().st_size:
            self.videos.append(path)
        elif path.suffix.lower() in (*UNSUPPORTED, *_RAW):
            self.skipped[path] = f"{path.suffix[1:].upper()} can't be read; convert it to JPEG"
        elif is_archive(path):
            self.skipped[path] = "an archive; unpack it to use its clips"
        else:
            self.skipped[path] = "empty" if is_video(path) else NO_FOOTAGE

    @cached_property
    def _series_size(self) -> tuple[int, int] | None:
        """The size of a long series of images, if its first, middle and last image share it."""
        if not self._is_series or len(self.images) < _MANY_IMAGES:
            return None
        size, *others = {image_size(self.images[i]) for i in (0, len(self.images) // 2, -1)}
        return None if others else size

    @cached_property
    def sizes(self) -> dict[Path, tuple[int, int]]:
        """Width and height of each image; (0, 0) without a readable header (damaged file, EXR)."""
        return {image: self._series_size or image_size(image) or (0, 0) for image in self.images}

    @property
    def has_one_size(self) -> bool:
        """Whether there are images, and all have the same size."""
        if self._series_size is None:
            return len(set(self.sizes.values())) == 1
        # Cameras number upright and wide photographs in one series, so three sizes prove nothing.
        return not self._is_album() or len(set(map(image_size, self.images))) == 1

    def _is_album(self) -> bool:
        """Return whether the first images are photographs, not successive frames."""
        first, second = self.images[:2]
        with suppress(PTQ4VMError):
            frame, other = read_image(first), read_image(second)
            return (
                frame.shape != other.shape
                or is_photograph(first)
                or show_other_things(frame, other)
            )
        return True

    def walk(self) -> Iterator["Folder"]:
        """Yield this folder and all below it, in natural order."""
        yield self
        for folder in sorted(self.folders.values(), key=lambda folder: natural_key(folder.path)):
            yield from folder.walk()

    def footage(self) -> list[Path]:
        """Return the videos and images at any depth."""
        return [file for part in self.walk() for file in part.own_footage()]

    def own_footage(self) -> list[Path]:
        """Return the videos and images of this folder, without its subfolders."""
        return sorted([*self.videos, *self.images], key=natural_key)


def _is_image(entry: os.DirEntry[str]) -> bool:
    name = entry.name
    return name.lower().endswith(IMAGE_SUFFIXES) and not is_system_name(name) and entry.is_file()


def _why_not_searched(folder: Path) -> str | None:
    name = folder.name.lower()
    if name == "thmbnl" or f"{folder.parent.name.lower()}/{name}" in PROXIES:
        return "previews of a camera"
    with suppress(OSError):
        if name == "wandb" or b'"ptq4vm"' in (folder / "run.json").read_bytes():
            return "results of a run"
    above = (parent.resolve() for parent in folder.parents)
    if folder.is_symlink() and any(path.is_relative_to(folder.resolve()) for path in above):
        return "link to a folder above it"
    return None

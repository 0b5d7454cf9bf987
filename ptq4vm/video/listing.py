"""The tree of a folder of footage, in memory, with unusable files listed separately."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from ptq4vm.errors import reason
from ptq4vm.video.archives import is_archive
from ptq4vm.video.images import IMAGE_SUFFIXES, UNSUPPORTED, image_size, is_photograph, natural_key
from ptq4vm.video.sequences import find_frames
from ptq4vm.video.signature import is_output
from ptq4vm.video.videos import has_job_comment

VIDEO_SUFFIXES = (
    ".mp4", ".m4v", ".mov", ".qt", ".ismv", ".insv", ".mkv", ".mk3d", ".webm", ".avi", ".divx",
    ".mpg", ".mpeg", ".mpe", ".m1v", ".m2v", ".mpv", ".vob", ".vro", ".evo", ".mod", ".tod", ".ts",
    ".m2t", ".mts", ".m2ts", ".tp", ".trp", ".wmv", ".asf", ".wtv", ".dvr-ms", ".flv", ".f4v",
    ".ogv", ".ogm", ".3gp", ".3g2", ".amv", ".mj2", ".mxf", ".gxf", ".dv", ".dif", ".dnxhd", ".rm",
    ".rmvb", ".nsv", ".nuv", ".dav", ".gif", ".y4m", ".nut", ".ivf", ".obu", ".vc1", ".h261",
    ".h263", ".264", ".h264", ".avc", ".265", ".h265", ".hevc", ".266", ".h266", ".vvc", ".mjpg",
    ".mjpeg",
)  # fmt: skip
"""Suffixes of videos in a folder; a file given by path may have any suffix."""
_SYSTEM_NAMES = (
    "__macosx", "lost+found", "lost.dir",  # of a Mac's zip files, Linux, Android
    "$recycle.bin", "recycler", "system volume information", "found.000",  # Windows
    "thumbs.db", "desktop.ini",
    "@eadir", "#recycle", "#snapshot", "@recycle", "@recently-snapshot",  # Synology, QNAP
)  # fmt: skip
"""Names, in lower case, of what systems keep in folders: thumbnails, metadata, deleted files."""
_PROXIES = ("m4root/sub", "xdroot/sub", "contents/proxy", "contents/audio")
"""Folders in which cameras of Sony and Panasonic keep small copies and the sound of videos."""
NO_FOOTAGE = "neither a video nor an image"
PREVIEWS = "previews of a camera"
OUTPUT = "written by ptq4vm, and not in a named folder of its own"
_RAW = (".dng", ".cr2", ".cr3", ".nef", ".arw", ".raf", ".orf", ".rw2")
_ZEROS = str.maketrans("123456789", "000000000")
_MANY_IMAGES = 32
"""From this number on, a few images of a numbered series tell the size of all."""


def is_video(path: Path) -> bool:
    """Return whether a path has the suffix of a video."""
    return path.suffix.lower() in VIDEO_SUFFIXES


def is_image(path: Path) -> bool:
    """Return whether a path has the suffix of an image."""
    return path.suffix.lower() in IMAGE_SUFFIXES


def is_system_name(name: str) -> bool:
    """Return whether a file or folder is hidden, or belongs to the system that wrote the disk."""
    return name.startswith(".") or name.lower() in _SYSTEM_NAMES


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

    What ptq4vm wrote is skipped: a composite would leak held-out people into calibration, and a
    matte would pass for true alpha.

    Args:
        path: The folder.
        progress: Called with the number of entries of each folder that is read.
        named: Folder that the user named for its outputs of ptq4vm, which are then kept.
    """

    def __init__(
        self,
        path: Path,
        progress: Callable[[int], None] = lambda count: None,
        named: Path | None = None,
    ) -> None:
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
                    self._add(entry, progress, named)
            except OSError as error:
                self.skipped[path / entry.name] = f"can't be read: {reason(error)}"
        self.videos.sort(key=natural_key)
        self._is_series = len({name.translate(_ZEROS) for name in self.images.names}) == 1
        if not self._is_series:  # numbers of one length are in natural order already
            self.images.names.sort(key=lambda name: natural_key(Path(name)))
        if named is None or not path.resolve().is_relative_to(named.resolve()):
            self._skip_outputs()

    def _add(
        self, entry: os.DirEntry[str], progress: Callable[[int], None], named: Path | None
    ) -> None:
        path = self.path / entry.name
        if is_system_name(path.name):
            self.skipped[path] = NO_FOOTAGE
        elif entry.is_dir() and (why := _why_not_searched(path)):
            self.skipped[path] = why
        elif entry.is_dir():
            self.folders[path.name] = Folder(path, progress, named)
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

    def _skip_outputs(self) -> None:
        """Move what ptq4vm wrote to ``skipped``: signed files, and results of a job.

        A folder may hold thousands of files. So the first video tells whether to read the comments
        of all, and three images of a long series stand for the others.
        """
        has_results = bool(self.videos) and has_job_comment(self.videos[0])
        outputs = [x for x in self.videos if is_output(x) or (has_results and has_job_comment(x))]
        is_long_series = self._is_series and len(self.images) >= _MANY_IMAGES
        if has_job_comment(self.path) or (is_long_series and any(map(is_output, self._samples()))):
            outputs += self.images
        elif not is_long_series:
            outputs += filter(is_output, self.images)
        self.skipped |= dict.fromkeys(outputs, OUTPUT)
        names = {path.name for path in outputs}
        self.videos = [video for video in self.videos if video.name not in names]
        self.images.names = [name for name in self.images.names if name not in names]

    def _samples(self) -> list[Path]:
        return [self.images[number] for number in (0, len(self.images) // 2, -1)]

    @property
    def has_only_outputs(self) -> bool:
        """Whether there is footage at any depth, and all of it was skipped as ptq4vm's."""
        if any(part.videos or part.images for part in self.walk()):
            return False
        return any(OUTPUT in part.skipped.values() for part in self.walk())

    @cached_property
    def _series_size(self) -> tuple[int, int] | None:
        """The size of a long series of images, if its first, middle and last image share it."""
        if not self._is_series or len(self.images) < _MANY_IMAGES:
            return None
        size, *others = set(map(image_size, self._samples()))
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
        is_clip = not is_photograph(self.images[0]) and bool(self.frames)
        return is_clip or len(set(map(image_size, self.images))) == 1

    @cached_property
    def frames(self) -> list[Path]:
        """The images that form a video; see :func:`~ptq4vm.video.sequences.find_frames`."""
        return find_frames(self.images, self.sizes)

    def walk(self) -> Iterator[Folder]:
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


def media_files(place: Path) -> Iterator[Path]:
    """Yield a path, and the images and videos below it, including outputs of ptq4vm."""
    yield place
    if place.is_dir():
        yield from Folder(place, named=place).footage()


def _is_image(entry: os.DirEntry[str]) -> bool:
    name = entry.name
    return name.lower().endswith(IMAGE_SUFFIXES) and not is_system_name(name) and entry.is_file()


def _why_not_searched(folder: Path) -> str | None:
    name = folder.name.lower()
    if name == "thmbnl" or f"{folder.parent.name.lower()}/{name}" in _PROXIES:
        return PREVIEWS
    with suppress(OSError):
        if name == "wandb" or b'"ptq4vm"' in (folder / "run.json").read_bytes():
            return "results of a run"
    above = (parent.resolve() for parent in folder.parents)
    if folder.is_symlink() and any(path.is_relative_to(folder.resolve()) for path in above):
        return "link to a folder above it"
    return None

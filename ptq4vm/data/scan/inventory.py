"""Classification of the files in a data folder, by the rules in the table in docs/data.md."""

import re
import warnings
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from ptq4vm.data.scan.alpha_folders import SCORED, AlphaFolder, find_alpha, has_word, split_words
from ptq4vm.data.scan.files import normalize_name
from ptq4vm.data.scan.matte_detection import find_mattes, has_color, is_matte, is_matte_image
from ptq4vm.data.scan.photographs import is_intact, is_sticker
from ptq4vm.errors import PTQ4VMError, reason, remedy
from ptq4vm.utils.progress import print_notes
from ptq4vm.video.listing import Folder, names_by_folder
from ptq4vm.video.sequences import SHORTEST_SIDE, find_frames

_BACKGROUNDS = {"background", "backgrounds", "bg", "bgr"}
_MEDIA = {"image", "images", "photos", "pictures", "video", "videos"}
_HELD_OUT = {"heldout", "evaluation"}
"""Names of the folders below which nothing is calibrated on."""
_REPORTED_FILES = 100_000
"""Number of listed files after which a line of progress is printed."""
COMPOSITE_LAYERS = ("com", "har")
"""Names of the folder with a test clip's frames. YouTubeMatte calls it ``har``."""
_DAMAGED = "damaged, animated or too large"
_MATTE = "a matte without its people"
WITHOUT_ALPHA = ("video", "photograph")
WITH_ALPHA = ("foreground", "portrait")
"""Entry kinds with true alpha: cut-out people, and people in ordinary photographs."""


class Entry(NamedTuple):
    """One clip, or one file that is skipped."""

    kind: Literal[
        "video", "photograph", "foreground", "portrait", "composite", "background", "skipped"
    ]
    path: Path
    """A file, or a folder of frames."""
    frames: Sequence[Path] = ()
    name: str = ""
    """Name to which the patterns of ``held_out`` apply."""
    data_set: Path = Path()
    """Dataset folder of the entry. It holds the backgrounds, or the people and alpha layers."""
    alpha: Sequence[Path] = ()
    """Files of the true alpha, and of a composite's true foreground."""
    held_out: bool = False
    """True if the entry is in a held-out folder."""
    note: str = ""
    """Why the entry is skipped."""

    @property
    def files(self) -> Sequence[Path]:
        """The frames, or the only file."""
        return self.frames or [self.path]

    @property
    def folder(self) -> Path:
        """The folder that holds :attr:`files`."""
        return self.files[0].parent


class Inventory:
    """Cache of the folder listings and entries of one job. No folder is read twice."""

    def __init__(self) -> None:
        self._folders: dict[Path, Folder] = {}
        self._entries: dict[Path, list[Entry]] = {}
        self.frame_counts: dict[Path, int] = {}
        """Numbers of frames of the videos that a source has counted."""

    def entries(self, top: Path, *kinds: str) -> list[Entry]:
        """Return the entries of the given kinds in a folder.

        Without ``kinds``, all entries are returned, and they cover each file exactly once. The name
        of ``top`` itself is ignored, so passing a folder explicitly overrides the naming rules.
        """
        if top not in self._entries:
            self._entries[top] = _list_entries(self.folder(top)) if top.is_dir() else []
        return [entry for entry in self._entries[top] if not kinds or entry.kind in kinds]

    def folder(self, path: Path) -> Folder:
        """Return the tree of a folder; raise a PTQ4VMError if it can't be read.

        It has outputs of ptq4vm only if the named folder holds nothing else.
        """
        named = path.parent if path.name == ".." else path  # a layer stands for the pair of layers
        return Folder(path, named=named) if self._read(named).has_only_outputs else self._read(path)

    def _read(self, path: Path) -> Folder:
        listed = 0

        def report(count: int) -> None:
            nonlocal listed
            listed += count
            if listed % _REPORTED_FILES < count:
                print_notes([f"listing     {path}: {listed:,} files so far"])

        if path not in self._folders:
            try:
                self._folders |= {folder.path: folder for folder in Folder(path, report).walk()}
            except OSError as error:
                raise PTQ4VMError(f"Can't read {path}: {reason(error)}. {remedy(error)}") from error
        return self._folders[path]


def _list_entries(top: Folder) -> list[Entry]:
    found = list(_classify(top, top.path))
    # If a dataset with alpha has only test splits, they are used for calibration anyway.
    parts = {entry.data_set for entry in found if entry.kind in WITH_ALPHA}
    tests = {part for part in parts if _is_test(part.relative_to(top.path))}
    held_out = _held_out_folders(top) | (tests if tests != parts else set())
    entries = []
    for entry in found:
        name = entry.name or entry.path.relative_to(top.path).as_posix()
        is_held_out = entry.held_out or not held_out.isdisjoint([entry.folder, entry.data_set])
        entries.append(entry._replace(name=name, held_out=is_held_out))
    taken: dict[Path, list[str]] = defaultdict(list)
    for entry in entries:
        for path, names in names_by_folder(entry.files) + names_by_folder(entry.alpha):
            taken[path] += names
    for folder in top.walk():
        used = set(taken[folder.path])
        unused = [video for video in folder.videos if video.name not in used]
        unused += [folder.path / name for name in folder.images.names if name not in used]
        skipped = dict.fromkeys(unused, "unused part of a data set") | folder.skipped
        entries += [Entry("skipped", path, note=why) for path, why in skipped.items()]
    return entries


def _is_test(part: Path) -> bool:
    return any(has_word(name, SCORED) for name in part.parts)


def _held_out_folders(folder: Folder) -> set[Path]:
    paths = set()
    has_train = "train" in map(str.lower, folder.folders)
    for name, below in folder.folders.items():
        if _is_held_out(name) or (has_train and name.lower() in SCORED):
            paths |= {part.path for part in below.walk()}
        else:
            paths |= _held_out_folders(below)
    return paths


def _is_held_out(name: str) -> bool:
    return "".join(split_words(name)) in _HELD_OUT


def _classify(folder: Folder, top: Path) -> Iterator[Entry]:
    """Yield the entries in and below a folder. The first matching rule wins."""
    below = folder.folders
    if (frames := _find_composites(folder)) is not None:
        truth = [below[name] for name in ("pha", "annotated", "fgr") if name in below]
        alpha = [image for layer in truth for image in layer.images]
        clip = Entry("composite", frames.path, frames.images, alpha=alpha)
        yield clip._replace(kind="video", alpha=()) if folder.path == top else clip
        return
    words = set(split_words(folder.path.name)) - _MEDIA
    kind = words - {"train", "test"}  # RVM's archives are BackgroundVideosTrain and ...Test
    if folder.path != top and kind and kind <= _BACKGROUNDS:
        for entry in list_backgrounds(folder):
            yield entry._replace(held_out="test" in words)
        return
    layers = {name for name in below.keys() & {"pha", "alpha"} if not _shows_people(below[name])}
    paired = set()
    if people := find_alpha(folder):
        layers |= {name for name in people.layers if not _is_held_out(name)}
        for entry in _people_with_alpha(people, folder.path, top):
            if not entry.frames:  # folders of frames have none of this folder's own images
                paired |= {entry.path, *entry.alpha}
            yield entry
    yield from _people_without_alpha(folder, top, paired)
    for name in below:
        if name not in layers:
            yield from _classify(below[name], top)


def _find_composites(clip: Folder) -> Folder | None:
    """Return the folder of a test clip's frames; None if ``clip`` is no test clip."""
    for name in COMPOSITE_LAYERS:
        if name in clip.folders and (clip.folders[name].images or "pha" in clip.folders):
            return clip.folders[name]
    return None


def _shows_people(alpha: Folder) -> bool:
    """Return whether a folder named like an alpha folder actually holds color footage."""
    footage = next(filter(None, map(Folder.own_footage, alpha.walk())), [])
    return bool(footage) and has_color(footage[:1])


def list_backgrounds(data_set: Folder) -> Iterator[Entry]:
    """Yield the stills and frame folders of a dataset, from its ``train`` folder if it has one."""
    top = data_set.folders.get("train", data_set)
    held_out = _held_out_folders(top)
    names = set()
    has_clips = top is not data_set or has_word(top.path.name, {"train", "test"})
    for folder in top.walk():
        for video in folder.videos:
            yield Entry("skipped", video, note="backgrounds must be images; extract its frames")
        found = Entry("background", folder.path, data_set=data_set.path)
        found = found._replace(held_out=folder.path in held_out)
        place = folder.path.relative_to(top.path)
        is_clip = folder is not top and folder.has_one_size
        if is_clip and (has_clips or folder.frames):
            yield found._replace(frames=folder.images, name=place.as_posix())
            continue
        for image in folder.images:
            name = place / (image.name if place / image.stem in names else image.stem)
            names.add(name)
            still = found._replace(path=image, name=name.as_posix())
            yield still if is_intact(image) else Entry("skipped", image, note=_DAMAGED)


def _people_with_alpha(people: AlphaFolder, folder: Path, top: Path) -> Iterator[Entry]:
    """Yield an entry per clip, named by split and file, such as ``train/0000``."""
    part = top.resolve().name if folder == top else folder.relative_to(top).as_posix()
    for path, frames, alpha in people.clips:
        inside = path.relative_to(folder).parts
        clip = Path(*(inside[1:] or inside))  # drop the layer folder, such as fgr
        name = normalize_name(f"{part}/{(clip if frames else clip.with_suffix('')).as_posix()}")
        yield Entry(people.kind, path, frames, name, folder, alpha)


def _people_without_alpha(folder: Folder, top: Path, paired: set[Path]) -> Iterator[Entry]:
    mattes = find_mattes(folder.videos, is_below=folder.path != top)
    for video in folder.videos:
        if is_sticker(video):
            yield Entry("skipped", video, note="a still or tiny GIF")
        elif video in mattes:
            yield Entry("skipped", video, note=_MATTE)
        else:
            yield Entry("video", video)
    stems = {video.stem for video in folder.videos}
    images = [image for image in folder.images if image not in paired]
    frames = find_frames([image for image in images if image.stem not in stems], folder.sizes)
    if frames and is_matte(frames):
        yield Entry("skipped", folder.path, frames, note=_MATTE)
    elif frames:
        if len({re.sub("[0-9]+", "0", frame.stem) for frame in frames}) > 1:
            warnings.warn(
                f"The {len(frames)} numbered images in {folder.path} look alike, and count as one "
                "video. If they are photographs, remove the numbers from their names.",
                stacklevel=1,
            )
        yield Entry("video", folder.path, frames)
    taken = set(frames)
    for image in images:
        if image in taken:
            continue
        if image.stem in stems:
            yield Entry("skipped", image, note="cover of a video")
        elif not is_intact(image):
            yield Entry("skipped", image, note=_DAMAGED)
        elif 0 < min(folder.sizes[image]) < SHORTEST_SIDE:
            yield Entry("skipped", image, note=f"smaller than {SHORTEST_SIDE} pixels")
        elif is_matte_image(image):
            yield Entry("skipped", image, note=_MATTE)
        else:
            yield Entry("photograph", image)

"""People and their true alpha side by side, as data sets and labelling tools save them."""

import os
import re
from collections.abc import Callable, Collection, Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

from ptq4vm.data.files import list_folders, one_form
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.folders import is_image, is_system_name, is_video
from ptq4vm.video.images import ImageReader, list_frames, natural_key

# Words in the names of folders. VideoMatte240K has fgr and pha, PPM-100 image and matte, AIM-500
# original and mask, P3M-10k blurred_image and mask, Distinctions-646 FG and GT, AISegment clip_img
# and matting, CVAT JPEGImages and SegmentationClass, Supervisely img and masks_machine.
_PICTURES = {
    "image", "images", "img", "imgs", "im", "original", "originals", "picture", "pictures",
    "photo", "photos", "portrait", "portraits", "rgb", "src", "source", "input", "inputs",
}  # fmt: skip
_CUT_OUT = {"fgr", "fg", "foreground", "foregrounds"}
_ALPHA = {
    "pha", "alpha", "alphas", "matte", "mattes", "matting", "mask", "masks", "gt", "label",
    "labels", "seg", "segmentation", "annotation", "annotations",
}  # fmt: skip
_ALPHA_FILE = re.compile(rf"(?i)[_\-. ]({'|'.join(_ALPHA)})\.")
_NOT_ALPHA = {"human", "instances", "object", "objects", "trimap", "trimaps", "visualization"}
"""Overlays for people to look at, parts of a person, and regions to search."""
_MOST_WORDS = 3
"""Number of words in the name of a layer; longer ones were written by people."""
_SCORED = {"test", "testing", "testval", "val", "valid", "validation", "eval", "evaluation"}
"""Parts of data sets that aren't for training."""
_DEEPEST = 4
"""Maximum number of folders above the layers of a data set."""


class AlphaFolder(NamedTuple):
    """Folder with one subfolder of people and one of their alpha."""

    path: Path
    clips: list[tuple[Path, Path]]
    """People and their alpha: two videos, two folders of frames or two pictures each."""
    has_background: bool
    """True for ordinary pictures, False for people who were cut out."""

    def is_scored(self, root: Path) -> bool:
        """Return whether the part of the data set at ``root`` is meant for scores."""
        return any(_has_word(part, _SCORED) for part in self.path.relative_to(root).parts)

    def layers(self) -> list[Path]:
        """Return the folders with files of the same names: people, alpha, trimaps and others."""
        names = {_stem(clip) for clip, _ in self.clips}
        layers = {self.path / path.relative_to(self.path).parts[0] for path in self.clips[0]}
        for folder in list_folders(self.path):
            if any(_stem(path) in names for path in folder.iterdir()):
                layers.add(folder)
        return [layer if layer.is_dir() else self.path for layer in layers]


def find_alpha_folders(root: Path) -> list[AlphaFolder]:
    """Find all folders below ``root`` that hold people and their alpha.

    Finished composites, ``<clip>/{com,pha}``, are another layout.
    """
    alpha_folders = []
    for place, names, files in os.walk(root, followlinks=True):
        folder = Path(place)
        names[:] = sorted(name for name in names if not is_system_name(name))
        if "com" in names:
            names.clear()
            continue
        alpha_folder = _pair_folders(folder, names) or _pair_files(folder, files)
        if alpha_folder is not None:
            alpha_folders.append(alpha_folder)
        if alpha_folder is not None or len(folder.relative_to(root).parts) == _DEEPEST:
            names.clear()
    return alpha_folders


def is_part_name(name: str) -> bool:
    """Return whether a folder, such as ``train``, is a part of a data set by its name."""
    return _has_word(name, _SCORED | {"train", "training"})


def is_layer(folder: Path) -> bool:
    """Return whether a folder has the people, or the alpha, of a pair of neighbouring folders."""
    folder = folder.resolve()
    if not folder.is_dir() or not _has_word(folder.name, _PICTURES | _CUT_OUT | _ALPHA):
        return False
    pair = _pair_folders(folder.parent, [path.name for path in list_folders(folder.parent)])
    return pair is not None and any(folder in path.parents for path in pair.clips[0])


def is_alpha_file(path: Path) -> bool:
    """Return whether a file is in the folder of alpha of such a pair."""
    folder = path.resolve().parent
    return path.is_file() and _has_word(folder.name, _ALPHA) and is_layer(folder)


def _has_word(name: str, words: Collection[str]) -> bool:
    """Return whether a name such as JPEGImages or blurred_image has one of these words."""
    parts = re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)
    return len(parts) <= _MOST_WORDS and any(part.lower() in words for part in parts)


def _pair_folders(folder: Path, names: Sequence[str]) -> AlphaFolder | None:
    """Return the people and the alpha in two subfolders; None if no two have files in common."""
    alphas = [name for name in names if _has_word(name, _ALPHA) and not _has_word(name, _NOT_ALPHA)]
    others = [name for name in names if name not in alphas]
    pictures = [name for name in others if _has_word(name, _PICTURES)]
    cut_out = [name for name in others if _has_word(name, _CUT_OUT)]
    for people, alpha in product([*pictures, *cut_out], alphas):
        clips = _pair_clips(folder / people, folder / alpha, are_videos=people in cut_out)
        if clips:
            return AlphaFolder(folder, clips, has_background=people in pictures)
    return None


def _pair_files(folder: Path, names: Sequence[str]) -> AlphaFolder | None:
    """Return the people and the alpha in a folder of pairs such as 1.jpg and 1_mask.png."""
    if not any(map(_ALPHA_FILE.search, names)):  # as in folders of thousands of frames
        return None
    images = sorted((folder / name for name in names if _is_image(name)), key=natural_key)
    by_name = {_plain_stem(image, _ALPHA): image for image in images}
    by_name = {name: image for name, image in by_name.items() if name != _stem(image)}
    people = [image for image in images if _stem(image) in by_name]
    if not people or len(people) + len(by_name) < len(images):
        return None
    clips = [(image, by_name[_stem(image)]) for image in people]
    return AlphaFolder(folder, clips, has_background=True)


def _pair_clips(people: Path, alpha: Path, are_videos: bool) -> list[tuple[Path, Path]]:
    """Pair the clips or pictures of two folders by name.

    ``are_videos`` is true if folders below them hold the frames of one video each. Otherwise the
    frames tell.
    """
    folders = _list_folders_of_images(people)
    if folders and (are_videos or _show_one_scene(folders[0])):
        pairs = [(folder, alpha / folder.relative_to(people)) for folder in folders]
        if any(list_frames(mattes) for _, mattes in pairs):  # a missing one is an error later
            return pairs
    clips = _list_files(people, folders)
    alphas = _list_files(alpha, _list_folders_of_images(alpha))

    def place(path: Path) -> str:
        layer = people if people in path.parents else alpha
        return path.relative_to(layer).with_suffix("").as_posix()

    keys: list[Callable[[Path], str]] = [_stem, _plain_stem, place]
    for key in keys:
        by_name = {key(path): path for path in alphas}
        pairs = [(clip, by_name[key(clip)]) for clip in clips if key(clip) in by_name]
        if pairs and len(by_name) == len(alphas):
            return pairs
    return []


def _list_folders_of_images(layer: Path) -> list[Path]:
    """Return the folders below a layer that hold images, in natural order."""
    folders = []
    for place, names, files in os.walk(layer, followlinks=True):
        names[:] = [name for name in names if not is_system_name(name)]
        names.sort(key=lambda name: natural_key(Path(name)))
        if Path(place) != layer and any(map(_is_image, files)):
            folders.append(Path(place))
    return folders


def _list_files(layer: Path, folders: Sequence[Path]) -> list[Path]:
    """Return the videos and images of a layer and of folders below it, in natural order."""
    files = []
    for folder in (layer, *folders):
        videos = [
            path for path in folder.iterdir() if is_video(path) and not is_system_name(path.name)
        ]
        files += sorted([*videos, *list_frames(folder)], key=natural_key)
    return files


def _show_one_scene(folder: Path) -> bool:
    """Return whether images are the frames of a video, and not pictures of different people."""
    try:
        reader = ImageReader(folder)
        return reader.count() > 1 and not reader.are_photographs()
    except PTQ4VMError:  # raised again if they are used
        return False


def _is_image(name: str) -> bool:
    return is_image(Path(name)) and not is_system_name(name)


def _stem(path: Path) -> str:
    """Return a name without suffixes, of which Supervisely's masks have two: 1.jpg.png."""
    name = one_form(path.name)
    while is_image(Path(name)) or is_video(Path(name)):
        name = Path(name).stem
    return name


def _plain_stem(path: Path, words: Collection[str] = _PICTURES | _CUT_OUT | _ALPHA) -> str:
    """Return a name also without the words for layers, such as 1 for 1_mask.png."""
    word = rf"(?i)(^|[_\-. ]+)({'|'.join(words)})(?=$|[_\-. ])"
    return re.sub(word, "", _stem(path)).strip("_-. ")

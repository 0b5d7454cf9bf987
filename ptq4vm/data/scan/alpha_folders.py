"""People and their true alpha side by side, as data sets and labelling tools save them."""

import re
from collections.abc import Callable, Collection, Sequence
from itertools import product
from pathlib import Path
from typing import Literal, NamedTuple

from ptq4vm.data.scan.files import list_folders, one_form
from ptq4vm.data.scan.listing import Folder
from ptq4vm.data.scan.photographs import find_frames
from ptq4vm.video.folders import is_image, is_video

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
SCORED = {"test", "testing", "testval", "val", "valid", "validation", "eval", "evaluation"}
"""Parts of data sets that aren't for training."""
Pair = tuple[Path, Sequence[Path], Sequence[Path]]
"""A file or folder of people, the frames if it is a folder, and the files of the alpha."""


class AlphaFolder(NamedTuple):
    """People and their alpha in one folder."""

    kind: Literal["foreground", "portrait"]
    clips: list[Pair]
    layers: Sequence[str] = ()
    """Subfolders with files of the same names: people, alpha, trimaps and others."""


def find_alpha(folder: Folder) -> AlphaFolder | None:
    """Pair people with their alpha, in two subfolders or as files such as 1.jpg and 1_mask.png."""
    below = folder.folders
    for people, alpha in _layer_names(below):
        is_cut_out = not has_word(people, _PICTURES)
        if clips := _pair_clips(below[people], below[alpha], has_word(people, _CUT_OUT)):
            stems = {_stem(path) for path, _, _ in clips}
            layers = [people, alpha, *(name for name in below if _repeats(below[name], stems))]
            return AlphaFolder("foreground" if is_cut_out else "portrait", clips, layers)
    alphas = {_plain_stem(x, _ALPHA): x for x in folder.images if _ALPHA_FILE.search(x.name)}
    pictures = [image for image in folder.images if alphas and _stem(image) in alphas]
    if 4 * len(pictures) <= len(folder.images):  # most images must be in pairs
        return None
    return AlphaFolder("portrait", [(x, (), [alphas[_stem(x)]]) for x in pictures])


def is_layer(folder: Path) -> bool:
    """Return whether a folder has the people, or the alpha, of a pair of neighbouring folders."""
    folder = folder.resolve()
    if not has_word(folder.name, _PICTURES | _CUT_OUT | _ALPHA):
        return False
    names = _layer_names([path.name for path in list_folders(folder.parent)])
    pairs = [[folder.with_name(name) for name in pair] for pair in names if folder.name in pair]
    return any(_pair_clips(Folder(people), Folder(alpha), True) for people, alpha in pairs)


def is_alpha_file(path: Path) -> bool:
    """Return whether a file is in the folder of alpha of such a pair."""
    folder = path.resolve().parent
    return path.is_file() and has_word(folder.name, _ALPHA) and is_layer(folder)


def split_argv(name: str) -> list[str]:
    """Return the words of a name such as JPEGImages or blurred_image, in lower case."""
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)]


def has_word(name: str, words: Collection[str]) -> bool:
    """Return whether a short name has one of these words."""
    parts = split_argv(name)
    return len(parts) <= _MOST_WORDS and any(part in words for part in parts)


def is_named_alpha(path: Path) -> bool:
    """Return whether the name of a file has a word such as ``alpha`` or ``mask``."""
    return not _ALPHA.isdisjoint(split_argv(path.stem))


def _layer_names(names: Collection[str]) -> list[tuple[str, str]]:
    """Return the pairs of folders that may be people and their alpha."""
    alphas = [name for name in names if has_word(name, _ALPHA) and not has_word(name, _NOT_ALPHA)]
    others = [name for name in names if name not in alphas]
    pictures = [name for name in others if has_word(name, _PICTURES)]
    cut_out = [name for name in others if has_word(name, _CUT_OUT)]
    return list(product([*pictures, *cut_out], alphas))


def _repeats(folder: Folder, stems: Collection[str]) -> bool:
    """Return whether most of a folder's content has these names."""
    paths = [*folder.videos, *folder.images, *map(Path, folder.folders)]
    return 2 * sum(_stem(path) in stems for path in paths) > len(paths)


def _pair_clips(people: Folder, alpha: Folder, are_videos: bool) -> list[Pair]:
    """Pair the clips or pictures of two folders by name.

    ``are_videos`` is true if folders below them hold the frames of one video each. Otherwise the
    frames tell.
    """

    def place(path: Path) -> Path:
        return path.relative_to(people.path if people.path in path.parents else alpha.path)

    pairs: list[Pair]
    folders = [folder for folder in people.walk() if folder.images and folder is not people]
    if folders and (are_videos or find_frames(folders[0], folders[0].images)):
        mattes = {place(folder.path): folder.images for folder in alpha.walk()}
        pairs = [(clip.path, clip.images, mattes.get(place(clip.path), [])) for clip in folders]
        if any(files for _, _, files in pairs):  # a missing one is an error later
            return pairs
    clips, alphas = people.footage(), alpha.footage()
    keys: list[Callable[[Path], object]] = [_stem, _plain_stem, lambda x: place(x).with_suffix("")]
    for key in keys:
        by_name = {key(path): path for path in alphas}
        pairs = [(clip, (), [by_name[key(clip)]]) for clip in clips if key(clip) in by_name]
        if pairs and len(by_name) == len(alphas):
            break
    return pairs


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

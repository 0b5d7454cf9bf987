"""Pairing of people with their true alpha, in the layouts of datasets and labelling tools."""

import re
from collections.abc import Callable, Collection, Sequence
from itertools import product
from pathlib import Path
from typing import Literal, NamedTuple

from ptq4vm.data.scan.files import list_folders, normalize_name
from ptq4vm.video.listing import Folder, is_image, is_video

# Keywords in folder names. Examples, as people/alpha: fgr/pha (VideoMatte240K), image/matte
# (PPM-100), original/mask (AIM-500), blurred_image/mask (P3M-10k), FG/GT (Distinctions-646),
# clip_img/matting (AISegment), JPEGImages/SegmentationClass (CVAT), img/masks_machine
# (Supervisely).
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
"""Keywords of folders that hold visualizations, partial masks or trimaps instead of alpha."""
_MAX_WORDS = 3
"""Maximum number of words in a layer's folder name. Longer names are taken as free text."""
SCORED = {"test", "testing", "testval", "val", "valid", "validation", "eval", "evaluation"}
"""Names of the dataset splits that aren't for training."""
Pair = tuple[Path, Sequence[Path], Sequence[Path]]
"""A clip as (file or folder, frame files if it is a folder, alpha files)."""


class AlphaFolder(NamedTuple):
    """People and their alpha in one folder."""

    kind: Literal["foreground", "portrait"]
    clips: list[Pair]
    layers: Sequence[str] = ()
    """Subfolders whose file names match each other: people, alpha, trimaps and others."""


def find_alpha(folder: Folder) -> AlphaFolder | None:
    """Pair people with their alpha, in two subfolders or as files such as 1.jpg and 1_mask.png."""
    below = folder.folders
    for people, alpha in _layer_names(below):
        is_cut_out = not has_word(people, _PICTURES)
        if clips := _pair_clips(below[people], below[alpha], has_word(people, _CUT_OUT)):
            stems = {_stem(path) for path, _, _ in clips}
            layers = [people, alpha, *(name for name in below if _repeats(below[name], stems))]
            return AlphaFolder("foreground" if is_cut_out else "portrait", clips, layers)
    named = [folder.path / name for name in folder.images.names if _ALPHA_FILE.search(name)]
    alphas = {_plain_stem(alpha, _ALPHA): alpha for alpha in named}
    pictures = [image for image in folder.images if _stem(image) in alphas] if alphas else []
    if 4 * len(pictures) <= len(folder.images):  # most images must be in pairs
        return None
    return AlphaFolder("portrait", [(x, (), [alphas[_stem(x)]]) for x in pictures])


def is_layer(folder: Path) -> bool:
    """Return whether a folder is one half of a people/alpha pair of sibling folders."""
    folder = folder.resolve()
    if not has_word(folder.name, _PICTURES | _CUT_OUT | _ALPHA):
        return False
    names = _layer_names([path.name for path in list_folders(folder.parent)])
    pairs = [[folder.with_name(name) for name in pair] for pair in names if folder.name in pair]
    for people, alpha in pairs:
        if _pair_clips(Folder(people, named=folder), Folder(alpha, named=folder), True):
            return True
    return False


def is_alpha_file(path: Path) -> bool:
    """Return whether a file is in the alpha folder of a people/alpha pair."""
    folder = path.resolve().parent
    return path.is_file() and has_word(folder.name, _ALPHA) and is_layer(folder)


def split_words(name: str) -> list[str]:
    """Return the words of a name such as JPEGImages or blurred_image, in lower case."""
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)]


def has_word(name: str, words: Collection[str]) -> bool:
    """Return whether a short name has one of these words."""
    parts = split_words(name)
    return len(parts) <= _MAX_WORDS and any(part in words for part in parts)


def is_named_alpha(path: Path) -> bool:
    """Return whether the name of a file has a word such as ``alpha`` or ``mask``."""
    return not _ALPHA.isdisjoint(split_words(path.stem))


def _layer_names(names: Collection[str]) -> list[tuple[str, str]]:
    """Return the pairs of folders that may be people and their alpha."""
    alphas = [name for name in names if has_word(name, _ALPHA) and not has_word(name, _NOT_ALPHA)]
    others = [name for name in names if name not in alphas]
    pictures = [name for name in others if has_word(name, _PICTURES)]
    cut_out = [name for name in others if has_word(name, _CUT_OUT)]
    return list(product([*pictures, *cut_out], alphas))


def _repeats(folder: Folder, stems: Collection[str]) -> bool:
    """Return whether most items in a folder are named after one of ``stems``."""
    paths = [*folder.videos, *folder.images, *map(Path, folder.folders)]
    return 2 * sum(_stem(path) in stems for path in paths) > len(paths)


def _pair_clips(people: Folder, alpha: Folder, are_videos: bool) -> list[Pair]:
    """Pair the clips or images of two folders by name.

    If ``are_videos`` is true, each subfolder holds the frames of one video. Otherwise, this is
    detected from the images.
    """

    def place(path: Path) -> Path:
        return path.relative_to(people.path if people.path in path.parents else alpha.path)

    pairs: list[Pair]
    folders = [folder for folder in people.walk() if folder.images and folder is not people]
    if folders and (are_videos or folders[0].frames):
        mattes: dict[Path, Sequence[Path]] = {place(x.path): x.images for x in alpha.walk()}
        pairs = [(clip.path, clip.images, mattes.get(place(clip.path), [])) for clip in folders]
        if any(files for _, _, files in pairs):  # a clip without alpha raises an error later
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
    """Strip all image and video suffixes from a name. Supervisely masks have two: 1.jpg.png."""
    name = normalize_name(path.name)
    while is_image(Path(name)) or is_video(Path(name)):
        name = Path(name).stem
    return name


def _plain_stem(path: Path, words: Collection[str] = _PICTURES | _CUT_OUT | _ALPHA) -> str:
    """Strip suffixes and layer keywords from a name: 1_mask.png becomes 1."""
    word = rf"(?i)(^|[_\-. ]+)({'|'.join(words)})(?=$|[_\-. ])"
    return re.sub(word, "", _stem(path)).strip("_-. ")

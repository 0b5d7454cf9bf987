"""The clips to matte in a folder, and their names."""

import warnings
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from ptq4vm.errors import SourceError, reason, remedy
from ptq4vm.video.images import natural_key
from ptq4vm.video.listing import NO_FOOTAGE, PREVIEWS, Folder, is_system_name

_NAMED = 10
"""Number of kinds that are named of what is left out."""


def list_clips(folder: Path, photographs: bool = True, results: Sequence[Path] = ()) -> list[Path]:
    """Return the clips in a folder, and warn about what is left out.

    Clips are videos at any depth, and folders of frames next to them. Without videos, clips are all
    folders of frames, and each other image. Frames are images of one size. Folders inside of a
    folder with videos or frames aren't searched: they often hold results. What ptq4vm wrote is
    left out, unless the folder holds nothing else.

    Args:
        folder: Folder of clips. A folder of frames is its own only clip.
        photographs: Take images that are no frames as clips; otherwise they are left out.
        results: Folders and files that are left out silently, such as results.

    Returns:
        Videos, folders and images in natural order.

    Raises:
        PTQ4VMError: The folder can't be read.
    """
    clips, left_out = find_clips(folder, photographs, results)
    if left_out:
        warnings.warn(f"{folder}: left out {left_out}", stacklevel=2)
    return clips


def find_clips(
    folder: Path, photographs: bool = True, results: Sequence[Path] = ()
) -> tuple[list[Path], str]:
    """Return the clips as :func:`list_clips` does, and a description of what is left out."""
    try:
        top = Folder(folder)
        if top.has_only_outputs:
            top = Folder(folder, named=folder)
    except OSError as error:
        raise SourceError(
            f"Can't read the folder {folder}: {reason(error)}. {remedy(error)}", folder
        ) from error
    _remove_(top, {path.resolve() for path in results})
    left_out = Counter[str]()
    if any(part.videos for part in top.walk()):
        clips = list(_find_videos(top, left_out))
    else:
        clips = list(_find_images(top, left_out, photographs))

    def natural_order(clip: Path) -> list[list[tuple[int, int, str]]]:
        return [natural_key(Path(part)) for part in clip.relative_to(folder).parts]

    descriptions = []
    for kind, count in left_out.items():
        is_folder = kind.endswith("/")
        descriptions.append(kind if is_folder else f"{count} {kind}")
    if len(descriptions) > _NAMED:
        others = len(descriptions) - _NAMED
        descriptions = [*descriptions[:_NAMED], f"{others} other kinds"]
    return sorted(clips, key=natural_order), ", ".join(descriptions)


def name_clips(clips: Sequence[Path]) -> list[str]:
    """Return a name for each clip, by which a folder can hold the results of all.

    This is the name without suffix. Clips of the same name get that of their folders in front, as
    in ``card1-DCIM-DJI_0001``, or keep their suffixes if they are in one folder.
    """
    alike: dict[str, list[Path]] = {}
    for clip in clips:
        alike.setdefault(_stem(clip), []).append(clip.absolute())
    names = []
    for clip in clips:
        folders = [other.parent.parts for other in alike[_stem(clip)]]
        own = clip.absolute().parent.parts
        shared = 0  # number of folders from the root on that all have in common
        for parts in zip(*folders, strict=False):
            if len(set(parts)) > 1:
                break
            shared += 1
        different = [part.strip(":\\/") for part in own[shared:]]
        name = clip.name if folders.count(own) > 1 else _stem(clip)
        names.append("-".join([*different, name]))
    return names


def _stem(clip: Path) -> str:
    return clip.name if clip.is_dir() else clip.stem


def _remove_(top: Folder, results: Collection[Path]) -> None:
    """Remove folders and files from a tree, by their resolved paths."""
    for folder in top.walk():
        place = folder.path.resolve()
        folder.videos = [video for video in folder.videos if place / video.name not in results]
        for name, below in list(folder.folders.items()):
            if below.path.resolve() in results:
                del folder.folders[name]


def _find_videos(folder: Folder, left_out: Counter[str]) -> Iterator[Path]:
    """Yield videos and the frames next to them, and count what is left out by kind."""
    left_out.update(_skipped_kinds(folder))
    left_out.update(map(_kind, folder.images))
    yield from folder.videos
    for name, below in folder.folders.items():
        if not folder.videos:
            yield from _find_videos(below, left_out)
        elif below.has_one_size:
            yield below.path
        else:
            left_out[f"{name}/"] += 1


def _find_images(folder: Folder, left_out: Counter[str], photographs: bool) -> Iterator[Path]:
    """Yield folders of frames and photographs, and count what is left out by kind."""
    left_out.update(_skipped_kinds(folder))
    if "com" in folder.folders:  # a clip with its true alpha
        yield folder.path / "com"
        left_out.update(f"{name}/" for name in folder.folders if name != "com")
        return
    # A single image above other folders is a cover.
    if folder.has_one_size and (len(folder.images) > 1 or not folder.folders):
        yield folder.path
        left_out.update(f"{name}/" for name in folder.folders)
        return
    if photographs:
        yield from folder.images
    else:
        left_out.update(map(_kind, folder.images))
    for below in folder.folders.values():
        yield from _find_images(below, left_out, photographs)


def _skipped_kinds(folder: Folder) -> Iterator[str]:
    """Yield the kind of each skipped file, except for those of systems and cameras."""
    for path, why in folder.skipped.items():
        if why != PREVIEWS and not is_system_name(path.name):
            yield _kind(path) if why == NO_FOOTAGE else f"{_kind(path)} ({why})"


def _kind(file: Path) -> str:
    return file.suffix.lower() or file.name

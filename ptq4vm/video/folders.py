"""Clips in folders as cameras, phones, disks and archives leave them."""

import os
import warnings
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from pathlib import Path

from ptq4vm.errors import PTQ4VMError, SourceError, reason, remedy
from ptq4vm.video.images import IMAGE_SUFFIXES, image_size, is_photograph, list_frames, natural_key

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
PROXIES = ("m4root/sub", "xdroot/sub", "contents/proxy", "contents/audio")
"""Folders in which cameras of Sony and Panasonic keep small copies and the sound of videos."""
_LAYERS = {"train", "com"}
"""Folders of data sets whose images are layers, not clips."""
_SAMPLE = 8
"""Number of images whose sizes are compared."""
_NAMED = 10
"""Number of kinds that are named of what is left out."""


def list_clips(folder: Path, photographs: bool = True, results: Sequence[Path] = ()) -> list[Path]:
    """Return the clips in a folder, and warn about what is left out.

    Clips are videos at any depth, and folders of frames next to them. Without videos, clips are all
    folders of frames, and each other image. Frames are images of one size. Folders inside of a
    folder with videos or frames aren't searched: they often hold results.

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
        os.scandir(folder).close()
    except OSError as error:
        raise SourceError(
            f"Can't read the folder {folder}: {reason(error)}. {remedy(error)}", folder
        ) from error
    skipped = {path.resolve() for path in results}
    clips, left_out = _find_videos(folder, skipped)
    if not clips:
        clips, left_out = _find_images(folder, skipped, photographs)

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


def is_video(path: Path) -> bool:
    """Return whether a path has the suffix of a video."""
    return path.suffix.lower() in VIDEO_SUFFIXES


def is_image(path: Path) -> bool:
    """Return whether a path has the suffix of an image."""
    return path.suffix.lower() in IMAGE_SUFFIXES


def is_system_name(name: str) -> bool:
    """Return whether a file or folder is hidden, or belongs to the system that wrote the disk."""
    return name.startswith(".") or name.lower() in _SYSTEM_NAMES


def _find_videos(top: Path, skipped: Collection[Path]) -> tuple[list[Path], Counter[str]]:
    """Return videos and the frames next to them, and the number of things left out by kind."""
    clips: list[Path] = []
    left_out = Counter[str]()
    for place, folders, files in _walk(top, skipped):
        videos = [file for file in files if is_video(file)]
        clips += videos
        left_out.update(_kind(file) for file in files if not is_video(file))
        if videos:
            frames = [name for name in folders if _holds_frames(place / name)]
            clips += [place / name for name in frames]
            left_out.update(f"{name}/" for name in folders if name not in frames)
            folders.clear()
    return clips, left_out


def _find_images(
    top: Path, skipped: Collection[Path], photographs: bool
) -> tuple[list[Path], Counter[str]]:
    """Return folders of frames and photographs, and the number of things left out by kind."""
    clips: list[Path] = []
    left_out = Counter[str]()
    for place, folders, files in _walk(top, skipped):
        images = [file for file in files if is_image(file)]
        left_out.update(_kind(file) for file in files if not is_image(file))
        if place == top and "com" in folders:  # a clip with its true alpha
            clips.append(place / "com")
            left_out.update(f"{name}/" for name in folders if name != "com")
            break
        has_layers = not _LAYERS.isdisjoint(folders)
        # A single image above other folders is a cover.
        has_frames = _holds_frames(place) and (len(images) > 1 or not folders)
        if has_layers or has_frames:
            left_out.update(f"{name}/" for name in folders)
            folders.clear()
        if has_frames and not has_layers:
            clips.append(place)
        elif photographs:
            clips += images
        else:
            left_out.update(map(_kind, images))
    return clips, left_out


def walk_files(folder: Path) -> Iterator[Path]:
    """Yield the files at any depth of a folder, also through links, without hidden files."""
    if folder.is_dir():
        for _, _, files in _walk(folder, ()):
            yield from files


def media_files(place: Path) -> Iterator[Path]:
    """Yield a path, and the images and videos below it."""
    yield place
    yield from (file for file in walk_files(place) if is_image(file) or is_video(file))


def _kind(file: Path) -> str:
    return file.suffix.lower() or file.name


def _walk(top: Path, skipped: Collection[Path]) -> Iterator[tuple[Path, list[str], list[Path]]]:
    """Yield each folder, the names of its subfolders, and its files, without those of systems.

    Subfolders are walked next, but for those whose names the caller removes.
    """
    for place, folders, files in os.walk(top, onerror=_warn_of, followlinks=True):
        folder = Path(place)
        searched = [name for name in folders if _is_searched(folder / name)]
        folders[:] = [name for name in searched if (folder / name).resolve() not in skipped]
        resolved = folder.resolve()
        names = [name for name in files if resolved / name not in skipped]
        yield folder, folders, [folder / name for name in names if not is_system_name(name)]


def _warn_of(unreadable: OSError) -> None:
    warnings.warn(f"{unreadable.filename} can't be read and is left out", stacklevel=2)


def _is_searched(folder: Path) -> bool:
    is_copy = f"{folder.parent.name}/{folder.name}".lower() in PROXIES
    is_loop = folder.is_symlink() and folder.parent.resolve().is_relative_to(folder.resolve())
    return not (is_copy or is_loop or is_system_name(folder.name))


def _holds_frames(folder: Path) -> bool:
    """Return whether a folder holds images of one size, judged by some of them."""
    try:
        return _count_sizes(folder, folder.stat().st_mtime_ns) == 1
    except (OSError, PTQ4VMError):  # it can't be read
        return False


@cache
def _count_sizes(folder: Path, changed: int) -> int:
    """Count the sizes of some images of a folder.

    They are opened once in a process, unless the folder has ``changed`` at another time.
    """
    images = list_frames(folder)
    compared = images[:: len(images) // _SAMPLE + 1]
    if any(is_photograph(image) for image in compared):  # of which a few may be upright
        compared = images
    return len({image_size(image) for image in compared})

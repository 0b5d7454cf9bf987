"""Sources of calibration clips by name, and those that are found in a user's folder."""

import glob
import warnings
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path, PurePath
from typing import Any

from ptq4vm.data.alpha_folders import (
    AlphaFolder,
    find_alpha_folders,
    is_alpha_file,
    is_layer,
    is_part_name,
)
from ptq4vm.data.builtin import Builtin
from ptq4vm.data.composites import Composites, CutOuts, list_people
from ptq4vm.data.files import list_folders, matches
from ptq4vm.data.sources import HELD_OUT_FOLDER, ClipSource, DataSettings, Framing, SourceSettings
from ptq4vm.data.trees import EvaluationTree
from ptq4vm.data.videos import Videos, is_photograph, list_people_without_alpha
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.folders import find_clips, is_video

__all__ = ["Auto", "Builtin", "Composites", "CutOuts", "EvaluationTree", "SourceSettings", "Videos"]

HELD_OUT_VIDEO_FRAMES = 60
HELD_OUT_SHARE = 5
"""Every fifth video is held out of calibration."""
HELD_OUT_PEOPLE = 100
"""Maximum number of people with alpha that are held out."""
SCORED_VIDEOS = 8
"""Default number of held-out videos that are scored."""


@dataclass(frozen=True)
class DataFolders:
    """Folders of a data set by content, relative to its root; None where there is none."""

    videos: str | None = None
    """Video files, folders of frames and photographs without alpha."""
    foregrounds: str | None = None
    """People and their alpha, as in :mod:`ptq4vm.data.alpha_folders`."""
    backgrounds: str | None = None
    """``train/<clip>/<frame>`` without ``fgr`` and ``pha``."""
    evaluation: str | None = None
    """``<set>/<clip>/{com,pha}/<frame>``, possibly one folder deeper."""


def discover(root: Path, framing: Framing = "whole", **named: str | None) -> DataFolders:
    """Find videos, people with alpha, backgrounds and an evaluation tree in a folder.

    Looks for backgrounds and evaluation trees in the folder itself and one level below, and for
    videos and people with alpha at any depth. Only these are required.

    Args:
        root: The data folder, or one video. People or alpha alone stand for both, if their folders
            lie side by side.
        framing: As for :func:`list_people_without_alpha`.
        named: Folders by field of :class:`DataFolders`, relative to ``root``, if there are several
            of one kind; None searches for one.

    Raises:
        PTQ4VMError: ``root`` doesn't exist or has neither videos nor people with alpha, or several
            folders have the same layout.
    """
    if not root.exists():
        raise PTQ4VMError(f"{root} doesn't exist. Correct the path to your clips.")
    if not any(named.values()) and is_layer(root):
        return DataFolders(foregrounds="..")
    if is_alpha_file(root):
        raise PTQ4VMError(
            f"{root} is alpha, not a person. Give the folder {root.parent} or the one above it."
        )
    alpha_folders = [] if root.is_file() else find_alpha_folders(root)
    foregrounds = _common_folder(root, alpha_folders)
    folders: dict[str, list[str]] = {field.name: [] for field in fields(DataFolders)}
    folders["foregrounds"] = [] if foregrounds is None else [foregrounds]
    others: list[str] = []
    for folder in (root, *list_folders(root)):
        name = folder.relative_to(root).as_posix()
        if (folder != root or foregrounds == ".") and _has_people(folder, alpha_folders):
            continue
        kind = _layout(folder, is_root=folder == root)
        if kind is None and name != HELD_OUT_FOLDER:
            others.append(name)
        elif kind is not None:
            folders[kind].append(name)
    folders |= {kind: [name] for kind, name in named.items() if name is not None}
    if not folders["videos"]:
        folders["videos"] = _find_videos(root, others, alpha_folders, framing)
    for kind, names in folders.items():
        if len(names) > 1:
            setting = kind if kind == "evaluation" else f"source.{kind}"
            raise PTQ4VMError(
                f"{root} has several folders of {kind}: {', '.join(names)}. Choose one with "
                f"--data.{setting}, or give one of them as the data folder."
            )
    if not folders["videos"] and not folders["foregrounds"]:
        raise PTQ4VMError(
            f"Found no clips in {root}. Add videos, photographs, folders of frames or people with "
            "their alpha, in neighbouring folders such as fgr and pha, or correct the path."
        )
    return DataFolders(**{kind: names[0] for kind, names in folders.items() if names})


def _has_people(folder: Path, parts: Sequence[AlphaFolder]) -> bool:
    """Return whether a folder contains one of these parts, or is a layer of one."""
    return any(
        part.path.is_relative_to(folder) or folder.is_relative_to(part.path) for part in parts
    )


def _common_folder(root: Path, parts: Sequence[AlphaFolder]) -> str | None:
    """Return the one subfolder of all parts of a data set, or the root; None without parts."""
    tops = {part.path.relative_to(root).parts[:1] for part in parts}
    if not tops:
        return None
    top = "/".join(tops.pop())
    return "." if tops or is_part_name(top) else top


def _layout(folder: Path, *, is_root: bool) -> str | None:
    """Return the kind of a folder of images in layers."""
    if not list_folders(folder):  # as in a folder of frames, of which there may be thousands
        return None
    if (folder / "train").is_dir():
        return "backgrounds"
    if any(folder.glob("*/*/com")) or (not is_root and any(folder.glob("*/*/*/com"))):
        return "evaluation"
    return None


def _find_videos(
    root: Path, folders: list[str], parts: Sequence[AlphaFolder], framing: Framing
) -> list[str]:
    """Return which folder has the videos; empty without videos.

    Args:
        root: The data folder, or one video.
        folders: Subfolders in question, relative to the root.
        parts: People with alpha in the root, which are no videos.
        framing: As for :func:`list_people_without_alpha`.
    """

    def list_clips(folder: Path, **options: Any) -> list[Path]:
        return find_clips(folder, **options)[0]

    clips = (
        [root] if root.is_file() else list_people_without_alpha(root, parts, list_clips, framing)
    )
    below = [clip.relative_to(root).parts for clip in clips]
    places = sorted({parts[0] if len(parts) > 1 else "." for parts in below})
    if len(places) > 1:
        return ["."]
    unused = [folder for folder in folders if folder not in (".", *places)]
    if unused and places != ["."]:
        warnings.warn(f"{root}: ignoring folders without videos: {', '.join(unused)}", stacklevel=2)
    return places


def held_out_clips(names: Sequence[str]) -> list[str]:
    """Choose the clips to keep out of calibration: every fifth, at least one of two or more."""
    return list(names[HELD_OUT_SHARE - 1 :: HELD_OUT_SHARE] or names[1:][-1:])


@dataclass
class Auto(SourceSettings):
    """All layouts that are found in the root: videos, foregrounds, backgrounds, evaluation.

    Without an evaluation tree, the videos in a folder ``held_out`` are scored. Without that, every
    fifth video is kept out of calibration, and ``eval_clips`` of those are scored, by default 8;
    with fewer than two videos, every fifth photograph. With one clip alone, the built-in clips are
    scored. Without videos, people with alpha are scored: those in folders such as ``test``, or
    every fifth.

    Args:
        videos: Folder of the videos and photographs; by default all in the root.
        foregrounds: Folder of foregrounds with alpha.
        backgrounds: Folder of backgrounds.
        photographs: Add photographs shipped with scikit-image to the backgrounds, and the people of
            :class:`Builtin`. The photographs are always used if there are no backgrounds.
    """

    videos: str | None = None
    foregrounds: str | None = None
    backgrounds: str | None = None
    photographs: bool = False

    def open(self, settings: DataSettings) -> ClipSource:
        """Raise TypeError: Auto stands for several sources; see :meth:`resolve`."""
        raise TypeError(
            "Auto can't be opened, since it stands for other sources. Call resolve first."
        )

    def resolve(self, settings: DataSettings) -> DataSettings:
        """Return the settings with sources, evaluation and held-out videos as found in the root.

        Raises:
            PTQ4VMError: The root has no known layout, or several folders of one layout.
        """
        named = {**self.folders(), "evaluation": settings.evaluation}
        folders = discover(settings.root, settings.framing, **named)
        photographs = self.photographs or folders.backgrounds is None
        sources: list[SourceSettings] = []
        if folders.foregrounds is not None:
            sources.append(Composites(folders.foregrounds, folders.backgrounds, photographs))
        if folders.videos is not None:
            sources.append(CutOuts(folders.videos, folders.backgrounds, photographs))
            sources.append(Videos(folders.videos))
        if self.photographs:
            sources.append(Builtin())
        settings = replace(settings, sources=sources, evaluation=folders.evaluation)
        if folders.evaluation is not None:
            return settings
        if has_held_out_folder(settings) and not settings.held_out:
            frames = settings.eval_frames or HELD_OUT_VIDEO_FRAMES
            return replace(settings, evaluation=HELD_OUT_FOLDER, eval_frames=frames)
        if folders.videos is None:
            return _score_people(settings)
        source = Videos(folders.videos, ("*",)).open(settings)
        clips = source.listed
        short_names = dict(zip(clips, _short_names(clips), strict=True))
        videos = [clip for clip in clips if not is_photograph(source.root / clip)]
        candidates = videos if len(videos) > 1 else clips[len(videos) :]  # photographs are last
        names = held_out_clips([short_names[clip] for clip in candidates])
        held_out = settings.held_out or [glob.escape(name) for name in names]
        if not held_out:
            warnings.warn(
                f"{settings.root / folders.videos} has only one clip. It is used for calibration, "
                "and the built-in clips are scored. With more videos, some are held out and scored",
                stacklevel=2,
            )
            return settings
        count = sum(matches(clip, held_out) for clip in clips)
        return replace(
            settings,
            score_held_out=True,
            held_out=held_out,
            eval_clips=_limit_scored(settings.eval_clips, count),
            eval_frames=settings.eval_frames or HELD_OUT_VIDEO_FRAMES,
        )


def has_held_out_folder(settings: DataSettings) -> bool:
    """Return whether the root has a folder of videos that only judge a model."""
    files = (settings.root / HELD_OUT_FOLDER).rglob("*")
    return settings.framing == "whole" and any(map(is_video, files))


def default_source(root: Path | None, evaluation: str | None) -> SourceSettings:
    """Return `Auto` for a root, and `Builtin` without one or if it only holds ``evaluation``."""
    if root is None:
        return Builtin()
    if evaluation is not None:
        try:
            discover(Path(root), evaluation=evaluation)
        except PTQ4VMError:
            return Builtin()
    return Auto()


def _score_people(settings: DataSettings) -> DataSettings:
    """Return the settings for a data set of people with alpha, some of whom are scored."""
    root = settings.path("foregrounds", settings.folder("foregrounds"))
    scored = list(list_people(root, scored=True))
    calibrated = list(list_people(root, scored=False))
    held_out = list(settings.held_out)
    if scored == calibrated and not held_out:  # the data set has no part for scores
        names = held_out_clips(scored)
        held_out = [glob.escape(name) for name in names[:: len(names) // HELD_OUT_PEOPLE + 1]]
        if not held_out:
            return settings
    return replace(
        settings,
        score_held_out=True,
        held_out=held_out,
        eval_clips=_limit_scored(settings.eval_clips, len(held_out) or len(scored)),
        eval_frames=settings.eval_frames or HELD_OUT_VIDEO_FRAMES,
    )


def _short_names(clips: Sequence[str]) -> list[str]:
    """Return the names of clips, without folder and suffix where no other has the same."""
    stems = [PurePath(clip).stem for clip in clips]
    counts = Counter(stems)
    return [stem if counts[stem] == 1 else clip for stem, clip in zip(stems, clips, strict=True)]


def _limit_scored(clips: int | None, held_out: int) -> int | None:
    """Return ``eval_clips`` for a number of held-out videos; ``clips`` is what the user set.

    All of many are None, as in the folders of runs that scored all by default.
    """
    if held_out <= SCORED_VIDEOS:
        return clips
    clips = clips or SCORED_VIDEOS
    return clips if clips < held_out else None


def list_sources(source: SourceSettings | list[SourceSettings]) -> list[SourceSettings]:
    """Return the sources as a list; raise a PTQ4VMError if one is none, or ``Auto`` isn't alone."""
    sources = list(source) if isinstance(source, list | tuple) else [source]
    if not sources or not all(isinstance(entry, SourceSettings) for entry in sources):
        raise PTQ4VMError(
            "Expected source to be Auto, or one or more of Builtin, Composites, Videos, CutOuts "
            f"and EvaluationTree (classes of ptq4vm.data), got {source!r}. Name one."
        )
    if len(sources) > 1 and any(isinstance(entry, Auto) for entry in sources):
        raise PTQ4VMError(
            "Auto can't be combined with other sources, since it uses all that it finds. Name only "
            "the others."
        )
    return sources

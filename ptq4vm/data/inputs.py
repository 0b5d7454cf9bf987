"""The calibration sources that users can name, and `Auto`, which finds them in a data folder."""

import glob
import warnings
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any

from ptq4vm.data.scan.alpha_folders import SCORED, has_word, is_alpha_file, is_layer
from ptq4vm.data.scan.files import matching, normalize_name
from ptq4vm.data.scan.inventory import WITH_ALPHA, WITHOUT_ALPHA, Entry, Inventory
from ptq4vm.data.sources.base import (
    EVALUATION_FOLDER,
    HELD_OUT_FOLDER,
    ClipSource,
    DataSettings,
    Framing,
    SourceSettings,
)
from ptq4vm.data.sources.builtin import Builtin
from ptq4vm.data.sources.composites import Composites, CutOuts
from ptq4vm.data.sources.image_folders import EvaluationTree
from ptq4vm.data.sources.roles import explain_unused, list_held_out, without_copies
from ptq4vm.data.sources.videos import Videos, list_videos
from ptq4vm.errors import PTQ4VMError

__all__ = ["Auto", "Builtin", "Composites", "CutOuts", "EvaluationTree", "SourceSettings", "Videos"]

HELD_OUT_VIDEO_FRAMES = 60
HELD_OUT_FRACTION = 5
"""Every fifth video is held out of calibration."""
HELD_OUT_PEOPLE = 100
"""Maximum number of people with alpha that are held out."""
SCORED_VIDEOS = 8
"""Default number of held-out videos that are scored."""
_MAX_SCORED = 16
"""Default limit on scored clips for large held-out folders. Videos in ``held_out`` don't count."""


@dataclass(frozen=True)
class DataFolders:
    """The folder for each kind of content, relative to the data root; None if it is absent."""

    videos: str | None = None
    foregrounds: str | None = None
    backgrounds: str | None = None
    evaluation: str | None = None


def discover(root: Path, framing: Framing = "whole", **named: str | None) -> DataFolders:
    """Return the folders that `Auto` chooses in a root. ``named`` folders take precedence."""
    evaluation = named.pop("evaluation", None)
    settings = DataSettings(root, evaluation=evaluation, framing=framing, _inventory=Inventory())
    auto = Auto(named.get("videos"), named.get("foregrounds"), named.get("backgrounds"))
    return _choose_folders(auto, settings)


def _choose_folders(named: Auto, settings: DataSettings) -> DataFolders:
    """Find the folder for each kind of content in the root, unless it is set explicitly."""
    root = settings.root
    if not root.exists():
        raise PTQ4VMError(f"{root} doesn't exist. Correct the path to your clips.")
    if not any([*named.folders().values(), settings.evaluation]) and is_layer(root):
        return DataFolders(foregrounds="..")
    if is_alpha_file(root):
        raise PTQ4VMError(
            f"{root} is alpha, not a person. Give the folder {root.parent} or the one above it."
        )
    folders = DataFolders(
        named.videos or _find_videos(replace(settings, sources=[named])),
        named.foregrounds or _find_foregrounds(settings),
        named.backgrounds or _find_backgrounds(settings, named.videos),
        settings.evaluation or _find_evaluation(settings),
    )
    if folders.videos is None and folders.foregrounds is None:
        problem = (
            f"Found no clips to calibrate on in {root}. Add videos, photographs, folders of frames "
            "or people with their alpha, in folders such as fgr and pha, or correct the path."
        )
        raise explain_unused(problem, settings.entries("."))
    return folders


def _find_videos(settings: DataSettings) -> str | None:
    clips = list_videos(settings, ".")
    if not without_copies(clips, [clip for clip in clips if clip.held_out]):
        return None
    named = matching([clip.name for clip in clips], settings.held_out)
    places = set()
    for clip in clips:
        top, *below = PurePath(clip.name).parts or (".",)
        if top != HELD_OUT_FOLDER or clip.name in named:
            places.add(top if below else ".")
    return places.pop() if len(places) == 1 else "."


def _find_foregrounds(settings: DataSettings) -> str | None:
    people = settings.entries(".", *WITH_ALPHA)
    held_out = list_held_out(replace(settings, sources=[]))
    if not without_copies(people, held_out + [clip for clip in people if clip.held_out]):
        return None
    top, *others = {"".join(clip.data_set.relative_to(settings.root).parts[:1]) for clip in people}
    return "." if others or not top or has_word(top, {"train", "training", *SCORED}) else top


def _find_backgrounds(settings: DataSettings, videos: str | None) -> str | None:
    people = {clip.files[0].parent for clip in list_videos(settings, videos)} if videos else ()
    backgrounds = settings.entries(".", "background")
    overruled = {clip.data_set for clip in backgrounds if clip.files[0].parent in people}
    data_sets = dict.fromkeys(clip.data_set for clip in backgrounds if not clip.held_out)
    names = [x.relative_to(settings.root).as_posix() for x in data_sets if x not in overruled]
    depth = min((name.count("/") for name in names), default=0)
    nearest = [name for name in names if name.count("/") == depth]
    return _only_one(nearest, settings.root, "source.backgrounds")


def _find_evaluation(settings: DataSettings) -> str | None:
    paths = [PurePath(clip.name).parts for clip in settings.entries(".", "composite")]
    # Match <set>/<clip>/com, in the root or up to two folders below it.
    tops = {"." if len(parts) == 3 else parts[0] for parts in paths if 3 <= len(parts) <= 5}
    if not tops and any(parts[0] == EVALUATION_FOLDER for parts in paths):
        return EVALUATION_FOLDER
    return _only_one(sorted(tops), settings.root, "evaluation")


def find_default_folders(settings: DataSettings) -> DataSettings:
    """Replace missing default folders of `Composites` by those that `Auto` finds in the root."""
    first, *others = settings.sources
    if others or type(first) is not Composites:
        return settings
    default = Composites()

    def is_missing(folder: str | None, name: str | None) -> bool:
        return folder == name and not (settings.root / str(name)).exists()

    if is_missing(first.foregrounds, default.foregrounds):
        first = replace(first, foregrounds=_find_foregrounds(settings) or first.foregrounds)
    if is_missing(first.backgrounds, default.backgrounds):
        first = replace(first, backgrounds=_find_backgrounds(settings, None) or first.backgrounds)
    if is_missing(settings.evaluation, EVALUATION_FOLDER):
        settings = replace(settings, evaluation=_find_evaluation(settings) or EVALUATION_FOLDER)
    return replace(settings, sources=[first])


def _only_one(folders: Sequence[str], root: Path, setting: str) -> str | None:
    if len(folders) > 1:
        raise PTQ4VMError(
            f"{root} has several folders of one kind: {', '.join(folders)}. Choose one with "
            f"--data.{setting}, or give one of them as the data folder."
        )
    return folders[0] if folders else None


def held_out_clips(names: Sequence[str]) -> list[str]:
    """Choose the clips to hold out: every fifth, or the last if there are only two to four."""
    return list(names[HELD_OUT_FRACTION - 1 :: HELD_OUT_FRACTION] or names[1:][-1:])


@dataclass
class Auto(SourceSettings):
    """Use everything found in the root: videos, foregrounds, backgrounds and evaluation sets.

    Without an evaluation set, the clips in folders such as ``held_out`` are scored. Without such
    folders, every fifth video is held out, or every fifth photograph if there are fewer than two
    videos. If both are scarce, every fifth person with alpha is held out. If there is only one
    clip, the built-in clips are scored.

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
        folders = _choose_folders(self, settings)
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
        return settings if folders.evaluation is not None else _choose_scored(settings, folders)


def _choose_scored(settings: DataSettings, folders: DataFolders) -> DataSettings:
    """Choose the clips to score for data without an evaluation set; return the new settings."""
    scored = replace(settings, eval_frames=settings.eval_frames or HELD_OUT_VIDEO_FRAMES)
    if not settings.held_out and (clips := in_held_out_folders(settings)):
        others = len(clips) - len(settings.entries(HELD_OUT_FOLDER, "video"))
        limit = _MAX_SCORED if others > _MAX_SCORED else None
        return replace(scored, evaluation=HELD_OUT_FOLDER, eval_clips=settings.eval_clips or limit)
    if not settings.held_out and settings.entries(HELD_OUT_FOLDER, *WITH_ALPHA):
        return replace(scored, evaluation=HELD_OUT_FOLDER)
    is_split = (settings.root / "train").is_dir()  # then `evaluation` is scored like `test`
    if not settings.held_out and not is_split and settings.entries(EVALUATION_FOLDER, *WITH_ALPHA):
        return replace(settings, evaluation=EVALUATION_FOLDER)
    clips = [] if folders.videos is None else list_videos(settings, folders.videos)
    are_stray = len(clips) < HELD_OUT_FRACTION and sum(clip.kind == "video" for clip in clips) < 2
    if folders.foregrounds is None or not are_stray:
        held_out = settings.held_out or _hold_out(clips, _every_fifth_video(clips))
        count = len(matching([clip.name for clip in clips], held_out))
    else:
        clips = settings.entries(settings.folder("foregrounds"), *WITH_ALPHA)
        tests = sum(clip.held_out for clip in clips)
        names = [] if tests else held_out_clips([clip.name for clip in clips])
        names = names[:: len(names) // HELD_OUT_PEOPLE + 1]
        held_out = settings.held_out or _hold_out(clips, names)
        count = len(held_out) or tests
    if not held_out and not count:
        warnings.warn(
            f"{settings.root} has only one clip. It is used for calibration, and the built-in "
            "clips are scored. With more videos, some are held out and scored",
            stacklevel=2,
        )
        return settings
    eval_clips = _limit_scored(settings.eval_clips, count)
    return replace(scored, score_held_out=True, held_out=held_out, eval_clips=eval_clips)


def _every_fifth_video(clips: Sequence[Entry]) -> list[str]:
    """Return the names of the videos to hold out, shortened to the file stem if it is unique."""
    videos = [clip for clip in clips if clip.kind == "video"]
    candidates = videos if len(videos) > 1 else clips[len(videos) :]  # photographs are last
    stems = {clip.name: PurePath(clip.name).stem for clip in clips}
    counts = Counter(stems.values())
    names = held_out_clips([clip.name for clip in candidates])
    return [stems[name] if counts[stems[name]] == 1 else name for name in names]


def _hold_out(clips: Sequence[Entry], names: Sequence[str]) -> list[str]:
    """Return the ``held_out`` patterns for these names.

    Fewer clips are held out if only their duplicates would be left for calibration.
    """
    for count in (len(names), 1):
        patterns = [glob.escape(name) for name in names[:count]]
        named = matching([clip.name for clip in clips], patterns)
        if without_copies(clips, [clip for clip in clips if clip.name in named]):
            return patterns
    return []


def names_videos(settings: DataSettings) -> bool:
    """Return whether the patterns of ``held_out`` name videos or photographs of the sources."""
    clips = [clip for name in settings.folders("videos") for clip in list_videos(settings, name)]
    return bool(matching([clip.name for clip in clips], settings.held_out))


def in_held_out_folders(settings: DataSettings) -> list[Entry]:
    """Return the videos and photographs in held-out folders, named relative to the root."""
    clips: dict[Path, Entry] = {}
    for folder in (HELD_OUT_FOLDER, *settings.folders("videos")):
        for clip in list_videos(settings, folder):
            if clip.held_out or folder == HELD_OUT_FOLDER:
                name = normalize_name(PurePath(folder, clip.name).as_posix())
                clips.setdefault(clip.path, clip._replace(name=name))
    return list(clips.values())


def scored_part(place: Path) -> dict[str, Any]:
    """Return the datamodule arguments that score a folder or a video, without calibration.

    If the folder has a test set or held-out clips, these are scored, as in a fit on that folder.
    Otherwise, all of its clips are scored.
    """
    inventory = Inventory()
    videos = inventory.entries(place, *WITHOUT_ALPHA)
    people = inventory.entries(place, *WITH_ALPHA)
    if inventory.entries(place, "composite"):
        return {"evaluation": str(place)}
    held_out = [clip for clip in videos if clip.held_out]
    for folder in (HELD_OUT_FOLDER, EVALUATION_FOLDER):
        held_out += inventory.entries(place / folder, *WITH_ALPHA)
    if held_out and not all(clip.held_out for clip in videos + people):
        return {"root": place, "source": Auto()}
    if people or not (videos or place.is_file()):  # the latter gets an error that shows the layout
        return {"evaluation": str(place)}
    return {"root": place, "source": Videos("."), "held_out": ["*"], "score_held_out": True}


def default_source(root: str | Path | None, evaluation: str | None) -> SourceSettings:
    """Return the default source: `Auto` if the root has more than scored clips, else `Builtin`."""
    if root is None:
        return Builtin()
    if evaluation is not None:
        try:
            discover(Path(root), evaluation=evaluation)
        except PTQ4VMError:
            return Builtin()
    return Auto()


def _limit_scored(clips: int | None, held_out: int) -> int | None:
    """Return ``eval_clips`` for ``held_out`` videos, given the user's limit ``clips``.

    With more than ``SCORED_VIDEOS`` videos, a limit that covers them all becomes None.
    """
    if held_out <= SCORED_VIDEOS:
        return clips
    clips = clips or SCORED_VIDEOS
    return clips if clips < held_out else None


def list_sources(source: SourceSettings | list[SourceSettings]) -> list[SourceSettings]:
    """Return the sources as a list. Raise a PTQ4VMError for non-sources or ``Auto`` with others."""
    sources = list(source) if isinstance(source, list | tuple) else [source]
    for index, entry in enumerate(sources):
        if isinstance(entry, type) and issubclass(entry, SourceSettings):
            sources[index] = entry()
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

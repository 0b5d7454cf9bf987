"""People over backgrounds: foregrounds with alpha, and people cut out of videos."""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Generator, Tensor

from ptq4vm.data.scan.files import (
    choose,
    cover_crop_clip,
    named_below,
    ping_pong,
    read_frames,
    require_folder,
)
from ptq4vm.data.scan.inventory import WITH_ALPHA, Entry, list_backgrounds
from ptq4vm.data.sources.alpha_clips import open_clips
from ptq4vm.data.sources.base import ClipSource, DataSettings, LayeredSource, Layers
from ptq4vm.data.sources.builtin import PICTURES, background_pictures, bundled
from ptq4vm.data.sources.roles import for_calibration
from ptq4vm.data.sources.videos import Videos
from ptq4vm.errors import PTQ4VMError
from ptq4vm.types import MattingClip, Teacher

LAYOUT = "train/<clip>/<frame>.jpg|png"
FOREGROUND_LAYOUT = "train/{fgr,pha}/<clip>/<frame>.jpg|png"
WARMUP_FRAMES = 6
"""Warm-up frames of the float network before the first frame that is used."""


class BackgroundClips:
    """Background clips: stills, or frame sequences, looped back and forth if too short.

    Args:
        root: Folder of stills and frame folders, directly or in `train`. None uses no folder.
        names: Shell patterns of the clips to use.
        held_out: Shell patterns of clips to exclude.
        photographs: Files of additional stills.
        settings: Settings of the job, for its inventory.

    Raises:
        PTQ4VMError: The folder is missing, or holds no matching clips.
    """

    def __init__(
        self,
        root: Path | None,
        names: Sequence[str] = ("*",),
        held_out: Sequence[str] = (),
        photographs: Sequence[Path] = (),
        settings: DataSettings | None = None,
    ) -> None:
        found = [] if root is None else _list_backgrounds(root, settings or DataSettings(root))
        clips = {clip.name: clip.files for clip in found}
        if clips or root is None:  # a folder without images must fail even with photographs
            clips |= {photograph.name: [photograph] for photograph in photographs}
        place = "the photographs" if root is None else f"{root}, laid out as {LAYOUT}"
        self.listed = list(clips)
        self.names = choose(clips, names, held_out, "backgrounds", place)
        used = set(self.names)
        self.used_entries = [clip._replace(held_out=clip.name not in used) for clip in found]
        self.root = root or Path()
        self._clips = clips

    def read(self, index: int, start: int, stop: int, size: tuple[int, int]) -> Tensor:
        """Return frames [start, stop), resized and cropped to ``size`` (H, W): (T, 3, H, W)."""
        frames = cover_crop_clip(read_frames(self._frames(index, start, stop)), size)
        return frames.expand(stop - start, -1, -1, -1)

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """See :meth:`ClipSource.files`."""
        return named_below(self.root, self._frames(index, start, stop))

    def _frames(self, index: int, start: int, stop: int) -> list[Path]:
        """Return the paths of frames [start, stop), or of the still."""
        paths = self._clips[self.names[index]]
        if len(paths) == 1:
            return list(paths)
        return [paths[ping_pong(t, len(paths))] for t in range(start, stop)]


def _list_backgrounds(root: Path, settings: DataSettings) -> list[Entry]:
    layout = f"{LAYOUT}, in --data.source.backgrounds, or set that to null"
    require_folder(root, "backgrounds", layout)
    entries = list_backgrounds(settings.inventory.folder(root))
    backgrounds = [entry for entry in entries if entry.kind == "background"]
    return backgrounds and for_calibration(backgrounds, settings)


def pair_evenly(people: int, backgrounds: int, seed: int) -> list[tuple[int, int]]:
    """Pair every person with every background, in a seeded random order.

    Each round pairs every person with a background not yet used for that person, so any prefix of
    the list uses people and backgrounds evenly.

    Returns:
        (person, background) indices, ``people * backgrounds`` pairs.
    """
    generator = Generator().manual_seed(seed)
    clips = torch.randperm(people, generator=generator).tolist()
    stages = torch.randperm(backgrounds, generator=generator).tolist()
    pairs = []
    # Each round shifts the backgrounds by one more, so that no pair repeats.
    for shift in range(backgrounds):
        for i, clip in enumerate(clips):
            pairs.append((clip, stages[(i + shift) % backgrounds]))
    return pairs


class PeopleSource(LayeredSource):
    """Base class of sources whose clips are pairs of a person and a background.

    Any prefix of the clips uses people and backgrounds evenly. A one-frame background is a still. A
    background shorter than the person's clip is looped back and forth.
    """

    backgrounds: str | None
    photographs: bool
    people: ClipSource
    """Source of the people, once opened."""
    warmup: int = 0
    """Number of warm-up frames that :meth:`cut_out` needs."""
    _settle = 0
    _teacher: Teacher | None = None

    @abstractmethod
    def open_people(self, settings: DataSettings) -> ClipSource:
        """Return the source of the people."""

    def open_backgrounds(self, settings: DataSettings) -> BackgroundClips:
        """Return backgrounds from the folder, scikit-image or both. At least one must be set."""
        if self.backgrounds is None and not self.photographs:
            raise PTQ4VMError(
                "This source has no backgrounds. Set data.source.backgrounds to a folder, or "
                "data.source.photographs to true."
            )
        root = None if self.backgrounds is None else settings.root / self.backgrounds
        pictures = background_pictures("train", settings.framing) if self.photographs else ()
        stills = [bundled(name) for name in pictures]
        names, held_out = settings.names
        return BackgroundClips(root, names, held_out, stills, settings)

    def look(self, settings: DataSettings) -> None:  # noqa: D102
        self.people, self._settle = self.open_people(settings), settings.settle
        backgrounds = self.open_backgrounds(settings)
        self.listed = [*self.people.listed, *backgrounds.listed]
        self.used_entries = [*self.people.used_entries, *backgrounds.used_entries]
        self.pair(self.people.names, backgrounds, settings.seed)

    def pair(self, people: Sequence[str], stages: BackgroundClips, seed: int) -> None:
        """Create a clip for every combination of a person in ``people`` and a background."""
        self._stages = stages
        self._pairs = pair_evenly(len(people), len(stages.names), seed)
        self.names = [f"{people[clip]}+{stages.names[stage]}" for clip, stage in self._pairs]

    def contents(self) -> dict[object, str]:  # noqa: D102
        return self.people.contents()

    def origin(self, index: int) -> object:  # noqa: D102
        return self.people.origin(self._pairs[index][0])

    def cut_out(self, person: MattingClip, warmup: int) -> tuple[Tensor, Tensor]:
        """Return foreground and alpha of a person, without the first ``warmup`` frames."""
        return person.src[warmup:], person.pha[warmup:]  # type: ignore[index]  # they have alpha

    def num_frames(self, index: int) -> int:
        """Return the number of frames of the person's clip."""
        return self.people.num_frames(self._pairs[index][0])

    def claimed_frames(self, index: int) -> int | None:
        """Return the frame count of the person's clip according to its metadata."""
        return self.people.claimed_frames(self._pairs[index][0])

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Return the cuts of the person's clip."""
        return self.people.cuts(self._pairs[index][0], start, stop)

    def read_layers(self, index: int, start: int, stop: int) -> Layers:
        """Return foreground, alpha and a same-size background for frames [start, stop)."""
        fgr, pha = self.cut_out(*self.read_person(index, start, stop))
        return self.with_background(index, start, stop, fgr, pha)

    def read_person(self, index: int, start: int, stop: int) -> tuple[MattingClip, int]:
        """Return the arguments of :meth:`cut_out` for frames [start, stop)."""
        self.check_range(index, start, stop)
        clip, _ = self._pairs[index]
        warmup = min(start, self.warmup, self._settle or self.warmup)
        return self.people.read(clip, start - warmup, stop), warmup

    def with_background(
        self, index: int, start: int, stop: int, fgr: Tensor, pha: Tensor
    ) -> Layers:
        """Return the layers of frames [start, stop) for a result of :meth:`cut_out`."""
        _, stage = self._pairs[index]
        height, width = fgr.shape[-2:]
        bgr = self._stages.read(stage, start, stop, (height, width))
        return Layers(fgr, pha, bgr)

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the files of the person, warm-up frames included, and of the background."""
        clip, stage = self._pairs[index]
        person = self.people.files(clip, max(0, start - self.warmup), stop)
        return person + self._stages.files(stage, start, stop)

    def draw_order(self, generator: Generator) -> list[int]:
        """Return the pairs in order; they are already shuffled evenly by seed."""
        return list(range(len(self)))


class Foregrounds(ClipSource):
    """People with alpha in a folder, in any layout of :mod:`ptq4vm.data.scan.alpha_folders`.

    Clips in folders such as ``test`` and ``validation`` are scored. The other clips are used for
    calibration.

    Args:
        folder: Folder, relative to the data's root.
        as_taken: Read still images as one-frame clips, instead of animating the people.
    """

    def __init__(self, folder: str, as_taken: bool = False) -> None:
        self.folder, self.as_taken = folder, as_taken

    def look(self, settings: DataSettings) -> None:  # noqa: D102
        self.root = settings.path("foregrounds", self.folder)
        layout = f"{FOREGROUND_LAYOUT}, in --data.source.foregrounds"
        require_folder(self.root, "foregrounds", layout)
        people = settings.entries(self.folder, *WITH_ALPHA)
        self.listed = [clip.name for clip in people]
        if settings.scored:
            people = [clip for clip in people if clip.held_out] or people
        clips = {clip.name: clip for clip in people}
        place = f"{self.root}, laid out as {FOREGROUND_LAYOUT}"
        chosen = [clips[name] for name in choose(clips, *settings.names, "foregrounds", place)]
        self.used_entries = chosen if settings.scored else for_calibration(chosen, settings)
        self.names = [clip.name for clip in self.used_entries]
        self._places = open_clips(self.root, self.used_entries, settings, self.as_taken)
        self.claims_are_within = max(source.claims_are_within for source, _ in self._places)

    def contents(self) -> dict[object, str]:  # noqa: D102
        return {(self.root, name): "alpha clip" for name in self.names}

    def origin(self, index: int) -> object:  # noqa: D102
        return self.root, self.names[index]

    def num_frames(self, index: int) -> int:
        """Return the number of frames of a clip."""
        source, number = self._places[index]
        return source.num_frames(number)

    def claimed_frames(self, index: int) -> int | None:
        """Return the frame count of a clip according to its metadata."""
        source, number = self._places[index]
        return source.claimed_frames(number)

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Return the cuts of a clip."""
        source, number = self._places[index]
        return source.cuts(number, start, stop)

    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of a clip with their alpha."""
        source, number = self._places[index]
        return source.read(number, start, stop)

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the files of the people and their alpha."""
        source, number = self._places[index]
        return source.files(number, start, stop)


@dataclass
class Composites(PeopleSource):
    """Foregrounds with alpha, composed with every background.

    Args:
        foregrounds: Folder of people and their alpha, laid out like VideoMatte240K or a portrait
            dataset. Folders such as `test` and `validation` are left out. If this is the only
            source, a default folder that doesn't exist is searched for, as `Auto` does.
        backgrounds: Folder of stills and folders of frames, directly or in `train`. None uses the
            photographs only.
        photographs: Add photographs shipped with scikit-image to the backgrounds. To use only
            these, set ``backgrounds`` to null.
    """

    foregrounds: str = "videomatte240k_layout"
    backgrounds: str | None = "backgrounds"
    photographs: bool = False

    def open_people(self, settings: DataSettings) -> ClipSource:  # noqa: D102
        people = Foregrounds(self.foregrounds).open(settings)
        self.claims_are_within = people.claims_are_within
        return people


class ScoredPeople(Composites):
    """People with true alpha, each over one of the photographs that calibration doesn't use."""

    def open_backgrounds(self, settings: DataSettings) -> BackgroundClips:  # noqa: D102
        return BackgroundClips(None, photographs=[bundled(name) for name in PICTURES["test"]])

    def pair(self, people: Sequence[str], stages: BackgroundClips, seed: int) -> None:  # noqa: D102
        super().pair(people, stages, seed=0)  # the pairs must not depend on the calibration seed
        self._pairs = sorted(self._pairs[: len(people)])
        self.names = [people[clip] for clip, _ in self._pairs]


@dataclass
class CutOuts(PeopleSource):
    """People cut out of videos by the float network, composed with every background.

    Alpha and foreground are the float network's outputs; call :meth:`use` before reading clips.

    Args:
        videos: Folder of video files or folders of frames.
        backgrounds: Folder of stills and folders of frames, directly or in `train`. None uses the
            photographs only.
        photographs: Add photographs shipped with scikit-image to the backgrounds.
    """

    videos: str = "user_clips"
    backgrounds: str | None = "backgrounds"
    photographs: bool = False

    claims_are_within = Videos.claims_are_within
    warmup = WARMUP_FRAMES

    def open_people(self, settings: DataSettings) -> ClipSource:  # noqa: D102
        return Videos(self.videos).open(settings)

    def use(self, teacher: Teacher) -> None:
        """Set the network that cuts people out."""
        self._teacher = teacher

    def cut_out(self, person: MattingClip, warmup: int) -> tuple[Tensor, Tensor]:
        """Predict a person's foreground and alpha. Raise a PTQ4VMError if no model is set."""
        if self._teacher is None:
            raise PTQ4VMError(
                "CutOuts needs a float model that cuts out the people. Call attach(teacher) first."
            )
        options = {"warmup": warmup} if self._teacher.takes_warmup else {}
        with torch.no_grad():
            output = self._teacher.forward(person.src[None], **options)
        count = len(person.src) - warmup
        return output.fgr[0, -count:].float().cpu(), output.pha[0, -count:].float().cpu()

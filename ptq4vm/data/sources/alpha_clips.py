"""People with true alpha: videos, folders of frames and portraits."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Generator, Tensor
from torch.nn import functional

from ptq4vm.data.scan.files import named_below, read_frames
from ptq4vm.data.scan.inventory import Entry
from ptq4vm.data.scan.motion import sample
from ptq4vm.data.scan.photographs import MOVED_FRAMES
from ptq4vm.data.sources.base import ClipSource, DataSettings
from ptq4vm.data.sources.builtin import Person, spread_colors
from ptq4vm.data.sources.image_folders import ImageClips, check_layers, check_same_size
from ptq4vm.data.sources.true_alpha import read_alpha
from ptq4vm.data.sources.videos import Videos
from ptq4vm.types import MattingClip
from ptq4vm.video.frames import Frame
from ptq4vm.video.listing import is_video

_PORTRAIT_SIZE = (288, 512)
"""Default height and width of the frames made from a portrait."""


class AlphaFrames(ImageClips):
    """Frame folders paired with alpha folders. A single image is a one-frame clip."""

    def __init__(self, root: Path, clips: Sequence[Entry], settings: DataSettings) -> None:
        self.names = [clip.name for clip in clips]
        self.root, self.size, self.framing = root, settings.drawn_size, settings.framing
        self.layers = [{"com": clip.files, "pha": clip.alpha} for clip in clips]
        for clip, layers in zip(clips, self.layers, strict=True):
            if clip.frames:
                check_layers(clip, layers)


class AlphaVideos(ClipSource):
    """Color videos paired with alpha videos."""

    def __init__(self, root: Path, clips: Sequence[Entry], settings: DataSettings) -> None:
        self.names = [clip.name for clip in clips]
        self.size, self.framing = settings.drawn_size, settings.framing
        self._people = Videos().use_entries(root, clips, settings)
        mattes = [clip._replace(path=clip.alpha[0]) for clip in clips]
        self._alpha = Videos().use_entries(root, mattes, settings)
        self._people.flatten, self._alpha.flatten = _colors, _alpha

    claims_are_within = Videos.claims_are_within

    def num_frames(self, index: int) -> int:
        """Return the number of frames that have alpha."""
        return min(self._people.num_frames(index), self._alpha.num_frames(index))

    def claimed_frames(self, index: int) -> int | None:
        """Return the frame count that the container of the color video reports."""
        return self._people.claimed_frames(index)

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Return the cuts of the color video."""
        return self._people.cuts(index, start, stop)

    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of a clip with their alpha."""
        clip = self._people.read(index, start, stop)
        alpha = self._alpha.read(index, start, stop).src
        paths = [path for _, path in self.files(index, start, stop)]
        check_same_size(self.names[index], clip.src, alpha, *paths)
        return clip._replace(src=self.fit(clip.src), pha=self.fit(alpha.mean(1, keepdim=True)))

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the color video and the alpha video."""
        return self._people.files(index, start, stop) + self._alpha.files(index, start, stop)


def _colors(frame: Frame, opacity: Frame | None) -> Frame:
    return frame


def _alpha(frame: Frame, opacity: Frame | None) -> Frame:
    """Return a frame of an alpha video: its grey levels, or the fourth channel of a cutout."""
    return frame if opacity is None else opacity[..., None].repeat(3, axis=2)


class Portraits(ClipSource):
    """Still images of people with alpha, animated like the built-in portraits."""

    def __init__(self, root: Path, clips: Sequence[Entry], settings: DataSettings) -> None:
        self.names = [clip.name for clip in clips]
        self.root, self.size = root, settings.drawn_size
        self._clips = [(clip.path, clip.alpha[0]) for clip in clips]
        self._length = max(2 * settings.seq_length, MOVED_FRAMES)

    def num_frames(self, index: int) -> int:
        """Return the number of frames, equal for all portraits."""
        return self._length

    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of the person alone, with alpha."""
        self.check_range(index, start, stop)
        size = self.size or _PORTRAIT_SIZE
        fgr, pha = self._cut_out(index, 2 * size[0])
        person = Person(fgr, pha, size, Generator().manual_seed(index))
        matrices = [person.matrix(frame) for frame in range(start, stop)]
        frames = [sample(person.fgr, matrix, size, "border") for matrix in matrices]
        alpha = [sample(person.pha, matrix, size, "zeros") for matrix in matrices]
        return MattingClip(
            torch.stack(frames), torch.stack(alpha), name=self.names[index], start=start
        )

    def _cut_out(self, index: int, height: int) -> tuple[Tensor, Tensor]:
        """Return a person's colors, (3, H, W), and alpha, (1, H, W), with H at most ``height``."""
        picture, alpha = self._clips[index]
        src, pha = read_frames([picture]), read_alpha([alpha], [alpha])
        check_same_size(self.names[index], src, pha, picture, alpha)
        shrink = min(1, height / src.shape[-2])
        if shrink < 1:
            layers = torch.cat([src, pha], 1)
            layers = functional.interpolate(
                layers, scale_factor=shrink, mode="bilinear", antialias=True
            )
            src, pha = layers.clamp(0, 1).split([3, 1], 1)
        rows, columns = _bounding_box(pha[0, 0])
        return spread_colors(src[0], pha[0])[:, rows, columns], pha[0, :, rows, columns]

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the picture and its alpha."""
        return named_below(self.root, self._clips[index])


def _bounding_box(pha: Tensor) -> tuple[slice, slice]:
    """Return the bounding box of alpha, (H, W), as slices; the full frame if alpha is empty."""
    extent = []
    for dim in (1, 0):
        places = (pha > 0.05).any(dim).nonzero()
        extent.append(
            slice(int(places.min()), int(places.max()) + 1) if len(places) else slice(None)
        )
    return extent[0], extent[1]


def open_clips(
    root: Path, clips: Sequence[Entry], settings: DataSettings, as_taken: bool
) -> list[tuple[ClipSource, int]]:
    """Open one source per kind of clip, and return (source, index in source) for each clip.

    With ``as_taken``, still images are one-frame clips instead of being animated.
    """
    members: dict[Any, list[Entry]] = {AlphaVideos: [], AlphaFrames: [], Portraits: []}
    places = []
    for clip in clips:
        kind: Any = AlphaFrames if clip.frames or as_taken else Portraits
        kind = AlphaVideos if is_video(clip.files[0]) else kind
        places.append((kind, len(members[kind])))
        members[kind].append(clip)
    sources = {kind: kind(root, own, settings) for kind, own in members.items() if own}
    return [(sources[kind], number) for kind, number in places]

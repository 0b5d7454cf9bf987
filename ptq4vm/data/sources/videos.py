"""The source for videos and frame folders without alpha, with cached cut detection."""

import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Self

import torch
from torch import Tensor
from torch.nn import functional

from ptq4vm.data.scan.files import (
    choose,
    cover_crop_clip,
    named_below,
    normalize_name,
    over_grey,
    read_opaque,
    require_folder,
    to_floats,
)
from ptq4vm.data.scan.inventory import Entry
from ptq4vm.data.scan.photographs import MOVED_FRAMES, animate_photograph
from ptq4vm.data.sources.base import ClipSource, DataSettings
from ptq4vm.data.sources.roles import explain_unused, for_calibration
from ptq4vm.data.storage import CheckedFiles, file_name, make_folder
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.types import MattingClip
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.quiet import ShardWarning
from ptq4vm.video.cuts import MEMORY, CutDetector, find_cuts
from ptq4vm.video.frames import Frame
from ptq4vm.video.images import natural_key, read_image
from ptq4vm.video.listing import is_image
from ptq4vm.video.reader import VideoReader

LAYOUT = "<clip>.mp4|mkv|mov|avi|webm and <clip>/<frame>.jpg|png"
_SHOTS_VERSION = 1
"""Part of every cache key of shots; increment when the cut detector changes."""
_WORKING_SIDE, _PHOTOGRAPH_SIDE = 512, 1920
"""Maximum side of a scored photograph in pixels: at the working size, and at native size."""
_SEARCHED = 40
"""Cost of seeking to one sequence and checking it for cuts, in sequentially scanned frames."""
_FIRST_FRAMES = 16
"""Number of leading frames that are faster to decode than seeking to the end for a frame count."""
Flatten = Callable[[Frame, Frame | None], Frame]
"""Function that makes an RGB frame of a video's frame and its alpha, which is None if opaque."""


class Shots(NamedTuple):
    """A clip's frame count and cuts. A cut is the first frame of a new shot."""

    frames: int
    cuts: tuple[int, ...]


def find_shots(frames: Iterable[Frame], fingerprint: str, cache: Path | None) -> Shots:
    """Count frames and detect cuts, or read the cached result.

    Args:
        frames: (H, W, 3) uint8 RGB; not consumed if the result is cached.
        fingerprint: Hash of the frames, the cache key.
        cache: Cache folder; None disables the cache.

    Raises:
        PTQ4VMError: The cache can't be written, or ``frames`` raises it.
    """
    files = CheckedFiles()
    path = None
    if cache is not None:
        key = short_hash({"clip": fingerprint, "version": _SHOTS_VERSION})
        # Use a subfolder: a file's key includes two parent folders, and the cache may be renamed.
        path = make_folder(cache / "shots" / key) / file_name(0)
        if files.is_whole(path, Shots._fields):
            stored = files.read(path)
            return Shots(int(stored["frames"]), tuple(stored["cuts"].tolist()))
    is_cut = CutDetector()
    cuts = []
    count = 0
    for count, frame in enumerate(frames, 1):
        if is_cut(frame):
            cuts.append(count - 1)
    if path is not None:
        numbers = {"frames": torch.tensor(count), "cuts": torch.tensor(cuts, dtype=torch.int64)}
        files.write(path, numbers)
    return Shots(count, tuple(cuts))


def cuts_of_images(paths: Sequence[Path], start: int, stop: int) -> list[int]:
    """Detect the cuts in (start, stop) of an image sequence. A few earlier images are read too."""
    first = max(0, start - MEMORY)
    cuts = find_cuts(map(read_image, paths[first:stop]))
    return [first + cut for cut in cuts if first + cut > start]


def working_size(height: int, width: int) -> tuple[int, int]:
    """Scale a size down to a longer side of at most 512 pixels, rounded to multiples of 16."""
    shrink = auto_downsample_ratio(height, width)
    return max(16, 16 * round(height * shrink / 16)), max(16, 16 * round(width * shrink / 16))


def list_videos(settings: DataSettings, folder: str) -> list[Entry]:
    """List a folder's videos in natural order, then its photographs. ``folder`` may be a file."""
    place = settings.path("videos", folder)
    if place.is_file():
        return [Entry("photograph" if is_image(place) else "video", place, name=".")]
    clips = settings.entries(folder, "video")
    clips.sort(key=lambda clip: [natural_key(Path(part)) for part in clip.name.split("/")])
    if settings.framing == "whole":
        clips += settings.entries(folder, "photograph")
    for name in settings.folders("backgrounds"):
        backgrounds = settings.root / name
        if place.is_relative_to(backgrounds):
            backgrounds /= "train"
        clips = [clip for clip in clips if not clip.path.is_relative_to(backgrounds)]
    return clips


@dataclass
class Videos(ClipSource):
    """Clips without alpha: video files, folders of frames and photographs, one clip each.

    Videos are decoded by :class:`~ptq4vm.video.reader.VideoReader`, as for matting. Frames are
    resampled to square pixels if the pixel aspect ratio is off by more than 1 %. Photographs get a
    slight camera motion.

    Args:
        videos: Folder of video files, folders of frames or photographs, or one such file.
        names: Patterns of the clips to use, held out or not; by default all that aren't held out.
    """

    videos: str = "user_clips"
    names: tuple[str, ...] | None = None

    def look(self, settings: DataSettings) -> None:  # noqa: D102
        self.root = settings.path("videos", self.videos)
        clips = {clip.name: clip for clip in list_videos(settings, self.videos)}
        if not clips:
            require_folder(self.root, "videos", LAYOUT)
            problem = f"Expected videos in {self.root}, laid out as {LAYOUT}, got none."
            raise explain_unused(problem, settings.entries(self.videos))
        if list(clips) == ["."]:  # the path itself is a single clip
            if not self.root.name:  # the path is the working directory
                return self.look(replace(settings, root=settings.root.resolve()))
            clips = {self.root.name: clips["."]}
            self.root = self.root.parent
        self.listed = list(clips)
        patterns, held_out = settings.names if self.names is None else (self.names or ("*",), ())
        names = choose(clips, patterns, held_out, "videos", f"{self.root}, laid out as {LAYOUT}")
        folder = self.root.resolve().name
        chosen = [clips[name]._replace(name=normalize_name(f"{folder}/{name}")) for name in names]
        if not settings.scored and self.names is None:
            chosen = for_calibration(chosen, settings)
        elif settings.scored and list(patterns) == ["*"]:  # prefer videos, for their real motion
            chosen = [clip for clip in chosen if clip.kind == "video" or clip.held_out] or chosen
        self.use_entries(self.root, chosen, settings)

    def use_entries(self, root: Path, clips: Sequence[Entry], settings: DataSettings) -> Self:
        """Use these clips, whose files are named relative to ``root``."""
        self.root, self.used_entries, self.cache = root, clips, settings.cache_dir
        self.names = [clip.name for clip in clips]  # type: ignore[assignment]  # no longer patterns
        self.own_sizes = False  # if True, resize each clip to its working size, not to ``size``
        self.kept_size: tuple[int, int] | None = None  # the only size that a model takes
        self.flatten: Flatten = over_grey
        self._moved_frames = max(2 * settings.seq_length, MOVED_FRAMES)
        self._readers: dict[int, VideoReader] = {}
        self._counts = settings.inventory.frame_counts  # other sources read the same videos
        self._first_counts: dict[int, int] = {}
        self._cuts: dict[tuple[int, int, int], tuple[int, ...]] = {}
        # Up to this length, scanning a whole clip for cuts beats scanning around each sequence.
        self._long = _SEARCHED * settings.num_sequences // len(clips)
        return self

    def contents(self) -> dict[object, str]:  # noqa: D102
        return {clip.path: clip.kind for clip in self.used_entries}

    def origin(self, index: int) -> object:  # noqa: D102
        return self.used_entries[index].path

    def _clip(self, index: int) -> list[Path] | VideoReader:
        """Return the frames of a folder or the reader of a video, opened when it is first used."""
        clip = self.used_entries[index]
        if clip.frames or clip.kind == "photograph":
            return list(clip.frames) or [clip.path] * self._moved_frames
        if index not in self._readers:
            self._readers[index] = VideoReader(clip.path)
            for note in self._readers[index].notes:
                warnings.warn(note, stacklevel=2)
        return self._readers[index]

    def num_frames(self, index: int) -> int:
        """Return the frame count. The video is decoded only if it has no timestamps."""
        clip = self._clip(index)
        if isinstance(clip, list):
            return len(clip)
        if clip.path not in self._counts:
            self._counts[clip.path] = clip.count()
        return self._counts[clip.path]

    def _count_up_to(self, index: int, most: int) -> int:
        clip = self._clip(index)
        if isinstance(clip, list) or clip.path in self._counts or most > _FIRST_FRAMES:
            return super()._count_up_to(index, most)
        if self._first_counts.get(index, 0) < most:
            # One frame more answers the next question too: whether the clip goes on.
            self._first_counts[index] = sum(1 for _ in clip.sample(0, most + 1))
        return min(self._first_counts[index], most)

    claims_are_within = 2

    def claimed_frames(self, index: int) -> int | None:
        """Return the true frame count if known, else the container's count, else None."""
        clip = self._clip(index)
        if isinstance(clip, list) or clip.path in self._counts:
            return self.num_frames(index)
        return clip.num_frames if (clip.num_frames or 0) > 0 else None

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Return the cuts in (start, stop). A long clip is read only around that range."""
        if self.used_entries[index].kind == "photograph":
            return ()
        if self.num_frames(index) <= self._long:
            first, end = 0, self.num_frames(index)
        else:
            first, end = max(0, start - MEMORY), stop
        place = (index, first, end)
        if place not in self._cuts:
            frames = self._frames(index, first, end)
            self._cuts[place] = find_shots(frames, self.fingerprint([place]), self.cache).cuts
        cuts = [first + cut for cut in self._cuts[place]]
        return [cut for cut in cuts if start < cut < stop]

    def _frames(self, index: int, start: int, stop: int) -> Iterator[Frame]:
        """Yield frames [start, stop) of a clip, (H, W, 3) uint8 RGB."""
        clip = self._clip(index)
        if isinstance(clip, list):
            return map(read_opaque, clip[start:stop])
        sampled = clip.sample_with_opacity(start, stop)
        return (self.flatten(frame, opacity) for _, frame, opacity in sampled)

    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of a clip."""
        src = torch.cat([self._resize(frame) for frame in self.stream(index, start, stop)])
        return MattingClip(src, name=self.used_entries[index].name, start=start)

    def stream(self, index: int, start: int, stop: int) -> Iterator[Tensor]:
        """Yield frames [start, stop) of a clip one at a time, (1, 3, H, W), before resizing."""
        self.check_range(index, start, stop)
        clip = self._clip(index)
        if isinstance(clip, VideoReader):
            return _decode(clip, self._frames(index, start, stop), start, stop)
        if self.used_entries[index].kind != "photograph":
            return (to_floats(frame).contiguous() for frame in self._frames(index, start, stop))
        longest = _WORKING_SIDE if self.own_sizes and not self.kept_size else _PHOTOGRAPH_SIDE
        return animate_photograph(clip[0], range(start, stop), self.size, index, longest)

    def _resize(self, src: Tensor) -> Tensor:
        size = src.shape[-2], src.shape[-1]
        if self.kept_size is not None:
            return cover_crop_clip(src, self.kept_size)
        return cover_crop_clip(src, working_size(*size)) if self.own_sizes else self.fit(src)

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the video file, or the files of these frames of a folder."""
        clip = self._clip(index)
        if isinstance(clip, list):
            return named_below(self.root, clip[start:stop])
        ((name, path),) = named_below(self.root, [clip.path])
        # Names are part of cache keys, and a cache may hold these frames with their hidden pixels.
        return [(f"{name} with alpha" if clip.transparent else name, path)]


def _decode(
    reader: VideoReader, frames: Iterable[Frame], start: int, stop: int
) -> Iterator[Tensor]:
    """Yield frames [start, stop) of a video as (1, 3, H, W) floats with square pixels."""
    decoded = 0
    for src in map(to_floats, frames):
        if abs(reader.pixel_aspect - 1) > 0.01:
            size = (src.shape[-2], max(1, round(src.shape[-1] * reader.pixel_aspect)))
            src = functional.interpolate(src, size, mode="bilinear", antialias=True).clamp(0, 1)
        decoded += 1
        yield src
    if decoded < stop - start:
        count = VideoReader(reader.path).count()
        raise PTQ4VMError(
            f"{reader.path} has changed during the run: it has {count} frames instead of at least "
            f"{stop}. Run the command again."
        )
    if reader.concealed:
        warnings.warn(reader.notes[0], ShardWarning, stacklevel=2)

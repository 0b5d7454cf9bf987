"""Source of clips without alpha, video files and folders of frames, and their shots."""

import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from ptq4vm.data.alpha_folders import AlphaFolder, find_alpha_folders
from ptq4vm.data.files import (
    choose,
    cover_crop_clip,
    named_below,
    one_form,
    read_frames,
    require_folder,
)
from ptq4vm.data.photographs import MOVED_FRAMES, film_photograph, find_photographs
from ptq4vm.data.sources import HELD_OUT_FOLDER, ClipSource, DataSettings, Framing
from ptq4vm.data.storage import CheckedFiles, file_name, make_folder
from ptq4vm.digests import short_hash
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.types import MattingClip
from ptq4vm.video.cuts import MEMORY, CutDetector, find_cuts
from ptq4vm.video.folders import is_image, list_clips
from ptq4vm.video.frames import Frame
from ptq4vm.video.images import list_frames, read_image
from ptq4vm.video.reader import VideoReader

LAYOUT = "<clip>.mp4|mkv|mov|avi|webm and <clip>/<frame>.jpg|png"
_SHOTS_VERSION = 1
"""Part of every cache key of shots; increment when the cut detector changes."""
_SEARCHED = 40
"""Frames of a clip that are searched for cuts while one sequence is searched and reached."""


class Shots(NamedTuple):
    """Number of frames of a clip, and first frames of all shots but the first."""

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
        # In a separate folder: a file's key includes two folders, and the cache may be renamed.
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
    """Detect the cuts in (start, stop) of a sequence of images; also reads a few images before."""
    first = max(0, start - MEMORY)
    cuts = find_cuts(image_frames(paths[first:stop]))
    return [first + cut for cut in cuts if first + cut > start]


def image_frames(paths: Iterable[Path]) -> Iterator[Frame]:
    """Read each file as (H, W, 3) uint8 RGB."""
    return map(read_image, paths)


def working_size(height: int, width: int) -> tuple[int, int]:
    """Return the size, in multiples of 16 pixels, with a longer side of at most 512 pixels."""
    shrink = auto_downsample_ratio(height, width)
    return max(16, 16 * round(height * shrink / 16)), max(16, 16 * round(width * shrink / 16))


def is_photograph(clip: Path) -> bool:
    """Return whether a clip is a single image."""
    return is_image(clip) and not clip.is_dir()


def list_people_without_alpha(
    folder: Path,
    parts: Sequence[AlphaFolder],
    list_clips: Callable[..., list[Path]],
    framing: Framing,
) -> list[Path]:
    """Return the videos and folders of frames in a folder, and then its photographs.

    Args:
        folder: Folder to search, without its subfolder ``held_out``.
        parts: People with alpha in the folder, whose files are left out.
        list_clips: :func:`~ptq4vm.video.folders.list_clips`, or a function like it.
        framing: ``center`` takes no photographs, and knows no ``held_out``.
    """
    skipped = [layer for part in parts for layer in part.layers()]
    photographs: list[Path] = []
    if framing == "whole":
        skipped += [folder / HELD_OUT_FOLDER, folder / "CREDITS.md"]
        photographs, without_clips = find_photographs(folder, skipped)
        skipped += [*photographs, *without_clips]
    clips = list_clips(folder, photographs=False, results=skipped)
    return [*(clip for clip in clips if clip not in skipped), *photographs]


@dataclass
class Videos(ClipSource):
    """Clips without alpha: video files, folders of frames and photographs, one clip each.

    Videos are decoded by :class:`~ptq4vm.video.reader.VideoReader`, as for matting. Pixels more
    than 1 % from square are resampled to square ones. Photographs move a little.

    Args:
        videos: Folder of video files, folders of frames or photographs, or one such file.
        names: Patterns of the clips to use, held out or not; by default all that aren't held out.
    """

    videos: str = "user_clips"
    names: tuple[str, ...] | None = None

    def look(self, settings: DataSettings) -> None:  # noqa: D102
        place = settings.path("videos", self.videos)
        place = place if place.name else place.resolve()  # the working directory
        clips = [place]
        if not place.is_file():
            parts = find_alpha_folders(require_folder(place, "videos", LAYOUT))
            clips = list_people_without_alpha(place, parts, list_clips, settings.framing)
        self.root = place.parent if clips == [place] else place
        by_name = {clip.relative_to(self.root).as_posix(): clip for clip in clips}
        self.listed = list(by_name)
        patterns, held_out = settings.names
        if self.names is not None:
            patterns = self.names or ("*",)
            held_out = ()
        chosen = choose(
            self.listed, patterns, held_out, "videos", f"{self.root}, laid out as {LAYOUT}"
        )
        if settings.scored:  # real motion says more about a model
            chosen = [name for name in chosen if not is_photograph(by_name[name])] or chosen
        names = [one_form(f"{self.root.resolve().name}/{name}") for name in chosen]
        self.take(names, [by_name[name] for name in chosen], settings)

    def take(self, names: list[str], paths: list[Path], settings: DataSettings) -> None:
        """Use these clips, by these names."""
        self.names = names  # type: ignore[assignment]  # of clips, in place of patterns
        self.own_sizes = False  # True for the working size of each clip in place of ``size``
        self.kept_size: tuple[int, int] | None = None  # clips of this size aren't resized
        self._paths = paths
        self._photographs = {index for index, path in enumerate(paths) if is_photograph(path)}
        self._moved_frames = max(2 * settings.seq_length, MOVED_FRAMES)
        self._clips: dict[int, list[Path] | VideoReader] = {}
        self._counts: dict[int, int] = {}
        self._cuts: dict[tuple[int, int, int], tuple[int, ...]] = {}
        # Shorter clips are searched for cuts once, others around each sequence: which is quicker.
        self._long = _SEARCHED * settings.num_sequences // len(paths)

    def contents(self) -> dict[object, str]:  # noqa: D102
        kinds = {True: "photograph", False: "video"}
        return {path: kinds[index in self._photographs] for index, path in enumerate(self._paths)}

    def _clip(self, index: int) -> list[Path] | VideoReader:
        """Return the frames of a folder or the reader of a video, opened when it is first used."""
        if index in self._photographs:
            return [self._paths[index]] * self._moved_frames
        if index not in self._clips:
            clip = _open_clip(self._paths[index])
            self._clips[index] = clip
            if isinstance(clip, VideoReader):
                for note in clip.notes:
                    warnings.warn(note, stacklevel=2)
        return self._clips[index]

    def num_frames(self, index: int) -> int:
        """Return the number of frames; they are decoded only if the video has no times."""
        clip = self._clip(index)
        if isinstance(clip, list):
            return len(clip)
        if index not in self._counts:
            self._counts[index] = clip.count()
        return self._counts[index]

    claims_are_within = 2

    def claimed_frames(self, index: int) -> int | None:
        """Return the container's number of frames (None without one), or the true one if known."""
        clip = self._clip(index)
        if isinstance(clip, list) or index in self._counts:
            return self.num_frames(index)
        return clip.num_frames if (clip.num_frames or 0) > 0 else None

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Return the cuts in (start, stop); of a long clip, little more than that is read."""
        if index in self._photographs:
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
            return image_frames(clip[start:stop])
        return clip.sample(start, stop)

    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of a clip."""
        self.check_range(index, start, stop)
        clip = self._clip(index)
        if index in self._photographs:
            src = film_photograph(self._paths[index], start, stop, self.size, seed=index)
        elif isinstance(clip, list):
            src = read_frames(clip[start:stop])
        else:
            frames = _decode(clip, start, stop)
            src = _square_pixels(np.stack(frames), clip)
        size = src.shape[-2], src.shape[-1]
        if size != self.kept_size:
            src = cover_crop_clip(src, working_size(*size)) if self.own_sizes else self.fit(src)
        names = self.names or ()
        return MattingClip(src, name=names[index], start=start)

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the video file, or the files of these frames of a folder."""
        clip = self._clip(index)
        return named_below(self.root, clip[start:stop] if isinstance(clip, list) else [clip.path])


def _open_clip(path: Path) -> list[Path] | VideoReader:
    return list_frames(path) if path.is_dir() else VideoReader(path)


def _decode(reader: VideoReader, start: int, stop: int) -> list[Frame]:
    """Return frames [start, stop) of a video."""
    frames = list(reader.sample(start, stop))
    if len(frames) < stop - start:
        count = VideoReader(reader.path).count()
        raise PTQ4VMError(
            f"{reader.path} has changed during the run: it has {count} frames instead of at least "
            f"{stop}. Run the command again."
        )
    if reader.concealed:
        warnings.warn(reader.notes[0], stacklevel=2)
    return frames


def _square_pixels(frames: NDArray[np.uint8], reader: VideoReader) -> Tensor:
    """Return frames of a video, (T, H, W, 3), as (T, 3, H, W) floats with square pixels."""
    src = torch.from_numpy(frames).permute(0, 3, 1, 2).float() / 255
    if abs(reader.pixel_aspect - 1) <= 0.01:
        return src
    size = (reader.height, max(1, round(reader.width * reader.pixel_aspect)))
    return functional.interpolate(src, size, mode="bilinear", antialias=True).clamp(0, 1)

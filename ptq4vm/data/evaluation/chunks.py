"""Evaluation clips in chunks, with their downsample ratio, protocol and float mattes."""

import copy
import math
import warnings
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import NamedTuple, Self

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only
from torch.utils.data import Dataset

from ptq4vm.data.calibration.people import require_people
from ptq4vm.data.masks import frames_for
from ptq4vm.data.scan.files import cover_crop_clip
from ptq4vm.data.sources.base import ClipSource, Progress
from ptq4vm.data.sources.videos import Videos, working_size
from ptq4vm.data.storage import CheckedFiles, file_name, make_folder
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.settings.scoring import LEAST_ALPHA, Protocol, choose_protocol, has_person
from ptq4vm.types import MattingClip, Teacher
from ptq4vm.utils import distributed
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.quiet import ShardWarning
from ptq4vm.video.cuts import CutDetector

_PROBES = 32
"""Number of frames to check for people if a video starts without any."""
_CLEAR_ALPHA = 10 * LEAST_ALPHA
"""Mean alpha above which a single frame counts as showing a person."""
_LEVELS = 65535
"""Alpha is stored in 16 bits; the step is about 1 % of the smallest errors that are scored."""
_KEPT_VALUES = 2**25
"""Limit on the color values that are kept in memory: 75 frames of 512×288."""


class Chunk(NamedTuple):
    """Frames [start, stop) of a clip of a source."""

    clip: int
    start: int
    stop: int


class EvaluationChunks(Dataset[MattingClip]):
    """Clips split into consecutive chunks, clip by clip, so that memory use is bounded.

    After :meth:`add_mattes`, each chunk includes the alpha of the float model.

    Args:
        source: Clip source.
        chunk: Maximum number of frames per chunk.
        clips: Maximum number of clips, spread evenly over the source; None uses all.
        frames: Maximum number of frames per clip; None uses all.
    """

    folder: Path
    """Cache folder of the float mattes, after :meth:`add_mattes`."""

    def __init__(
        self, source: ClipSource, chunk: int, clips: int | None = None, frames: int | None = None
    ) -> None:
        self.source = source
        self._mattes: dict[tuple[int, int], tuple[Path, CheckedFiles]] = {}
        self.chunks: list[Chunk] = []
        self.skipped: dict[int, int] = {}
        """Number of leading frames to skip, by clip index; see :meth:`find_people`."""
        count = min(clips or len(source), len(source))
        for number in range(count):
            clip = number * len(source) // count
            end = source._count_up_to(clip, frames) if frames else source.num_frames(clip)
            for start in range(0, end, chunk):
                self.chunks.append(Chunk(clip, start, min(start + chunk, end)))
        self._sizes: dict[int, tuple[int, int]] = {}
        self._file_names = {chunk[:2]: file_name(index) for index, chunk in enumerate(self.chunks)}
        self._is_cut = CutDetector()
        self._next = (-1, 0)
        self._cuts: set[tuple[int, int]] = set()
        self._kept: dict[Chunk, MattingClip] | None = None

    def __len__(self) -> int:
        return len(self.chunks)

    @property
    def num_frames(self) -> int:
        """Total number of frames of all chunks."""
        return sum(chunk.stop - chunk.start for chunk in self.chunks)

    def __getitem__(self, index: int) -> MattingClip:
        """Return one chunk, (T, C, H, W); warn once about each cut in it."""
        clip = self._read(self._in_source(self.chunks[index]))
        ratio = self.downsample_ratio(*clip.src.shape[-2:])
        clip = clip._replace(start=self.chunks[index].start, downsample_ratio=ratio)
        self._look_for_cuts(self.chunks[index], clip)
        if self.chunks[index][:2] not in self._mattes:
            return clip
        stored = self._stored(index)
        return clip._replace(float_pha=stored["pha"], mask=stored.get("mask"))

    def keep_frames(self) -> None:
        """Keep the first chunks that are read in memory: a fit scores them several times."""
        self._kept = {}

    def _read(self, chunk: Chunk) -> MattingClip:
        if self._kept is None:
            return self.source.read(*chunk)
        clip = self._kept.get(chunk) or self.source.read(*chunk)
        if sum(each.src.numel() for each in (*self._kept.values(), clip)) <= _KEPT_VALUES:
            self._kept[chunk] = clip
        return tree_map_only(Tensor, Tensor.clone, clip)  # type: ignore[no-any-return]  # for hooks

    def downsample_ratio(self, height: int, width: int) -> float:
        """Return the ratio for a clip of this size; see ``MattingClip.downsample_ratio``."""
        return self.source.downsample_ratio or auto_downsample_ratio(height, width)

    @property
    def sizes(self) -> list[tuple[int, int]]:
        """Height and width of each clip. This may read the first frame of each."""
        if self.source.size is not None and self.has_true_alpha:
            return [self.source.size for _ in self.clips()]
        for clip, _, _ in self.clips():
            if clip not in self._sizes:
                height, width = self.source.read(clip, 0, 1).src.shape[-2:]
                self._sizes[clip] = height, width
        return [self._sizes[chunk.clip] for chunk in self.clips()]

    @property
    def largest_size(self) -> tuple[int, int]:
        """Height and width of the clip with the most pixels, for which tables count operations."""
        return max(self.sizes, key=math.prod)

    @property
    def protocol(self) -> Protocol:
        """Protocol of the metrics. All clips share it, so that their scores can be averaged."""
        return choose_protocol(*max(self.sizes, key=max))

    @property
    def has_true_alpha(self) -> bool:
        """Whether the clips have ground-truth alpha. Ordinary videos don't."""
        return not isinstance(self.source, Videos)

    def fingerprint(self) -> str:
        """Hash the scored frames and their size, to check whether two scores are comparable."""
        key: dict[str, object] = {"size": self.source.size}
        key["content"] = self.source.fingerprint(self.clips())
        if isinstance(self.source, Videos):
            skipped = {clip: frames for clip, frames in self.skipped.items() if frames}
            key |= {"kept_size": self.source.kept_size, "skipped": skipped}
        return short_hash(key)

    def fingerprint_of(self, clip: Chunk) -> str:
        """Hash the name and the frames of an item of :meth:`clips`, wherever its files are."""
        content = self.source.fingerprint([self._in_source(clip)])
        name = self.source.names[clip.clip]
        return short_hash({"name": name, "content": content, "size": self.source.size})

    def select(self, chunks: Iterable[Chunk]) -> Self:
        """Return a view of some chunks that shares the mattes. Clips must start at frame 0."""
        view = copy.copy(self)
        view.chunks = list(chunks)
        return view

    def without_mattes(self) -> Self:
        """Return a view of all chunks that can get its own mattes."""
        view = copy.copy(self)
        view._mattes = {}
        return view

    def first_frames(self, count: int) -> Self:
        """Return a view of the first ``count`` frames of each clip."""
        kept = [chunk for chunk in self.chunks if chunk.start < count]
        return self.select(chunk._replace(stop=min(chunk.stop, count)) for chunk in kept)

    def spread(self, count: int) -> Self:
        """Return a view of up to ``count`` clips, spread evenly."""
        clips = self.clips()
        chosen = {clips[(2 * place + 1) * len(clips) // (2 * count)].clip for place in range(count)}
        return self.select(chunk for chunk in self.chunks if chunk.clip in chosen)

    def _in_source(self, chunk: Chunk) -> Chunk:
        skipped = self.skipped.get(chunk.clip, 0)
        return Chunk(chunk.clip, chunk.start + skipped, chunk.stop + skipped)

    def parts(self, clip: Chunk) -> Iterator[MattingClip]:
        """Yield an item of :meth:`clips` in parts. A native-size video is decoded only once."""
        source = self.source
        if isinstance(source, Videos) and not source.own_sizes and source.size is None:
            for number, src in enumerate(source.stream(*self._in_source(clip))):
                yield MattingClip(src, name=source.used_entries[clip.clip].name, start=number)
        else:
            yield from (self[i] for i, chunk in enumerate(self.chunks) if chunk.clip == clip.clip)

    @torch.no_grad()
    def find_people(self, teacher: Teacher) -> dict[int, int]:
        """Skip the beginning of videos in which people appear later. All ranks must call this."""
        if isinstance(self.source, Videos):
            distributed.run_on_all_ranks(lambda: self._skip_titles(teacher))
            for skipped in distributed.gather(self.skipped):
                self.skip(skipped)
        return self.skipped

    def _skip_titles(self, teacher: Teacher) -> None:
        """Find where people first appear in each video of this rank's shard."""
        needs_first = teacher.mask == "first"  # frame 0 must show people, even with a fade-in
        for clip, _, length in distributed.shard(self.clips()):
            has_later = self.source._count_up_to(clip, length + 1) > length
            is_open = (has_later or needs_first) and clip not in self.skipped
            for frame, start in self._probes(clip, length) if is_open else ():
                src = self.source.read(clip, frame, frame + 1).src
                src = cover_crop_clip(src, working_size(*src.shape[-2:]))
                if (teacher.finder or teacher).forward(src[None]).pha.mean() > _CLEAR_ALPHA:
                    self.skip({clip: frame if needs_first else start})
                    break

    def _probes(self, clip: int, length: int) -> Iterator[tuple[int, int]]:
        """Yield (frame to check for people, start of a ``length``-frame window containing it)."""
        yield 0, 0
        yield length // 2, 0
        count = self.source.num_frames(clip)
        for frame in range(length, count, count // _PROBES + 1):
            yield frame, min(frame, count - length)

    def skip(self, frames: dict[int, int]) -> None:
        """Skip ``frames[clip]`` leading frames of each clip. The clips may get shorter."""
        self.skipped = self.skipped | frames
        left = {clip: self.source.num_frames(clip) - n for clip, n in frames.items() if n}
        ends = [min(chunk.stop, left.get(chunk.clip, chunk.stop)) for chunk in self.chunks]
        shortened = [chunk._replace(stop=end) for chunk, end in zip(self.chunks, ends, strict=True)]
        self.chunks = [chunk for chunk in shortened if chunk.start < chunk.stop]

    def _stored(self, index: int) -> dict[str, Tensor]:
        """Return the cached float model alpha of a chunk, and its predicted mask if it has one."""
        clip, start, stop = self.chunks[index]
        path, files = self._mattes[clip, start]
        stored = files.read(path)
        return {name: codes[: stop - start].float() / _LEVELS for name, codes in stored.items()}

    @torch.no_grad()
    def add_mattes(
        self, teacher: Teacher, folder: Path, files: CheckedFiles, progress: Progress | None = None
    ) -> None:
        """Compute the missing mattes of this rank's shard. Fully cached clips are not read.

        Args:
            teacher: Float network.
            folder: Folder of the mattes.
            files: Files that this process has written or verified, which are not verified again.
            progress: Called after each clip.
        """
        self.folder = make_folder(folder)
        shard = distributed.shard(self.by_clip())
        for done, clip in enumerate(shard):
            paths = {index: folder / self._file_names[self.chunks[index][:2]] for index in clip}
            if not all(files.is_whole(path, ["pha"]) for path in paths.values()):
                self._matte_clip(teacher, paths, files)
            if progress is not None:
                progress(done + 1, len(shard), "matting evaluation clips with the float model")
        for chunk in self.chunks:
            self._mattes[chunk[:2]] = folder / self._file_names[chunk[:2]], files

    def _matte_clip(self, teacher: Teacher, paths: dict[int, Path], files: CheckedFiles) -> None:
        """Write the mattes of a clip's chunks to ``paths``, with a predicted mask if needed."""
        state = None
        finder_state = None
        for index, path in paths.items():
            chunk = self[index]
            mattes = {}
            if teacher.finder is not None and chunk.pha is None:
                found = teacher.finder.forward(chunk.src[None], finder_state)
                finder_state = tuple(steps[:, -1] for steps in found.state)
                mattes["mask"] = found.pha[0].cpu()
                chunk = chunk._replace(mask=mattes["mask"])
            frames = frames_for(teacher, chunk)[None]
            output = teacher.at_ratio(chunk.downsample_ratio).forward(frames, state)
            state = tuple(steps[:, -1] for steps in output.state)
            mattes["pha"] = output.pha[0].cpu()
            files.write(path, {name: _codes(pha) for name, pha in mattes.items()})

    def require_people(self) -> None:
        """Warn about clips in which the float model finds no person. All ranks must call this.

        Raises:
            PTQ4VMError: No clip shows a person.
        """
        empty = []
        for indices in distributed.shard(self.by_clip()):
            means = [self._stored(index)["pha"].mean((1, 2, 3)) for index in indices]
            if not has_person(torch.cat(means).tolist()):
                empty.append(self.source.names[self.chunks[indices[0]].clip])
        all_empty = list(chain.from_iterable(distributed.gather(empty)))
        require_people(all_empty, len(self.by_clip()))

    def _look_for_cuts(self, chunk: Chunk, clip: MattingClip) -> None:
        if (chunk.clip, chunk.start) != self._next:
            self._is_cut = CutDetector()
        self._next = (chunk.clip, chunk.stop)
        frames = (clip.src * 255).round().to(torch.uint8).permute(0, 2, 3, 1).numpy()
        for number, frame in enumerate(frames, chunk.start):
            if self._is_cut(frame) and (chunk.clip, number) not in self._cuts:
                self._cuts.add((chunk.clip, number))
                warnings.warn(
                    f"{clip.name} has a cut at frame {number}, but is scored as a single shot, for "
                    "float and quantized models alike. To score its shots separately, split the "
                    "clip there.",
                    ShardWarning,
                    stacklevel=2,
                )

    def clips(self) -> list[Chunk]:
        """Return one chunk per clip, covering all frames of its chunks."""
        ends = {chunk.clip: chunk.stop for chunk in self.chunks}
        return [Chunk(clip, 0, stop) for clip, stop in ends.items()]

    def by_clip(self) -> list[list[int]]:
        """Return the chunk indices of each clip."""
        indices: dict[int, list[int]] = {}
        for index, chunk in enumerate(self.chunks):
            indices.setdefault(chunk.clip, []).append(index)
        return list(indices.values())


def _codes(pha: Tensor) -> Tensor:
    return (pha * _LEVELS).round().to(torch.int32).to(torch.uint16)

"""Finds a sequence without a cut in a clip, and decodes the next clips in threads meanwhile."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from itertools import pairwise

import torch
from torch import Generator

from ptq4vm.data.sources.base import ClipSource
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.user_code import is_custom

_CLIPS_PER_THREAD = 8
"""Clips of one look ahead. After a sequence with a cut, the guesses for the others are wrong."""


class ClipSearch:
    """Draws the starts of sequences in the clips of a source.

    Most of the time goes into FFmpeg, which frees the GIL. So threads serve as workers, and the
    source keeps the frame counts that they find.

    Args:
        source: Clip source.
        length: Frames per sequence.
        threads: Number of clips that :meth:`look_ahead` decodes at once.
    """

    def __init__(self, source: ClipSource, length: int, threads: int) -> None:
        self._source, self._length = source, length
        self._threads = 1 if is_custom(type(source)) else threads  # it may not be thread-safe
        self._cuts = cache(source.cuts)
        self.batch = _CLIPS_PER_THREAD * self._threads
        """Number of clips that are worth one :meth:`look_ahead`."""

    def sample_start(self, clip: int, generator: Generator) -> tuple[int | None, int]:
        """Find a sequence by rejection sampling; only candidates are checked for cuts.

        Returns:
            The first frame and ``length``. If no shot is long enough: None and an upper bound on
            the shot length, namely the largest gap between the cuts found.
        """
        count, length = self._source.num_frames(clip), self._length
        cuts = {0, count}
        starts = list(range(count - length + 1))
        while starts:
            start = _choose(starts, generator)
            new_cuts = self._cuts(clip, start, start + length)
            if not new_cuts:
                return start, length
            cuts.update(new_cuts)
            for cut in new_cuts:
                starts = [start for start in starts if not start < cut < start + length]
        return None, max(after - before for before, after in pairwise(sorted(cuts)))

    def look_ahead(self, clips: Sequence[int], generator: Generator) -> None:
        """Read what :meth:`sample_start` will need for these clips if it meets no cut."""
        if self._threads == 1 or len(clips) == 1:
            return
        with suppress(PTQ4VMError):  # it recurs if the draw needs these frames
            self._run_in_threads(self._source.num_frames, clips)
            generator, starts = generator.clone_state(), {}
            for clip in clips:
                if candidates := range(self._source.num_frames(clip) - self._length + 1):
                    starts[clip] = _choose(candidates, generator)
            self._run_in_threads(
                lambda clip: self._cuts(clip, starts[clip], starts[clip] + self._length), starts
            )

    def _run_in_threads(self, work: Callable[[int], object], clips: Iterable[int]) -> None:
        by_origin = defaultdict(list)  # clips of one video share its reader
        for clip in clips:
            by_origin[self._source.origin(clip)].append(clip)
        with ThreadPoolExecutor(self._threads) as pool:
            list(pool.map(lambda group: list(map(work, group)), by_origin.values()))


def _choose(starts: Sequence[int], generator: Generator) -> int:
    return starts[int(torch.randint(len(starts), (), generator=generator))]

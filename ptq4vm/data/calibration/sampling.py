"""Seeded sampling of calibration sequences from clip sources.

Cut detection runs only around the sampled sequences. Calibration therefore starts as quickly on
hours of video, or on thousands of clips, as on a few short clips.
"""

from typing import NamedTuple

from torch import Generator

from ptq4vm.data.calibration.clip_search import ClipSearch
from ptq4vm.data.sources.base import ClipSource, Progress
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.seeds import derive_seed


class SequencePosition(NamedTuple):
    """Location of a calibration sequence: source, clip index and first frame."""

    source: ClipSource
    clip: int
    start: int


def draw_sequences(
    source: ClipSource,
    count: int,
    length: int,
    seed: int,
    progress: Progress | None = None,
    threads: int = 1,
) -> list[SequencePosition]:
    """Sample sequences without cuts, cycling through the clips with a random start in each.

    Args:
        source: Clip source.
        count: Number of sequences.
        length: Frames per sequence. Clips without a shot of this length are skipped.
        seed: Random seed.
        progress: Called after each sequence.
        threads: Number of clips that are searched at once. It doesn't affect the result.

    Raises:
        ClipsTooShort: No clip is long enough. Raised before decoding if the metadata shows that all
            clips are far too short.
    """
    require_long_enough(source, length)
    generator = Generator().manual_seed(seed)
    search = ClipSearch(source, length, threads)
    drawn: list[SequencePosition] = []
    while len(drawn) < count:
        shots: dict[int, int] = {}
        order = source.draw_order(generator)
        for place, clip in enumerate(order):
            if len(drawn) == count:
                break
            if place % search.batch == 0:
                ahead = min(search.batch, count - len(drawn))
                search.look_ahead(order[place : place + ahead], generator)
            start, shots[clip] = search.sample_start(clip, generator)
            if start is not None:
                drawn.append(SequencePosition(source, clip, start))
                if progress is not None:
                    progress(len(drawn), count, "drawing sequences")
        longest = max(shots, key=lambda clip: shots[clip])
        if shots[longest] < length:
            raise ClipsTooShort(source, longest, shots[longest], length)
    return drawn


def require_long_enough(source: ClipSource, length: int) -> None:
    """Check from metadata, without decoding, that at least one clip may be long enough.

    Raises:
        PTQ4VMError: There are no clips.
        ClipsTooShort: All lengths are known, and ``length`` exceeds the largest by more than the
            factor ``source.claims_are_within``.
    """
    if not len(source):
        raise PTQ4VMError(
            f"{type(source).__name__} has no clips. Correct its settings, or let its method look() "
            "set names."
        )
    claims: list[int] = []
    for clip in range(len(source)):
        claim = source.claimed_frames(clip)
        if claim is None or length <= source.claims_are_within * claim:
            return
        claims.append(claim)
    raise ClipsTooShort(source, claims.index(max(claims)), max(claims), length)


class ClipsTooShort(PTQ4VMError):
    """All shots are shorter than a sequence. ``longest`` is the length of the longest shot."""

    def __init__(self, source: ClipSource, clip: int, longest: int, length: int) -> None:
        super().__init__(
            f"No clip has seq_length = {length} frames without a cut. The longest shot has "
            f"{longest}, in clip {source.names[clip]}. Lower seq_length, or add longer clips."
        )
        self.longest = longest


def draw_from_all(
    sources: list[ClipSource],
    count: int,
    length: int,
    seed: int,
    progress: Progress | None = None,
    threads: int = 1,
) -> list[SequencePosition]:
    """Sample from several sources; see :func:`draw_sequences` for arguments and errors."""
    for source in sources:
        require_long_enough(source, length)
    turns = _interleave_sources(sources, count)
    drawn, finished = [], 0

    def report(done: int, total: int, what: str) -> None:  # one bar for all sources
        if progress is not None:
            progress(finished + done, count, what)

    for i, source in enumerate(sources):
        own_seed = derive_seed(seed, i)
        positions = draw_sequences(source, turns.count(i), length, own_seed, report, threads)
        drawn.append(iter(positions))
        finished += len(positions)
    return [next(drawn[i]) for i in turns]


def _interleave_sources(sources: list[ClipSource], count: int) -> list[int]:
    """Return the source index of each sequence.

    Every source gets one sequence first. After that, sources are weighted by the square root of
    their clip count. This keeps one person with true alpha from crowding out fifty without, and a
    large dataset from crowding out a user's few videos. With ``center`` framing, weights are equal.
    """
    weights = [len(s.contents()) ** 0.5 if s.framing == "whole" else 1.0 for s in sources]
    counts = [0] * len(sources)
    turns = []
    for _ in range(count):
        turn = min(range(len(sources)), key=lambda i: counts[i] / weights[i])
        counts[turn] += 1
        turns.append(turn)
    return turns


def fingerprint_sequences(
    source: ClipSource, positions: list[SequencePosition], length: int
) -> str:
    """Hash the frames of one source's sequences; sequences of other sources are ignored."""
    ours = (position for position in positions if position.source is source)
    return source.fingerprint(
        (position.clip, position.start, position.start + length) for position in ours
    )

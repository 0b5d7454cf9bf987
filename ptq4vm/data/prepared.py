"""Prepared sources, sequences and mattes, shared by a datamodule and its views."""

import math
import shutil
import weakref
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any
from uuid import uuid4

from ptq4vm.data import evaluation as scored
from ptq4vm.data.calibration import dataset
from ptq4vm.data.calibration.sampling import SequencePosition, draw_from_all, fingerprint_sequences
from ptq4vm.data.fit_clips import FitClips, within_limit
from ptq4vm.data.inputs import Auto, find_default_folders
from ptq4vm.data.scan.files import require_matches
from ptq4vm.data.sources.base import FOLDERS, ClipSource, DataSettings, Progress
from ptq4vm.data.sources.public import open_public_people, warn_if_incomplete
from ptq4vm.data.sources.roles import Roles, assign_roles
from ptq4vm.data.sources.videos import Videos
from ptq4vm.data.storage import FORMAT_VERSION, MATTES_FORMAT, CheckedFiles
from ptq4vm.data.workers import choose_threads, choose_workers
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.settling import MOST_FRAMES
from ptq4vm.graph.teacher import FloatForward
from ptq4vm.types import FlowEstimator, Teacher
from ptq4vm.utils import distributed
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.progress import print_notes
from ptq4vm.utils.user_code import digest_classes, is_custom, is_of_module
from ptq4vm.video.archives import refuse_archive
from ptq4vm.video.frames import require_size

_BODY_PIXELS = 144 * 256
"""Frame size that suffices to calibrate a network's body; the shipped fits use it at ratio 1."""
_LONG_WARMUP = 100
"""From this ``settle`` on, the user has chosen how long an unbounded state may grow."""


@dataclass
class PreparedData:
    """State that a datamodule shares with its views. Each item is computed once."""

    unresolved: DataSettings
    sources: list[ClipSource] = field(default_factory=list)
    positions: list[SequencePosition] = field(default_factory=list)
    """Locations of the calibration sequences in the sources."""
    calibration_set: dataset.CalibrationSet | None = None
    evaluation_set: scored.EvaluationChunks | None = None
    """Evaluation clips with the float network's mattes."""
    files: CheckedFiles = field(default_factory=CheckedFiles)
    skipped: dict[int, int] | None = None
    """Number of leading frames without people, per evaluation clip; None before the search."""
    warmup: int = 0
    """Number of frames that the float network's state needs, if it grows slowly."""
    zoom: float = 1.0
    """Factor by which calibration frames are larger than ``size``, for a body that downsamples."""
    _extra_frames: int = 0
    """Number of frames that are scored beyond ``eval_frames``."""
    _settling: dict[str, int | None] = field(default_factory=dict)
    _chunks: dict[int, scored.EvaluationChunks] = field(default_factory=dict)
    _unscaled: dict[int | None, scored.EvaluationChunks] = field(default_factory=dict)

    @cached_property
    def settings(self) -> DataSettings:
        """Settings with the sources found in the root."""
        given = self.unresolved
        # A custom source may read archives.
        if not any(is_custom(type(source)) for source in given.sources):
            for name in (".", *given.folders(*FOLDERS), given.evaluation or "."):
                refuse_archive(given.root / name)
        return find_default_folders(given.resolved())

    @cached_property
    def evaluation_source(self) -> ClipSource:
        """Source of the evaluation clips."""
        source = scored.open_evaluation(self.settings)
        warn_if_incomplete(clip.path for clip in source.used_entries)
        return source

    def unscaled(self, frames: int | None = None) -> scored.EvaluationChunks:
        """Return the held-out videos at native size, or the evaluation clips if there are none."""
        if frames not in self._unscaled:
            source = self.evaluation_source
            self._unscaled[frames] = scored.open_unscaled(self.settings, source, frames)
        return self._unscaled[frames]

    @cached_property
    def roles(self) -> Roles:
        """Role of each file in the root, or in the source folders if sources are set explicitly."""
        folders = (
            self.settings.folders(*FOLDERS) if any(s.used_entries for s in self.sources) else []
        )
        if isinstance(self.unresolved.sources[0], Auto) and folders != [".."]:
            folders = ["."]
        return assign_roles(self.settings, folders, self.sources)

    def suit(self, teacher: Teacher, *, calibrates: bool, scores_fit: bool) -> None:
        """Adapt frame size, warm-up and scored frames to the network. All ranks must call this.

        Args:
            teacher: Float network.
            calibrates: True if a calibration set is needed.
            scores_fit: True to score a slow state even beyond a stated ``eval_frames``.

        Raises:
            PTQ4VMError: The state never stops growing, or the frames would be too large.
        """
        forward = teacher.forward
        if not isinstance(forward, FloatForward):  # a function of the user
            return
        if teacher.key not in self._settling:
            self._settling[teacher.key] = distributed.broadcast_from_main(forward.settling_frames)
        warmup = self._settling[teacher.key]
        if warmup is None and calibrates and self.settings.settle < _LONG_WARMUP:
            raise PTQ4VMError(
                f"The state of {forward.network.name} still grows after {MOST_FRAMES} frames, so "
                "no activation range covers it. Bound the state, or set data.settle to the length "
                f"of your longest clip, at least {_LONG_WARMUP}."
            )
        warmup = self.settings.settle if warmup is None else warmup
        is_news = warmup > max(self.warmup, self.settings.settle)
        self.warmup = warmup
        if scores_fit or self.unresolved.eval_frames is None:
            self._extra_frames = self._scored_warmup
        if calibrates:
            self._zoom_for(forward.network.downsample_ratio)
        if calibrates and is_news:
            longest = max(clip.stop for clip in self._chunks_with(self._scored_warmup).clips())
            line = f"state       needs {warmup} warm-up frames; scored clips have up to {longest}"
            print_notes([line if longest >= warmup else f"{line}: hold out a longer one to check"])

    @property
    def _scored_warmup(self) -> int:
        """Number of frames that a slow state adds to ``eval_frames``; 0 if all are scored."""
        return self.warmup if self.settings.eval_frames else 0

    def _zoom_for(self, ratio: float) -> None:
        """Enlarge the frames until the body sees ``size``, or ``_BODY_PIXELS`` if that is less."""
        pixels = math.prod(self.settings.size or (_BODY_PIXELS,))
        zoom = max(1.0, min(1.0, math.sqrt(_BODY_PIXELS / pixels)) / ratio)
        if zoom == self.zoom or self.settings.size is None:
            return
        self.zoom = zoom
        settings = self._calibration_settings()
        require_size(*settings.drawn_size)  # type: ignore[misc]
        height, width = settings.size  # type: ignore[misc]
        print_notes([f"frames      calibrated at {width}×{height}, for downsample_ratio {ratio:g}"])
        if self.sources:  # Keep the sampled frames, but read them at the new size.
            positions, self.sources = self._numbered_positions(), []
            self.open_sources()
            self.positions = [
                SequencePosition(self.sources[number], *position) for number, *position in positions
            ]

    def _calibration_settings(self) -> DataSettings:
        if self.settings.size is None:
            return self.settings
        height, width = (round(side * self.zoom) for side in self.settings.size)
        return replace(self.settings, size=(height, width))

    def open_sources(self) -> None:
        """List the clips of the sources, if not done yet."""
        if self.sources:
            return
        settings = self._calibration_settings()
        sources = [source.open(settings) for source in settings.sources]
        listed = {name: None for source in sources for name in source.listed}
        require_matches(settings.held_out, list(listed))
        if settings.public_people:
            sources += open_public_people(settings)
        warn_if_incomplete(clip.path for source in sources for clip in source.used_entries)
        self.sources = sources

    def draw(self, progress: Progress | None) -> None:
        """Sample the calibration sequences from the opened sources, if not done yet."""
        if self.positions:
            return
        settings = self.settings
        count, length = settings.num_sequences, settings.seq_length
        threads = choose_threads(settings.num_workers)
        self.positions = draw_from_all(
            self.sources, count, length, settings.seed, progress, threads
        )

    def broadcast_positions(self) -> None:
        """Broadcast the sequence locations that rank 0 sampled. All ranks must call this."""
        drawn = distributed.gather(self._numbered_positions())[0]
        self.positions = [
            SequencePosition(self.sources[number], *position) for number, *position in drawn
        ]

    def _numbered_positions(self) -> list[tuple[int, int, int]]:
        numbers = {id(source): number for number, source in enumerate(self.sources)}
        return [(numbers[id(source)], clip, start) for source, clip, start in self.positions]

    def chunks(self) -> scored.EvaluationChunks:
        """Split the evaluation clips into chunks, within ``eval_clips`` and ``eval_frames``."""
        return self._chunks_with(self._extra_frames)

    def _chunks_with(self, extra_frames: int) -> scored.EvaluationChunks:
        if extra_frames not in self._chunks:
            settings = self.settings
            frames = settings.eval_frames and settings.eval_frames + extra_frames
            self._chunks[extra_frames] = scored.EvaluationChunks(
                self.evaluation_source, settings.eval_chunk, settings.eval_clips, frames
            )
        chunks = self._chunks[extra_frames].without_mattes()
        chunks.skip(self.skipped or {})
        return chunks

    @cached_property
    def evaluation_content(self) -> str:
        """Fingerprint of the evaluation frames within ``eval_frames``. This reads their files."""
        return self.evaluation_source.fingerprint(self._chunks_with(0).clips())

    @cached_property
    def calibration_content(self) -> list[str]:
        """Fingerprint of the calibration frames, for each source."""
        length = self.settings.seq_length
        return [fingerprint_sequences(source, self.positions, length) for source in self.sources]

    def calibration_key(self) -> dict[str, Any]:
        """Return the cache key of the calibration set. Frames count by content, not by path."""
        key = {**self.settings.calibration(), "content": self.calibration_content}
        return {**key, "format": FORMAT_VERSION}

    def build(
        self, teacher: Teacher, flow: FlowEstimator, folder: Path, progress: Progress | None
    ) -> None:
        """Build this rank's shard of the missing calibration sequences."""
        # Only a teacher on a GPU has a cache subfolder.
        workers = choose_workers(
            self.unresolved.num_workers, bool(teacher.cache_folder), "composing"
        )
        settle = max(self.settings.settle, self.warmup)
        settings = replace(self._calibration_settings(), num_workers=workers, settle=settle)
        if settings.num_sequences < distributed.world_size():
            raise PTQ4VMError(
                f"Expected a calibration sequence for each of {distributed.world_size()} "
                f"processes, got num_sequences = {settings.num_sequences}. Raise it, or lower "
                "devices."
            )
        key = self.calibration_key() | {"size": settings.size, "settle": settle}
        code = digest_classes(map(type, self.sources))
        is_reusable = all(map(is_of_module, code.values()))
        if code:  # the ranks share a folder
            key["code"] = distributed.gather(code if is_reusable else uuid4().hex)[0]
        self.calibration_set = dataset.build_sequences(
            self.positions,
            settings,
            key=key,
            teacher=teacher,
            flow=flow,
            folder=folder,
            progress=progress,
            files=self.files,
        )
        if distributed.is_main_process() and not is_reusable:
            # No later job can use this set, so it must not fill the cache.
            remove = partial(shutil.rmtree, self.calibration_set.folder, ignore_errors=True)
            weakref.finalize(self.calibration_set, remove)

    def add_references(self, teacher: Teacher, cache: Path, progress: Progress | None) -> None:
        """Build the float network's mattes of the evaluation clips."""
        if self.calibration_set is not None:  # score the state that was calibrated for
            self._extra_frames = self._scored_warmup
        chunks = self._with_mattes(self.chunks(), self.evaluation_content, teacher, cache, progress)
        if not chunks.has_true_alpha:
            chunks.require_people()
        self.evaluation_set = chunks

    def fit_clips(
        self,
        teacher: Teacher,
        cache: Path,
        progress: Progress | None,
        limit: int | float,
        with_held_out: bool,
    ) -> FitClips:
        """Return the clips that a fit scores, after building their missing float mattes."""
        chunks, content = self.chunks(), self.evaluation_content
        chunks.keep_frames()
        evaluation = self._with_mattes(chunks, content, teacher, cache, progress, limit)
        people = None
        if with_held_out:
            people = scored.open_other_people(self.settings, self.evaluation_source, self.warmup)
        if people is not None:
            people.find_people(teacher)
            people.keep_frames()
            content = people.source.fingerprint(people.clips())
            people = self._with_mattes(people, content, teacher, cache, progress, limit)
        return FitClips(chunks, evaluation, people)

    def _with_mattes(
        self,
        chunks: scored.EvaluationChunks,
        content: str,
        teacher: Teacher,
        cache: Path,
        progress: Progress | None,
        limit: int | float = 1.0,
    ) -> scored.EvaluationChunks:
        """Return the chunks within a limit, with float mattes; ``content`` is their fingerprint."""
        distributed.main_process_first(chunks.source.prepare)
        key: dict[str, Any] = {"teacher": teacher.key, "clips": content, "chunks": chunks.chunks}
        if self._extra_frames:  # `content` doesn't cover them
            key["clips"] = chunks.source.fingerprint(chunks.clips())
        key["composed"] = chunks.source.size
        key["ratio"] = chunks.source.downsample_ratio or "auto"
        if isinstance(chunks.source, Videos):
            key |= {"size": chunks.source.kept_size, "skipped": chunks.skipped}
        name = short_hash(key | {"format": MATTES_FORMAT} | self.settings.framing_key())
        folder = cache / "references" / teacher.cache_folder / name
        limited = within_limit(chunks, limit)
        distributed.run_on_all_ranks(
            lambda: limited.add_mattes(teacher, folder, self.files, progress)
        )
        return limited

"""LightningDataModule of calibration sequences for training and clip chunks for evaluation."""

import copy
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import lightning.pytorch as pl
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from ptq4vm.data import evaluation as scored
from ptq4vm.data.calibration import dataset
from ptq4vm.data.calibration.loader import ShuffledPasses, clip_loader
from ptq4vm.data.calibration.people import describe_sequences
from ptq4vm.data.fit_clips import FitClips
from ptq4vm.data.hyperparameters import open_sources, plain_arguments, stored_arguments
from ptq4vm.data.inputs import Auto, Builtin, SourceSettings, default_source, list_sources
from ptq4vm.data.prepared import PreparedData
from ptq4vm.data.privacy import shareable
from ptq4vm.data.sources.base import DataSettings, Framing, Progress, check_numbers
from ptq4vm.data.sources.roles import Roles, describe_roles
from ptq4vm.data.teacher_keys import with_cache_key
from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import create_flow
from ptq4vm.graph.teacher import make_teacher
from ptq4vm.models import float_network
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.batches import BATCH_ARGUMENTS, choose_global_batch, with_other_batch_size
from ptq4vm.settings.defaults import AUTO, PLAIN_DATA, AutoFloat, AutoInt, Values, choose_data
from ptq4vm.settings.qconfig import require_choices
from ptq4vm.types import CalibrationClip, FlowEstimator, MattingClip, Teacher
from ptq4vm.utils import distributed
from ptq4vm.utils.annotations import PathOption, QuotesAnnotations
from ptq4vm.utils.files import cache_folder
from ptq4vm.utils.values import to_builtin

_FORWARDED_ARGS = (
    "labels", "evaluation", "score_held_out", "augment", "eval_chunk", "eval_clips", "num_workers",
    "public_people",
)  # fmt: skip
"""Datamodule arguments that are passed unchanged to ``DataSettings``."""
_CHOSEN_ARGS = (
    "num_sequences", "seq_length", "enlarge", "settle", "seed", "eval_frames", "colored_light",
)  # fmt: skip
"""Those of its arguments that may be left out."""


class VideoMattingDataModule(QuotesAnnotations, pl.LightningDataModule):
    """Calibration sequences, cached on disk, and evaluation clips, read in chunks.

    The calibration set is sampled by seed and then fixed. The LightningModules call :meth:`attach`,
    which computes the float model outputs and the optical flow once and caches them. With several
    processes, each rank builds its shard of the sequences, and evaluates whole clips.

    Settings that are ``auto`` are chosen by each phase that runs on the datamodule, for its bits
    and its network; see :mod:`ptq4vm.settings.defaults`. Without a phase, they give 16 sequences of
    4 frames at 512×288, and all frames are scored.

    During a fit, the datamodule reads four optional attributes of the LightningModule:

    * ``keeps_sequences``: if true, batches hold sequence indices instead of clips.
    * ``resume_position``: the epoch to resume from, and the number of its finished batches.
    * ``seed``: the seed of the batch order.
    * ``fit_clips``: the evaluation clips with the teacher's mattes.

    Args:
        root: Folder of your clips, or ``builtin`` for none. The paths below are relative to it.
        source: Source of the calibration set, or several. Classes of `ptq4vm.data`:
            `Auto`, `Builtin`, `Composites`, `Videos`, `CutOuts`, `EvaluationTree`. By default
            `Auto` with a root, and `Builtin` without. BIQ and GAC then add the built-in people.
        held_out: Name patterns of foregrounds, backgrounds and videos to exclude from calibration.
            A fit scores the named videos against the float model.
        labels: Use true alpha and foreground in calibration where the source has them.
        evaluation: Folder to evaluate on. It holds `<set>/<clip>/{com,pha,fgr}/<frame>`, one
            subfolder with that layout, or people and their alpha. By default the built-in test
            clips.
        score_held_out: Evaluate on the held-out videos instead, against the float model. Without
            videos, evaluate on held-out people with alpha.
        num_sequences: Number of calibration sequences.
        seq_length: Frames per calibration sequence.
        height: Height in pixels of calibration sequences and built-in clips.
        width: Width in pixels of calibration sequences and built-in clips.
            With a ``downsample_ratio`` below 1, sequences are enlarged until the network's body
            sees this size, or 256×144 pixels if that is less.
        enlarge: Compose calibration sequences larger by this factor. Half are then cropped to
            height and width (keeping the scale of people), half downscaled (keeping the scene).
        settle: Number of warm-up frames for the recurrent state of the float model. Half of the
            calibration sequences warm up on their own frames, looped back and forth; the others
            start from a zero state. A value from 1 to 5 also limits the warm-up before a person is
            cut out. A state that is measured to grow slowly gets as many frames as it needs.
        augment: Flip, move, scale and recolor each calibration sequence at random.
        seed: Seed for sampling and augmenting the sequences. ``auto`` is that of
            ``seed_everything``. Without one, this seed also sets their order.
        batch_size: Sequences per training batch, in each process.
        steps_per_epoch: Training batches per epoch; one shuffled pass through the set if None.
        eval_chunk: Frames of an evaluation clip that are read at a time.
        eval_clips: Maximum number of evaluation clips, spread over the set. By default all, or 8 if
            `Auto` holds out videos.
        eval_frames: Maximum number of frames per evaluation clip; all if None. A fit adds
            the frames that a slowly growing state needs.
        num_workers: Worker processes that build and prefetch sequences (Linux only), limited by
            shared memory. By default the free cores for a GPU, else none. As many threads search
            videos for cuts, by default on any device.
        cache_dir: Cache folder; by default $PTQ4VM_CACHE, $XDG_CACHE_HOME/ptq4vm, ~/.cache/ptq4vm.
        public_people: Also calibrate on about 35 openly licensed people, downloaded once (35 MB).
        framing: ``whole`` keeps whole frames, with black bars if the aspect ratio differs.
            ``center`` crops frames, mirrors their edges in augmentation, skips photographs, uses
            other built-in backgrounds and weights all sources equally. By default ``whole``.
        colored_light: Fraction of the sequences that ``augment`` tints with a random color, so that
            activation ranges cover saturated scenes.
        val_clips: Number of clips for quick validation during a fit: held-out videos, plus one clip
            with true alpha if available. None gives all evaluation clips. The final result is
            always scored on all clips.
        global_batch_size: Sequences per step across all processes; replaces ``batch_size``. More
            processes then run the same steps faster. The size per process is rounded up.
        val_frames: Maximum number of frames per clip for validation during a fit. None
            gives ``eval_frames``, on which the final result is always scored.

    Raises:
        PTQ4VMError: A number is out of range. Paths are checked in :meth:`setup`.

    Example:
        >>> from ptq4vm import VideoMattingDataModule
        >>> data = VideoMattingDataModule(num_sequences=2, seq_length=3, height=64, width=96)
        >>> data.setup("fit")
        >>> sorted(data.fingerprint()["size"])
        [64, 96]
    """

    def __init__(
        self,
        root: PathOption | None = None,
        source: SourceSettings | list[SourceSettings] | None = None,
        held_out: Sequence[str | int] | None = None,
        labels: bool = True,
        evaluation: str | None = None,
        score_held_out: bool = False,
        num_sequences: AutoInt = AUTO,
        seq_length: AutoInt = AUTO,
        height: AutoInt = AUTO,
        width: AutoInt = AUTO,
        enlarge: AutoFloat = AUTO,
        settle: AutoInt = AUTO,
        augment: bool = True,
        seed: AutoInt = AUTO,
        batch_size: AutoInt = AUTO,
        steps_per_epoch: AutoInt | None = AUTO,
        eval_chunk: int = 25,
        eval_clips: int | None = None,
        eval_frames: AutoInt | None = AUTO,
        num_workers: int | None = None,
        cache_dir: PathOption | None = None,
        public_people: bool = False,
        framing: Framing | None = None,
        colored_light: AutoFloat = AUTO,
        val_clips: AutoInt | None = AUTO,
        global_batch_size: AutoInt | None = AUTO,
        val_frames: AutoInt | None = AUTO,
    ) -> None:
        if str(root) == "builtin" and not Path("builtin").exists():
            root, source = None, _without_auto(source)
        arguments = to_builtin(dict(locals()))
        stated = {name: x for name, x in arguments.items() if name in PLAIN_DATA and x != AUTO}
        check_numbers({**arguments, **PLAIN_DATA, **stated})
        if source is not None:
            stated["photographs"] = None  # only the default source follows the phase
        else:
            source = Builtin() if framing == "center" else default_source(root, evaluation)
        super().__init__()
        self._stated = stated
        self._arguments = DataSettings(
            root=Path(root or "."),
            sources=list_sources(open_sources(to_builtin(source))),
            held_out=[str(name) for name in arguments["held_out"] or ()],  # YAML may give numbers
            cache_dir=Path(cache_dir).expanduser() if cache_dir else cache_folder(),
            framing=framing or "whole",
            **{name: arguments[name] for name in _FORWARDED_ARGS},
        )
        require_choices(self._arguments, framing=Framing)
        self._prepared = PreparedData(self._arguments)
        self.save_hyperparameters(plain_arguments(arguments, self._arguments))
        self._use(choose_data({}, stated, None))
        self.progress: Progress | None = None
        """Default progress callback of long operations; an argument takes precedence."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in BATCH_ARGUMENTS:
            super().__setattr__(name, value)
            return
        if value != AUTO:  # scripts may assign these
            check_numbers({name: value})
        assigned = with_other_batch_size({name: value})
        stated = vars(self).get("_stated", {}) | assigned
        self._stated = {key: x for key, x in stated.items() if x != AUTO}
        vars(self).update({key: x for key, x in assigned.items() if x != AUTO})

    def choose(self, defaults: Values, network: MattingModel) -> Values:
        """Choose the settings that are left out, in place, and return them.

        A phase calls this when it meets the datamodule. Cached clips stay if nothing changes.

        Args:
            defaults: the phase's defaults; see :func:`ptq4vm.settings.defaults.choose_data`.
            network: its float network.
        """
        values = choose_data(defaults, self._stated, network)
        self._use(values)
        return {name: value for name, value in values.items() if name not in self._stated}

    def _use(self, values: Values) -> None:
        """Set all settings that can be left out."""
        sources = self.sources
        if values["photographs"] is not None and isinstance(sources[0], Auto):
            sources = [Auto(photographs=values["photographs"])]
        size = (values["height"], values["width"])
        of_clips = {name: values[name] for name in _CHOSEN_ARGS}
        settings = replace(self._arguments, sources=sources, size=size, **of_clips)
        if settings != self._arguments:
            self._arguments, self._prepared = settings, PreparedData(settings)
        stated = self._stated
        self.batch_size: int = values["batch_size"]
        self.global_batch_size = choose_global_batch(self.batch_size, values["global_batch_size"])
        self.steps_per_epoch: int | None = values["steps_per_epoch"]
        self._stated = stated  # these assignments weren't the user's
        self._val_clips: int | None = values["val_clips"]
        self._val_frames: int | None = values["val_frames"]
        self._values = values | {"global_batch_size": self.global_batch_size}
        chosen = {name: value for name, value in values.items() if name != "photographs"}
        if "source" in self.hparams:  # a subclass may have saved its own arguments instead
            self.save_hyperparameters(plain_arguments({**self.hparams, **chosen}, settings))

    # These properties are read-only: other clips need another datamodule.
    root = property(lambda self: self._arguments.root, doc="Folder of the data.")
    sources = property(lambda self: self._arguments.sources, doc="Sources, as given.")
    held_out = property(lambda self: self._arguments.held_out, doc="Patterns of excluded clips.")
    labels = property(lambda self: self._arguments.labels, doc="Whether true alpha is used.")
    num_sequences = property(lambda self: self._arguments.num_sequences, doc="Number of sequences.")
    seq_length = property(lambda self: self._arguments.seq_length, doc="Frames per sequence.")
    seed = property(lambda self: self._arguments.seed, doc="Seed of choice and order.")
    cache_dir = property(lambda self: self._arguments.cache_dir, doc="Cache folder.")
    num_workers = property(lambda self: self._arguments.num_workers or 0, doc="Worker processes.")
    size = property(lambda self: self._arguments.size, doc="Height and width in pixels.")

    @property
    def local_batch_size(self) -> int:
        """Sequences per training batch in this process."""
        return self._batch_size_per_rank(distributed.world_size())

    def _batch_size_per_rank(self, processes: int) -> int:
        # Round up. A step waits for the largest local batch, so smaller ones would save no time.
        total = self.global_batch_size
        return self.batch_size if total is None else math.ceil(total / processes)

    def describe_batch(self, processes: int) -> str:
        """Return a log line that shows how the batch is split across ``processes`` ranks."""
        shard, total = self._batch_size_per_rank(processes), self.global_batch_size
        line = f"batch       {shard * processes} per step, {shard} in each of {processes} processes"
        if total is None:
            return f"{line}; to divide the work instead, set data.global_batch_size"
        return line if shard * processes == total else f"{line}; rounded up from {total}"

    def batches(
        self, batch_size: int, steps_per_epoch: int | None, global_batch_size: int | None = None
    ) -> VideoMattingDataModule:
        """Return a datamodule with the same clips but different batch settings.

        The two datamodules share their sources, sampled sequences and cached files.

        Args:
            batch_size: Sequences per training batch, in each process.
            steps_per_epoch: Training batches per epoch; one pass through the set if None.
            global_batch_size: Sequences per step across all processes; replaces ``batch_size``.

        Raises:
            PTQ4VMError: A number is out of range.
        """
        batches: dict[str, Any] = {"batch_size": batch_size, "steps_per_epoch": steps_per_epoch}
        batches["global_batch_size"] = choose_global_batch(batch_size, global_batch_size)
        check_numbers(batches)
        return self._with_settings(**batches)

    def with_eval_frames(self, frames: int) -> Self:
        """Return a datamodule that evaluates other numbers of frames. Attach a teacher to it."""
        return self._with_settings(eval_frames=frames)

    def _with_settings(self, **settings: Any) -> Self:
        """Return a copy with new values for settings that can be left out."""
        view = copy.copy(self)  # without __init__, which subclasses may change
        view.trainer = None
        for name, value in vars(self).items():  # the copy must not share its hyperparameters
            if value is self.hparams:
                setattr(view, name, copy.copy(value))
        view._stated = {**self._stated, **settings}
        view._use({**self._values, **settings})
        return view

    @classmethod
    def load_from_checkpoint(cls, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Self:  # type: ignore[override]
        """Load the datamodule as Lightning does, but import nothing that the checkpoint names."""
        kwargs = {**stored_arguments(checkpoint_path), **kwargs, "_instantiator": None}
        return super().load_from_checkpoint(checkpoint_path, *args, **kwargs)

    @property
    def hparams_initial(self) -> Any:
        """The hyperparameters that Lightning gives to loggers, without paths and names of clips."""
        return shareable(super().hparams_initial)

    def settings(self) -> dict[str, Any]:
        """Return the JSON-serializable settings that affect the result, with `Auto` resolved.

        Cache folders, batches and worker counts are left out.

        Raises:
            PTQ4VMError: `Auto` finds no known layout, or several folders of one layout.
        """
        return self._prepared.settings.plain()

    def setup(self, stage: str | None = None, progress: Progress | None = None) -> None:
        """Check files for `stage` (all for None) and sample calibration sequences; idempotent.

        Long videos are read only around the sampled frames.

        Args:
            stage: ``fit``, ``validate``, ``test`` or ``predict``.
            progress: Called after each sequence; :attr:`progress` if not given.

        Raises:
            PTQ4VMError: Files are missing or don't match, or no clip is as long as `seq_length`.
        """
        _ = self._prepared.evaluation_source
        if stage not in (None, "fit"):
            return
        self._prepared.open_sources()
        # In a fit, only rank 0 samples. The other ranks receive its sequences in `attach`.
        if self.trainer is None or distributed.rank() == 0:
            self._prepared.draw(progress or self.progress)

    def _draw(self) -> None:
        """Sample the calibration sequences in this process, if not done yet."""
        self.setup("fit")
        self._prepared.draw(self.progress)

    def describe(self, needs_many: bool = False) -> list[str]:
        """Return log lines on how the files are used. ``needs_many`` adds advice on few clips."""
        self._draw()
        lines = describe_sequences(self._prepared.sources, self._prepared.positions, needs_many)
        return lines + describe_roles(self._prepared.roles)

    def roles(self) -> Roles:
        """Return the role of each file, with the reason if it is skipped."""
        self.setup("fit")
        return self._prepared.roles

    def attach(
        self, teacher: Teacher, flow: FlowEstimator | None = None, progress: Progress | None = None
    ) -> None:
        """Build the missing part of the calibration set and enable clips that need the teacher.

        Sequences are composed, passed through the teacher and the flow estimator, and written one
        at a time, so memory use is independent of their number. Files of an interrupted run are
        verified once and reused. With several processes, each rank builds its shard in a shared
        cache. An error on one rank stops all ranks.

        Args:
            teacher: Float network.
            flow: Flow estimator; None for evaluation only, without a calibration set.
            progress: Called after each sequence; :attr:`progress` if not given.

        Raises:
            PTQ4VMError: Files can't be read or written, or no calibration sequence shows a person.
        """
        progress = progress or self.progress
        teacher = with_cache_key(teacher, self.cache_dir)

        prepared = self._prepared
        prepared.suit(teacher, calibrates=flow is not None, scores_fit=self.trainer is not None)

        def prepare() -> None:
            self.setup("test" if flow is None else "fit", progress)
            for source in (*prepared.sources, prepared.evaluation_source):
                source.use(teacher.finder or teacher)
            for source in prepared.sources:
                source.prepare()  # fills the cache on the first rank, before others read it

        distributed.main_process_first(prepare)
        if prepared.skipped is None:
            prepared.skipped = prepared.chunks().find_people(teacher)
        if flow is not None:
            folder = self.cache_dir / "calibration"
            prepared.broadcast_positions()
            distributed.run_on_all_ranks(lambda: prepared.build(teacher, flow, folder, progress))
            distributed.run_on_main(self.calibration_set.require_people)

    def add_references(self, teacher: Teacher, *, progress: Progress | None = None) -> None:
        """Add float model mattes to the evaluation clips, for scoring outside of a phase.

        The mattes are computed once and cached. Call :meth:`attach` first.

        Raises:
            PTQ4VMError: Files can't be read or written, or the float network finds nobody in the
                videos that are scored.
        """
        teacher = with_cache_key(teacher, self.cache_dir)
        self._prepared.add_references(teacher, self.cache_dir, progress or self.progress)

    def _fit_clips(
        self, teacher: Teacher, stage: str, limit: int | float, scores_held_out: bool
    ) -> FitClips | None:
        """Return the clips that a phase scores; None if a subclass overrides `val_dataloader`."""
        if type(self).val_dataloader is not VideoMattingDataModule.val_dataloader:
            return None
        has_few = self._val_clips is not None and stage in ("fit", "validate")
        limit = 1.0 if has_few else limit  # Lightning applies it to the val_clips subset
        with_held_out = scores_held_out and (has_few or stage == "fit")
        teacher = with_cache_key(teacher, self.cache_dir)
        return self._prepared.fit_clips(
            teacher, self.cache_dir, self.progress, limit, with_held_out
        )

    def fingerprint(self) -> dict[str, Any]:
        """Return the resume fingerprint: the data settings and hashes that affect a fit."""
        self._draw()
        batches = {"batch_size": self.batch_size, "steps_per_epoch": self.steps_per_epoch}
        if self.global_batch_size is not None:
            batches["global_batch_size"] = self.global_batch_size
        return {**self._prepared.calibration_key(), **batches}

    @property
    def calibration_set(self) -> dataset.CalibrationSet:
        """Lazily read calibration sequences: a map-style dataset of unbatched CalibrationClip.

        Raises:
            PTQ4VMError: :meth:`attach` hasn't been called with a teacher and a flow estimator.
        """
        if self._prepared.calibration_set is None:
            raise PTQ4VMError("Expected a calibration set, got none. Call attach(teacher, flow).")
        return self._prepared.calibration_set

    def train_dataloader(self) -> DataLoader[CalibrationClip] | DataLoader[Tensor]:
        """Return a loader of CalibrationClip batches, (B, T, C, H, W), shuffled by seed and epoch.

        Several processes divide one order, and each yields the same number of batches. If the
        module being fitted sets ``keeps_sequences``, batches are sequence indices, (B,), from the
        rank's own shard. If no teacher is attached yet, the official RVM is used.
        """
        if self._prepared.calibration_set is None:
            self.attach(make_teacher(float_network("rvm_mobilenetv3")), create_flow("dis"))
        trainer = self.trainer if self.trainer is not None and self.trainer.training else None
        module = None if trainer is None else trainer.lightning_module
        epoch, batches = getattr(module, "resume_position", (0, 0))
        sequences = self.calibration_set
        count, batch_size = len(sequences), self.local_batch_size
        if self.steps_per_epoch is not None:
            samples = self.steps_per_epoch * batch_size
        elif self.global_batch_size is not None:  # as many steps as a single process takes
            samples = math.ceil(count * batch_size / self.global_batch_size)
        else:
            samples = math.ceil(count / distributed.world_size())  # size of the largest shard
        seed = getattr(module, "seed", self.seed)
        keeps_sequences = getattr(module, "keeps_sequences", False)
        if keeps_sequences:  # the module holds only the activations of this rank's shard
            sampler = ShuffledPasses(distributed.shard(range(count)), samples, seed)
        else:
            rank, ranks = distributed.rank(), distributed.world_size()
            sampler = ShuffledPasses(range(count), samples, seed, rank, ranks)
        sampler.skip_to(epoch, batches, batch_size)
        if keeps_sequences:
            return DataLoader(torch.arange(count), batch_size=batch_size, sampler=sampler)  # type: ignore[arg-type]
        device = None if trainer is None else trainer.strategy.root_device
        return clip_loader(sequences, sampler, batch_size, self._arguments.num_workers, device)

    def on_after_batch_transfer(self, batch: Any, dataloader_idx: int) -> Any:
        """Turn calibration sequences into floats, on the device."""
        return dataset.to_float32(batch) if isinstance(batch, CalibrationClip) else batch

    @property
    def evaluation_set(self) -> scored.EvaluationChunks:
        """Chunks of evaluation clips in order: a map-style dataset of unbatched MattingClip."""
        chunks = self._prepared.evaluation_set or self._prepared.chunks()
        chunks.source.prepare()
        return chunks

    @property
    def warmup(self) -> int:
        """Number of frames that the attached network's state needs; 0 unless it grows slowly."""
        return self._prepared.warmup

    @property
    def has_held_out_clips(self) -> bool:
        """Whether :meth:`unscaled_clips` are clips of the data, and not the built-in ones."""
        return not isinstance(self._prepared.unscaled().source, Builtin)

    def unscaled_clips(self, frames: int | None = None) -> scored.EvaluationChunks:
        """Return the held-out videos at native size, or the evaluation clips if there are none.

        Args:
            frames: Maximum number of frames per clip; by default ``eval_frames``.
        """
        chunks = self._prepared.unscaled(frames)
        chunks.source.prepare()
        return chunks

    def val_dataloader(self) -> DataLoader[MattingClip]:
        """Return a loader like :meth:`test_dataloader`, limited to ``val_clips`` in a phase."""
        clips = self._clips_of_phase()
        count, frames = self._val_limits()
        if clips is not None and (count or frames):
            return clips.few_clips(count, self.num_workers, frames)
        return VideoMattingDataModule.test_dataloader(self)

    def _val_limits(self) -> tuple[int | None, int | None]:
        """Return the number of clips of the running validation, and of frames per clip."""
        is_fit = self.trainer is not None and self.trainer.state.fn == "fit"
        return self._val_clips, self._val_frames if is_fit else None

    def test_dataloader(self) -> DataLoader[MattingClip]:
        """Return a loader of evaluation chunks in order, (1, T, C, H, W), clip by clip."""
        clips = self._clips_of_phase()
        chunks = self.evaluation_set if clips is None else clips.unlimited
        return scored.evaluation_loader(chunks, chunks.by_clip(), self.num_workers)

    predict_dataloader = test_dataloader

    def _clips_of_phase(self) -> FitClips | None:
        module = None if self.trainer is None else self.trainer.lightning_module
        return getattr(module, "fit_clips", None)


def _without_auto(source: Any) -> Any:
    """Drop `Auto`, in any notation: without a root, it would search the working directory."""
    opened = open_sources(to_builtin(source))
    if isinstance(opened, list):
        return [Builtin() if isinstance(entry, Auto) else entry for entry in opened]
    return None if isinstance(opened, Auto) else source

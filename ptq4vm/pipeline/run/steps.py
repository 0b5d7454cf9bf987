"""Steps of a run, resumable from its folder."""

import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from PIL import Image

from ptq4vm.calibration import make_teacher
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.coverage import calibration_paths, cost_on, describe_clips, describe_scenes
from ptq4vm.data.evaluation import HELD_OUT_CLIPS
from ptq4vm.data.sources.roles import fingerprint_calibration
from ptq4vm.fit.resume import find_resumable, remove_hpc_checkpoints
from ptq4vm.flow import create_flow
from ptq4vm.graph import bits_label, load_quantized
from ptq4vm.graph.teacher import scoring_copy
from ptq4vm.metrics import Scoring
from ptq4vm.models import weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.phases import MattingModule
from ptq4vm.phases.callbacks import PromptStop
from ptq4vm.phases.fitting.matting_module import FloatMattes, NoisyFrames
from ptq4vm.phases.fitting.seeds import isolated_seed
from ptq4vm.phases.loggers import continue_wandb_run, name_wandb_run, wandb_run_id
from ptq4vm.phases.recording.folder import claim_logs
from ptq4vm.phases.recording.record import FitRecord
from ptq4vm.phases.recording.score_cache import (
    NOISY,
    ClipCounter,
    cache_path,
    mean_scores,
    measure_once,
)
from ptq4vm.pipeline.run.progress import RunProgress
from ptq4vm.pipeline.run.result import QuantizeResult
from ptq4vm.pipeline.run.resume import read_facts, require_row
from ptq4vm.pipeline.run.row_fit import RowFit
from ptq4vm.pipeline.run.tracking import Tracking
from ptq4vm.pipeline.run.trainers import Trainers
from ptq4vm.quantizers import QConfig
from ptq4vm.recipes import CODE_FOLDERS
from ptq4vm.reporting import Cost, ResultRow, WorkBar, measured
from ptq4vm.reporting.camera_noise import PerFrameScores
from ptq4vm.reporting.coverage import SCORED, SCORED_HELD_OUT, coverage_values
from ptq4vm.reporting.results import Scores, read_scores, write_scores
from ptq4vm.reporting.row_files import read_usage, write_sorted_json
from ptq4vm.reporting.run_folder import (
    FRAMES,
    HELD_OUT_FRAMES,
    NOISE,
    SHEET,
    USAGE,
    now,
    read_record,
    record_facts,
    record_start,
    with_noise_ratios,
    write_roles,
)
from ptq4vm.reporting.stored_settings import as_json
from ptq4vm.settings.quantize import QuantizeSettings
from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils import distributed
from ptq4vm.utils.files import atomic_write, locked


class Run:
    """The steps of a run. Each step stores its result in the run folder and is not repeated.

    Args:
        folder: run folder; :meth:`use` changes it before the first step.
        data: calibration and evaluation clips.
        trainer: options of Lightning's Trainer.
        scoring: ``float``, or ``png8`` to truncate mattes to 8 bits.
    """

    def __init__(
        self, folder: Path, data: VideoMattingDataModule, trainer: dict[str, Any], scoring: Scoring
    ) -> None:
        self.data, self.scoring = data, scoring
        self.progress = RunProgress()
        self.use(folder)
        self._began = now()
        self._trainers = Trainers(trainer)
        self.tracking = Tracking(self._trainers.loggers(), self._trainers.callbacks())
        self.coverage: dict[str, Coverage] = {}

    def use(self, folder: Path) -> None:
        """Set the run folder."""
        self.folder = self.progress.folder = folder

    @property
    def has_loggers(self) -> bool:
        """Whether the user has configured loggers to receive the results."""
        return bool(self.tracking.loggers)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the run folder inside the context. Rank 0 holds the lock for all ranks.

        Raises:
            PTQ4VMError: Another run owns the folder.
        """
        with ExitStack() as stack:
            distributed.run_on_main(lambda: stack.enter_context(locked(self.folder, folder=True)))
            yield

    def launch(self) -> None:
        """Start the other ranks if the trainer has several; each runs the whole command."""
        self._trainers.launch()

    def begin(self, teacher: MattingModel, settings: QuantizeSettings) -> None:
        """Record and log the seed, weights, data and trainer options of this launch.

        Unlike the settings, this metadata may change when the run is resumed.
        """
        options = {key: value for key, value in self._trainers.options.items() if value is not None}
        qconfig = settings.plain()["qconfig"]
        del qconfig["bits"]
        facts = {
            "seed": self.data.seed,
            "weights_checksum": weights_checksum(teacher),
            "data": self.data.settings(),
            "trainer": options,
            "qconfig": qconfig,
            "mask": teacher.mask,
            "code_folders": [name for name in CODE_FOLDERS if name in sys.path],
        }
        record = read_record(self.folder)
        claim_logs(self.tracking.loggers)
        name_wandb_run(self.tracking.loggers, self.folder.name, self.folder.name, "quantize")
        continue_wandb_run(self.tracking.loggers, record.get("wandb_run"))
        facts["wandb_run"] = wandb_run_id(self.tracking.loggers)
        record_start(self.folder, as_json(facts), self._began)
        self.tracking.log_settings(read_facts(self.folder))

    def log_row(self, row: ResultRow) -> None:
        """Pass the scores of a row to the loggers."""
        self.tracking.log_row(row)

    def end(self, result: QuantizeResult) -> None:
        """Pass table, pictures, report and models to the :class:`ResultLog` callbacks."""
        self.tracking.log_files(result)

    # ---- steps -----------------------------------------------------------------------------------

    def prepare(self, teacher: MattingModel, needs_many_people: bool = False) -> None:
        """Build the calibration set, with mattes of the float model and optical flow."""
        for line in self.data.describe(needs_many_people):
            self.progress.announce(line)
        distributed.run_on_main(write_roles, self.folder, self.data.root, self.data.roles())
        self.progress.say("building the calibration set")
        with self.on_device(teacher), WorkBar(transient=True) as bar:
            sees, flow = make_teacher(teacher), create_flow("dis")
            self.data.attach(sees, flow, bar)
            reference = make_teacher(scoring_copy(teacher), sees.key)
            self.data.add_references(reference, flow, bar)
        distributed.run_on_main(self._write_sheet)
        clips, prepared = self.data.evaluation_set, self.data._prepared
        self.coverage = {
            SCORED: describe_clips(clips, teacher, calibration_paths(prepared.sources))
        }
        if prepared.held_out is not None:
            self.coverage[SCORED_HELD_OUT] = describe_scenes(prepared.held_out, teacher)
        distributed.run_on_main(self._record_clips)

    def _record_clips(self) -> None:
        facts: dict[str, Any] = coverage_values(self.coverage)
        self.tracking.log_settings(dict(facts))
        facts["scored_clips"] = self.data.evaluation_set.fingerprint()
        facts["calibration_files"] = fingerprint_calibration(self.data.roles(), self.data.root)
        if held_out := self.data.content().get("held_out"):
            facts["held_out_clips"] = held_out
        record_facts(self.folder, facts)

    def _write_sheet(self) -> None:
        with atomic_write(self.folder / SHEET) as part:
            Image.fromarray(self.data.calibration_set.sheet()).save(part, "JPEG", quality=85)

    @cached_property
    def device(self) -> torch.device:
        """Lightning's device. After :meth:`launch`, this is the device of the current rank."""
        return self._make_trainer(self.folder, logger=False).strategy.root_device

    @contextmanager
    def on_device(self, network: MattingModel) -> Iterator[None]:
        """Move the network to Lightning's device inside the context, then back."""
        before = network.runs_on
        network.to(self.device)
        try:
            yield
        finally:
            network.to(before)

    def _make_trainer(
        self, folder: Path, callbacks: Iterable[L.Callback] = (), **options: Any
    ) -> L.Trainer:
        return self._trainers.make(folder, [*callbacks, PromptStop()], **options)

    @isolated_seed()
    def fit(
        self,
        output: Path,
        title: str,
        config: Mapping[str, Any],
        network: Mapping[str, Any],
        scaled: Callable[[int], int],
    ) -> None:
        """Run or resume one fit, unless its output checkpoint exists.

        Args:
            output: checkpoint of the row. The same path without its suffix is the fit's folder.
            title: title of the row.
            config: configuration of the fit, without clips.
            network: options that give the fit its float network.
            scaled: shortens steps, epochs and batches.
        """
        folder = output.with_suffix("")
        row = f"{output.parent.name}/{output.stem}"
        title = f"{output.parent.name.upper()}: {title}"
        if distributed.broadcast_from_main(output.is_file):
            self.progress.say(f"{title} (done before)")
            return
        self.progress.say(title)
        # save_last with save_top_k=0 writes nothing since Lightning 2.6.
        keep = _ThrottledCheckpoint(
            folder, filename="last", enable_version_counter=False, save_on_train_epoch_end=True
        )
        resume = distributed.broadcast_from_main(find_resumable, folder)
        with measured(self.device) as usage:
            options = self._trainers.arguments(
                folder,
                [keep, FitRecord(folder), PromptStop()],
                limit_val_batches=0,  # the run scores each row itself
                enable_autolog_hparams=False,  # the run logs its own settings
            )
            fit = RowFit(config, network, options, self.data.seed)
            fit.use_clips(self.data, scaled)
            phase, data = fit.model, fit.datamodule
            phase.output, phase.log_prefix = output, f"{row}/"
            if distributed.world_size() > 1 and data.global_batch_size is not None:
                self.progress.announce(data.describe_batch(distributed.world_size()))
            if resumed_from := phase.check(fit.trainer, data, "fit", resume):
                self.progress.say(f"{title} {resumed_from}")
            distributed.run_on_main(fit.write_config, folder)
            with self.tracking.name_curves(phase.log_prefix):
                fit.proceed(datamodule=data, ckpt_path=resume, weights_only=True)
        if distributed.rank() > 0:
            return
        if resume is None:  # a resumed fit has measured only part of the resource usage
            write_sorted_json(output.with_suffix(USAGE), usage)
        (folder / "last.ckpt").unlink(missing_ok=True)
        remove_hpc_checkpoints(folder)

    def load(
        self, path: Path, start: Path | None, expected: QConfig
    ) -> tuple[MattingModel, QConfig]:
        """Load the quantized network of a row and its quantization settings.

        Args:
            path: checkpoint of the row.
            start: checkpoint from which the row starts, if any.
            expected: settings of a row without ``start``.

        Raises:
            PTQ4VMError: One of the two files was not made by this run.
        """
        for folder in (self.folder, path.parent):
            list(folder.iterdir())  # refresh the NFS cache, to see what rank 0 just wrote
        network, qconfig = load_quantized(path)
        require_row(path, start, qconfig, expected)
        return network, qconfig

    def score(
        self,
        path: Path,
        title: str,
        network: MattingModel,
        qconfig: QConfig | None = None,
        plan: str = "",
    ) -> ResultRow:
        """Return a row of the table, scored once and cached at ``path``.

        Args:
            path: JSON file of the scores, named for the method.
            title: title of the row.
            network: network to score.
            qconfig: quantization settings; None for the float network.
            plan: entry of the run's ``bits`` that the row belongs to; empty for the float network.

        Raises:
            PTQ4VMError: The cached scores belong to another network.
        """
        kind = FloatMattes if qconfig is None else MattingModule
        scores = self._scores(path, f"{plan.upper() or 'W32A32'}: scoring {title}", kind, network)
        cost = cost_on(self.data.evaluation_set, network)
        row = ResultRow(
            name=title,
            bits="W32A32" if qconfig is None else bits_label(qconfig, cost),
            placement="" if qconfig is None else qconfig.placement,
            metrics=scores.metrics,
            cost=Cost.of(cost, **read_usage(path)),
            fidelity=scores.fidelity,
            held_out=scores.held_out,
            method=path.stem,
            plan=plan,
        )
        row = distributed.broadcast_from_main(with_noise_ratios, row, path, self.folder / NOISE)
        self.log_row(row)
        return row

    def score_noise(self, teacher: MattingModel) -> Scores:
        """Return the noise floor (effect of camera noise on the float alpha), measured once."""
        title = "W32A32: scoring float on frames with camera noise"
        return self._scores(self.folder / NOISE, title, NoisyFrames, teacher)

    def _scores(
        self, path: Path, title: str, kind: type[MattingModule], network: MattingModel
    ) -> Scores:
        """Return the scores of a network, measured unless they are cached at ``path``."""
        checksum = weights_checksum(network)
        if distributed.broadcast_from_main(path.is_file):
            return distributed.broadcast_from_main(read_scores, path, checksum)

        self.progress.say(title)
        if kind is NoisyFrames:
            network = scoring_copy(network)  # the float mattes come from such a copy too
        clips = self.data.evaluation_set
        module = kind(network, self.scoring, clips.protocol)
        measure = partial(self._test, path.parent, module, len(clips.clips()), datamodule=self.data)
        held_out: PerFrameScores = {}
        if kind is NoisyFrames:
            cached = cache_path(clips, NOISY, self.scoring, self.device)
            per_frame = measure_once(cached, measure)
        else:
            per_frame = measure()
        distributed.run_on_main(write_sorted_json, path.with_suffix(FRAMES), per_frame)

        people = self.data.held_out_dataloader()
        if people is not None:
            held_out = self._test(path.parent, module, HELD_OUT_CLIPS, dataloaders=people)
            frames_path = path.with_suffix(HELD_OUT_FRAMES)
            distributed.run_on_main(write_sorted_json, frames_path, held_out)
        scores = mean_scores(per_frame, held_out)
        distributed.run_on_main(write_scores, path, scores, checksum)
        return distributed.broadcast_from_main(read_scores, path, checksum)

    def _test(
        self, folder: Path, module: MattingModule, total: int, **clips: Any
    ) -> PerFrameScores:
        """Score a network on ``total`` clips. ``clips`` is passed on to ``Trainer.test``."""
        # Requeue checkpoints in this folder may belong to another row.
        distributed.run_on_main(remove_hpc_checkpoints, folder / "evaluation")
        with WorkBar(transient=True) as progress:
            count = ClipCounter(progress, "scoring", total)
            counting = LambdaCallback(on_test_batch_start=lambda _, __, chunk, *___: count(chunk))
            quiet = {"logger": False, "enable_progress_bar": False}
            trainer = self._make_trainer(folder / "evaluation", [counting], **quiet)
            trainer.test(module, verbose=False, **clips)
        return module.gather_per_frame()


class _ThrottledCheckpoint(ModelCheckpoint):
    """Save after an epoch, at most once every ``seconds``, to limit the time spent writing."""

    seconds = 20.0
    _written = -math.inf

    def on_train_epoch_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        # Reading the epoch's metrics reduces them, for which rank 0's progress bar is waiting.
        _ = trainer.callback_metrics
        # Rank 0 decides, since all ranks must save together.
        due = trainer.strategy.broadcast(time.monotonic() - self._written >= self.seconds)
        if due:
            super().on_train_epoch_end(trainer, pl_module)
            self._written = time.monotonic()

"""Base module of the learning phases: float teacher, calibration data, checkpoints."""

from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch
from lightning.pytorch.strategies import DDPStrategy

from ptq4vm.calibration import make_teacher
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.fit_clips import FitClips
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import add_description, save_quantized
from ptq4vm.graph.convert import describe_bits
from ptq4vm.graph.loading import fold_learned_, restore_ranges
from ptq4vm.graph.teacher import scoring_copy
from ptq4vm.models import weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.fitting.checkpoints import (
    FINGERPRINT,
    FORMAT_VERSION,
    INTERRUPTED,
    RETRAINED,
    TEACHER,
)
from ptq4vm.phases.fitting.gradients import average_step_, mean_losses, open_cpu_group
from ptq4vm.phases.fitting.interruptions import FirstCheckpoint, FreeOnException, LastGoodCheckpoint
from ptq4vm.phases.fitting.phase_checks import (
    check_callbacks,
    check_trainer,
    require_new_output,
    set_epochs,
)
from ptq4vm.phases.fitting.phase_state import PhaseState
from ptq4vm.phases.fitting.progress import show_progress_
from ptq4vm.phases.fitting.requeue import DeferredRequeue
from ptq4vm.phases.fitting.resume_checks import describe_resumption, require_same_fit
from ptq4vm.phases.fitting.resume_fingerprint import fit_seed, to_jsonable
from ptq4vm.phases.fitting.resume_position import resume_position, set_position_
from ptq4vm.phases.fitting.snapshot import snapshot, substituted
from ptq4vm.phases.fitting.stops import LastValidation, RefuseUnfinished, has_taken_last_step
from ptq4vm.phases.fitting.trainer_checks import is_fast_dev_run, max_epochs, require_unused
from ptq4vm.phases.loggers import drop_anonymous
from ptq4vm.phases.recording.callbacks import add_recording_
from ptq4vm.types import MattingClip, MattingOutput, Teacher
from ptq4vm.utils import distributed
from ptq4vm.utils.progress import print_notes

_SHORT_VALIDATION = 2
"""Frames per clip if BIQ validates after every block. All would take most of the time."""


class PTQPhase(PhaseState):
    """Base class of learning phases: has a float teacher and writes a quantized checkpoint.

    With any Trainer, a fit writes its model, its record and ``last.ckpt`` into the log folder, and
    prints a summary.

    Arguments added by a custom subclass count as settings of the fit, so they must match on resume.
    In a script, store them as attributes of the same names.

    Args:
        network: quantizable network to learn.
        qconfig: quantization configuration; None if the network stays float.
        teacher: float network.
        settings: settings of the phase, a dataclass; part of the resume fingerprint.
        output: quantized checkpoint to write; by default in the folder of the fit.
        scoring: as for :class:`MattingModule`.
    """

    # ---- Lightning's hooks, in the order of a fit ------------------------------------------------

    @L.LightningModule.trainer.setter  # type: ignore[attr-defined, misc, untyped-decorator]
    def trainer(self, trainer: L.Trainer | None) -> None:
        """Choose the settings that are left out. All hooks come after Lightning's own defaults."""
        L.LightningModule.trainer.fset(self, trainer)  # type: ignore[attr-defined]
        if trainer is not None and self.matting_data is not None:
            self.choose_data(self.matting_data, trainer.check_val_every_n_epoch)
        if trainer is not None and self.is_fitting:
            set_epochs(self, trainer)

    def configure_callbacks(self) -> list[L.Callback]:
        """Return the callbacks for resuming and the final validation; add record and bar."""
        self._limit_threads_of_fork()  # this is the first hook that runs in a forked process
        if self.is_fitting:
            check_callbacks(self, self.trainer)  # must run before the callbacks' setup
        if self._has_trainer and not self.log_prefix:  # a run of `quantize` records its own rows
            record = add_recording_(self.trainer)
            if (
                self.is_fitting
                and not is_fast_dev_run(self.trainer)
                and distributed.is_main_process()
            ):
                record.claim(self.trainer, self)
        if self._has_trainer:
            drop_anonymous(self.trainer.loggers)
            show_progress_(self.trainer, self.matting_data)
        unfinished = RefuseUnfinished(needs_all_epochs=self.epochs is not None)
        resuming = [FirstCheckpoint(), LastGoodCheckpoint(), DeferredRequeue()]
        ending = [LastValidation(), unfinished, FreeOnException()]
        return [*super().configure_callbacks(), *resuming, *ending]

    def setup(self, stage: str) -> None:
        """Create the calibration set with the teacher's mattes and the flow, unless it exists."""
        self._limit_threads_of_fork()  # a subclass may replace configure_callbacks
        if stage == "fit" and self._is_finished and self.epochs is not None:
            raise PTQ4VMError(
                f"This {type(self).__name__} is fitted already. Create a new one to fit again."
            )
        check_trainer(self, self.trainer, stage)
        if stage == "fit":
            self._unfold()  # a second fit continues training
        self._log_data_apart()
        distributed.introduce(jointly=stage != "predict")  # in predict, ranks finish independently
        teacher = self._teacher[0].to(self.trainer.strategy.root_device)
        self.resume_position = (0, 0)
        if self.matting_data is None and (self.takes_loader or stage != "fit"):
            return
        # Evaluation needs no calibration set, and the teacher only for the built-in cut-outs.
        targets = self._make_teacher(teacher)
        self.calibration.attach(targets, self.flow if stage == "fit" else None)
        self.fit_clips = self._prepare_scoring(teacher, stage)

    def on_fit_start(self) -> None:
        """Print the bits and the chosen settings, and disable DDP's own synchronization.

        DDP waits for every parameter that was trainable at startup, but a phase trains only a few
        at a time. See :meth:`on_before_optimizer_step`.
        """
        # Lightning has no ckpt_path yet in `setup`. A phase may continue with its own Trainer.
        if self._trainer_id != id(self.trainer):
            require_unused(self.trainer)
        self._trainer_id = id(self.trainer)
        if self.qconfig is not None:
            print_notes([describe_bits(self.network)])
        if self.chosen and not self.log_prefix:
            values = ", ".join(f"{name} {value}" for name, value in self.chosen.items())
            print_notes([f"chosen      {values}"])
        if isinstance(self.trainer.strategy, DDPStrategy):
            self._fit.enter_context(self.trainer.strategy.block_backward_sync())
            open_cpu_group(self.trainer.strategy._timeout)

    def on_before_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Log the highest learning rate, and average the gradients and losses over all ranks."""
        if rates := [group["lr"] for group in optimizer.param_groups]:  # round-to-nearest has none
            # A tensor, since Lightning would copy a number to the GPU.
            self.log(f"{self.log_name}/lr", torch.tensor(max(rates)))
        if self.trainer.world_size > 1:
            losses, self._losses = self._losses, {}
            self._log_means(average_step_(optimizer, losses))

    def _report_losses(self, losses: dict[str, torch.Tensor]) -> None:
        """Log scalars of a step. Several ranks exchange them with the gradients, if possible."""
        values = torch.stack(list(losses.values())).detach()
        named = dict(zip(losses, values, strict=True))
        if self.trainer.world_size == 1:
            self._log_means(named)
        elif self.trainer.accumulate_grad_batches > 1:  # most batches have no optimizer step
            self._log_means(mean_losses(named))
        else:
            self._losses = named

    def _log_means(self, means: dict[str, torch.Tensor]) -> None:
        for name, mean in means.items():
            if name != "loss":
                self.log(name, mean, prog_bar=name == self._shown_loss)
            elif self.trainer.progress_bar_callback is not None:  # reading the loss syncs the GPU
                self.log(name, mean, prog_bar=True, logger=False)

    def configure_gradient_clipping(
        self,
        optimizer: Any,
        gradient_clip_val: float | None = None,
        gradient_clip_algorithm: str | None = None,
    ) -> None:
        """Clip the gradient norm to ``max_grad_norm``, if the phase has that setting.

        The trainer's ``gradient_clip_val`` and ``gradient_clip_algorithm`` take precedence.
        """
        if gradient_clip_val is None:
            gradient_clip_val = getattr(self.settings, "max_grad_norm", None)
        self.clip_gradients(optimizer, gradient_clip_val, gradient_clip_algorithm)

    def on_validation_epoch_start(self) -> None:
        """After the last step, validate the model as it will be written, and keep its scores."""
        super().on_validation_epoch_start()
        if self.is_fitting and has_taken_last_step(self.trainer):
            # Fold on the CPU, as `on_fit_end` does: a GPU's exp may differ in the last bit.
            written = snapshot(self.network).cpu()
            fold_learned_(written)
            self.network.to(self.device)  # the copy has shared its roundings
            self.validated_model = weights_checksum(written)
            self._as_written = {"network": written.to(self.device)}
            self.pictures = {}

    def validation_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]  # noqa: D102
        with substituted(self, self._as_written):
            return super().validation_step(batch, batch_idx)

    def teardown(self, stage: str) -> None:
        """Restore gradient synchronization and free the evaluation data."""
        self._fit.close()
        self.free_memory()
        if stage != "predict":
            distributed.end_joint_work()

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Add the resume fingerprint, and the metadata that `ptq4vm.load_model` needs."""
        super().on_save_checkpoint(checkpoint)
        fingerprint = self.fingerprint(self.trainer, self.matting_data, "fit")
        checkpoint[FINGERPRINT] = {"format_version": FORMAT_VERSION, **fingerprint}
        if self._probe is not None:
            checkpoint[TEACHER] = self._probe
        if self.trainer.interrupted and not self._is_finished:
            checkpoint[INTERRUPTED] = True
        if self._retrained:
            checkpoint[RETRAINED] = self._retrained
        add_description(checkpoint, [*self._unfolded, self.network][0], self.qconfig)
        arguments = to_jsonable({**self.hparams, **self.custom_settings()})
        # The weights were passed in memory; loading checks the default weights.
        if arguments.get("weights") is None:
            arguments.pop("weights", None)
        checkpoint[self.CHECKPOINT_HYPER_PARAMS_KEY] = arguments

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Check a checkpoint's resume fingerprint and tensor shapes before Lightning loads it.

        Raises:
            PTQ4VMError: the checkpoint belongs to another module, network or fit, or has no resume
                fingerprint.
        """
        self._unfold()
        restore_ranges(checkpoint, self.network)
        if self.is_fitting:
            self._require_same(
                checkpoint, self.trainer.ckpt_path, self.trainer, self.matting_data, "fit"
            )
            epoch, batches = resume_position(checkpoint)
            # Checkpoints have no gradients, so the batches of an unfinished step are repeated.
            self.resume_position = epoch, batches - batches % self.trainer.accumulate_grad_batches
            set_position_(checkpoint, *self.resume_position)
        else:
            self._require_same(checkpoint, "The checkpoint", None, None, "test")

    # ---- settings that are left out --------------------------------------------------------------

    def choose_data(self, data: VideoMattingDataModule, validation_interval: int | None) -> None:
        """Choose the data settings that are left out.

        Args:
            data: the datamodule, which is changed in place.
            validation_interval: the Trainer's ``check_val_every_n_epoch``.
        """
        defaults = {**self.defaults(), "seed": fit_seed(data)}
        if self.epochs is not None and validation_interval == 1:
            defaults["val_frames"] = _SHORT_VALIDATION
        chosen = data.choose(defaults, self._teacher[0])
        self.chosen |= {f"data.{name}": value for name, value in chosen.items()}

    def use_folder(self, folder: Path) -> None:
        """Write the next model into the folder of a fit, unless ``output`` is given."""
        if self.output is None or self.has_chosen_output:
            self.output, self.has_chosen_output = folder / self.output_name, True
            require_new_output(self, self.trainer)

    # ---- resuming --------------------------------------------------------------------------------

    def check(
        self,
        trainer: L.Trainer,
        data: VideoMattingDataModule,
        stage: str,
        checkpoint: str | Path | None = None,
    ) -> str | None:
        """Check the trainer, the data and the checkpoint, before Lightning's loggers write.

        Args:
            trainer: trainer that will run this phase.
            data: its datamodule.
            stage: ``fit``, ``validate``, ``test`` or ``predict``.
            checkpoint: Lightning checkpoint to resume from.

        Returns:
            A log line that says where the fit resumes; None without a checkpoint.

        Raises:
            PTQ4VMError: the trainer, the files or the checkpoint aren't suitable.
        """
        check_trainer(self, trainer, stage)
        self.choose_data(data, trainer.check_val_every_n_epoch)
        if checkpoint is None:
            data.setup(stage)
            return None
        content = trainer.strategy.load_checkpoint(checkpoint, weights_only=True)
        data.setup(stage)
        self._require_same(content, checkpoint, trainer, data, stage)
        epochs = max_epochs(trainer) if stage == "fit" else None
        return describe_resumption(content, checkpoint, self.epoch_is, epochs)

    def _require_same(
        self,
        checkpoint: dict[str, Any],
        path: str | Path | None,
        trainer: L.Trainer | None,
        data: VideoMattingDataModule | None,
        stage: str,
    ) -> None:
        fingerprint = self.fingerprint(trainer, data, stage)
        require_same_fit(
            checkpoint, path, self, self._teacher[0], fingerprint, fitting=stage == "fit"
        )

    # ---- helpers ---------------------------------------------------------------------------------

    def _make_teacher(self, network: MattingModel) -> Teacher:
        """Wrap a copy of the float network, reusing our output fingerprint to save a CPU pass."""
        teacher = make_teacher(network, self._teacher_key)
        return teacher._replace(probe=lambda: self._probe)

    def _prepare_scoring(self, teacher: MattingModel, stage: str) -> FitClips | None:
        limit = self.trainer.limit_val_batches
        if stage == "test":
            limit = self.trainer.limit_test_batches
        elif stage == "predict":  # prediction needs only the masks
            limit = 0 if teacher.mask is None else self.trainer.limit_predict_batches
        if not limit:
            return None
        reference = self._make_teacher(scoring_copy(teacher))
        clips = self.calibration._fit_clips(reference, stage, limit)
        self.hooks_change_frames = _has_custom_transfer(self.calibration, self)
        self.protocol = self.calibration.evaluation_set.protocol
        self.use_protocol(self.protocol)
        return clips

    def _log_data_apart(self) -> None:
        """Log the data settings under ``data`` if a name clashes with a setting of a subclass."""
        data = self.matting_data
        if data is None or not data.hparams.keys() & self.hparams.keys():
            return
        data.save_hyperparameters(dict(data.hparams), logger=False)  # Lightning refuses to merge
        if self.trainer.enable_autolog_hparams:  # type: ignore[attr-defined]
            for logger in self.trainer.loggers:
                logger.log_hyperparams({"data": dict(data.hparams)})

    def free_memory(self) -> None:
        """Free the state that is needed only while a trainer runs."""
        self._as_written = {}
        self.fit_clips = self.validated_model = self.pictures = None

    def _total_steps(self) -> int:
        """Return the number of steps over which the learning rate decays.

        Raises:
            PTQ4VMError: The number of steps is unknown.
        """
        steps = self.trainer.estimated_stepping_batches
        if steps < 0:
            raise PTQ4VMError(
                "The DataLoader has no length, but the learning rate decays over all steps. Give "
                "the Trainer max_steps, or limit_train_batches."
            )
        return max(1, int(steps))

    def _save(self, origin: dict[str, Any]) -> None:
        """Fold the learned parameters, and write the quantized checkpoint from rank 0."""
        if self._retrained:
            origin = {**origin, "retrained_blocks": self._retrained}
        self._finish(save_quantized, self.network, self.qconfig, self.output, origin)


def _has_custom_transfer(data: VideoMattingDataModule, phase: PTQPhase) -> bool:
    """Return whether a subclass overrides a hook through which Lightning passes each batch."""
    hooks = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
    pairs = ((type(data), VideoMattingDataModule), (type(phase), PTQPhase))
    return any(getattr(kind, hook) != getattr(base, hook) for kind, base in pairs for hook in hooks)

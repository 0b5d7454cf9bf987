"""Base module of the learning phases: float teacher, calibration data, resume contract."""

import copy
import os
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.states import TrainerFn

from ptq4vm import distributed
from ptq4vm.calibration import make_teacher, teacher_key
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.masks import frames_for
from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import create_flow
from ptq4vm.graph import add_description, fold_batch_norm_, require_calibrated, save_quantized
from ptq4vm.graph.loading import snap_weights_
from ptq4vm.metrics import Scoring, matting_metrics
from ptq4vm.model_files import FINAL_CHECKPOINT
from ptq4vm.models import fetch_weights
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.checkpoints import (
    CONTRACT,
    FORMAT_VERSION,
    describe_resumption,
    has_earlier_framing,
    reached,
    require_contract,
    require_shapes,
)
from ptq4vm.phases.contract import plain, trainer_contract
from ptq4vm.phases.scoring import MattingModule
from ptq4vm.phases.stops import LastValidation, RefuseUnfinished
from ptq4vm.phases.trainer_checks import check_callbacks, check_trainer, is_trial, max_epochs
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.choices import own_parameters
from ptq4vm.settings.phases import FlowSettings
from ptq4vm.types import MattingClip, MattingOutput, RecurrentState

_PUBLISHED_FLOW = ("raft_small", "raft_large")


class PTQPhase(MattingModule):
    """Base class of learning phases: has a float teacher and writes a quantized checkpoint.

    Arguments that a subclass of yours adds are settings of the fit too, which a resumed fit must
    have again. In a script, keep them as attributes of the same names.

    Args:
        network: quantizable network to learn.
        qconfig: quantization configuration; None if the network stays float.
        teacher: float network.
        settings: settings of the phase, a dataclass; part of the resume contract.
        output: quantized checkpoint to write; None for Lightning's own checkpoints only.
        scoring: as for :class:`MattingModule`.
    """

    def __init__(
        self,
        network: MattingModel,
        qconfig: QConfig,  # with "| None", jsonargparse makes None the default of subclasses
        teacher: MattingModel,
        settings: FlowSettings,
        output: Path | None,
        scoring: Scoring = "float",
    ) -> None:
        super().__init__(network, scoring)
        self.scoring = scoring
        # In a list, to hide the teacher from Lightning's checkpoints and optimizers.
        self._teacher = [fold_batch_norm_(copy.deepcopy(teacher))]
        self.qconfig: QConfig | None = qconfig
        self._teacher_key = teacher_key(teacher)
        self.output = output
        weights = settings.flow_weights
        if weights is not None and str(weights) in _PUBLISHED_FLOW:
            weights = fetch_weights(str(weights))
        self.flow = create_flow(settings.flow, weights)
        self.settings = settings
        self.val_baseline = matting_metrics(scoring, prefix="val/float/")
        self.test_baseline = matting_metrics(scoring, prefix="test/float/")
        self._teacher_state: RecurrentState | None = None
        self._fit = ExitStack()
        self.reached = (0, 0)
        """Epoch, and number of its finished batches, from which the fit resumes."""
        self._draws_by_data = False
        """True if an earlier version began the fit: all its draws depend on the data's seed."""
        self._is_finished = False

    network: MattingModel
    settings: FlowSettings
    arguments: Mapping[str, Any] = {}
    """Arguments by name, of a phase that was made from a configuration."""
    optimizer_settings: Mapping[str, Any] = {}
    """``optimizer`` and ``lr_scheduler`` of a configuration, which replace the phase's own."""
    averaging: L.Callback | None = None
    """The phase's own callback that averages its steps, if it has one."""
    takes_loader = False
    """True if a plain DataLoader of clips can replace the datamodule."""
    epoch_is = "epoch"
    """Name of the unit learned in an epoch, for messages."""
    log_prefix = ""
    """Prefix of the names of curves in a run with several fits, such as ``w4a4/gac/``."""
    logged: tuple[str, ...] = ()
    """Names of the metrics that a fit logs, besides those of validation."""
    keeps_sequences = False
    """True if training batches consist only of indices of calibration sequences."""
    output_name = FINAL_CHECKPOINT
    """Name of the model that a fit writes, if it is given no ``output``."""

    @property
    def bits(self) -> str:
        """Bits of the network, such as ``W8A8``."""
        return "W32A32" if self.qconfig is None else self.qconfig.bits

    @property
    def needs_many_people(self) -> bool:
        """Whether the model gets worse on others if it is calibrated on few people."""
        return self.qconfig is None or self.qconfig.fewest_activation_bits <= 4

    @property
    def epochs(self) -> int | None:
        """Number of epochs that a fit must have; None if the trainer may choose."""
        return None

    @property
    def seed(self) -> int:
        """Seed of a fit's random draws: order of batches, dropped activations, windows of frames.

        It is the seed of ``lightning.seed_everything``, or of the datamodule if there is none. The
        datamodule's own seed decides which clips are drawn.
        """
        data_seed = 0 if self.data is None else self.data.seed
        return data_seed if self._draws_by_data else _global_seed(data_seed)

    @property
    def teacher(self) -> MattingModel:
        """Float network with folded BatchNorm, on this module's device."""
        teacher = self._teacher[0]
        if teacher.runs_on != self.device:  # moving it goes through all of its modules
            teacher.to(self.device)
        return teacher

    @property
    def data(self) -> VideoMattingDataModule | None:
        """Datamodule of the running trainer; None if it has a DataLoader or another datamodule."""
        datamodule = self.trainer.datamodule  # type: ignore[attr-defined]
        return datamodule if isinstance(datamodule, VideoMattingDataModule) else None

    @property
    def calibration(self) -> VideoMattingDataModule:
        """Datamodule of the running trainer, where a DataLoader won't do."""
        if self.data is None:
            raise PTQ4VMError(
                f"{type(self).__name__} reads all clips before its first step, which a DataLoader "
                "doesn't allow. Pass a VideoMattingDataModule; its source can be a class of yours."
            )
        return self.data

    @property
    def is_fitting(self) -> bool:
        """Whether a trainer runs a fit of this module."""
        try:
            return self.trainer.state.fn == TrainerFn.FITTING
        except RuntimeError:  # there is no trainer, as in load_from_checkpoint
            return False

    def save_settings(self, **arguments: Any) -> None:
        """Save these arguments and the settings as hyperparameters, in plain values."""
        settings = {**arguments, "scoring": self.scoring, **asdict(self.settings)}
        self.save_hyperparameters(plain(settings))

    def configure_callbacks(self) -> list[L.Callback]:
        """Return the callbacks that let a fit end with scores, and only when its work is done."""
        if self.is_fitting:
            check_callbacks(self, self.trainer)  # before their own setup
        unfinished = RefuseUnfinished(needs_all_epochs=self.epochs is not None)
        return [*super().configure_callbacks(), LastValidation(), unfinished]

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
            A log line on the point of resumption; None without a checkpoint.

        Raises:
            PTQ4VMError: the trainer, the files or the checkpoint aren't suitable.
        """
        check_trainer(self, trainer, stage)
        if checkpoint is None:
            data.setup(stage)
            return None
        content = trainer.strategy.load_checkpoint(checkpoint, weights_only=True)
        if stage == "fit" and has_earlier_framing(content):
            data.keep_earlier_framing()
        data.setup(stage)
        self._require_same(content, checkpoint, trainer, data, stage)
        epochs = max_epochs(trainer) if stage == "fit" else None
        return describe_resumption(content, checkpoint, self.epoch_is, epochs)

    def setup(self, stage: str) -> None:
        """Create the calibration set with the teacher's mattes and the flow, unless it exists."""
        if stage == "fit" and self._is_finished:
            raise PTQ4VMError(
                f"This {type(self).__name__} is fitted already. Create a new one to fit again."
            )
        check_trainer(self, self.trainer, stage)
        distributed.introduce(jointly=stage != "predict")  # where each ends with its own clips
        teacher = self._teacher[0].to(self.trainer.strategy.root_device)
        self.reached = (0, 0)
        self._draws_by_data = False
        if self.data is None and (self.takes_loader or stage != "fit"):
            return
        # Evaluation needs no calibration set, and the teacher only for the built-in cut-outs.
        self.calibration.attach(
            make_teacher(teacher, self._teacher_key), self.flow if stage == "fit" else None
        )

    def on_fit_start(self) -> None:
        """Disable DDP's gradient synchronization, see :meth:`on_before_optimizer_step`.

        DDP waits for every parameter that was trainable at its start; phases learn a few at a time.
        """
        if isinstance(self.trainer.strategy, DDPStrategy):
            self._fit.enter_context(self.trainer.strategy.block_backward_sync())

    def on_before_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Average the gradients over all ranks, in one message."""
        if self.trainer.world_size == 1:
            return
        gradients = []
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    gradients.append(parameter.grad)
        if not gradients:
            return
        joined = torch.cat([grad.flatten() for grad in gradients])
        mean = self.trainer.strategy.reduce(joined, reduce_op="mean")
        parts = mean.split([grad.numel() for grad in gradients])  # type: ignore[union-attr]
        for grad, part in zip(gradients, parts, strict=True):
            grad.copy_(part.view_as(grad))

    def configure_gradient_clipping(
        self,
        optimizer: Any,
        gradient_clip_val: float | None = None,
        gradient_clip_algorithm: str | None = None,
    ) -> None:
        """Scale the gradients down to the setting ``max_grad_norm``, if the phase has one.

        The trainer's ``gradient_clip_val`` and ``gradient_clip_algorithm`` take precedence.
        """
        if gradient_clip_val is None:
            gradient_clip_val = getattr(self.settings, "max_grad_norm", None)
        self.clip_gradients(optimizer, gradient_clip_val, gradient_clip_algorithm)

    def teardown(self, stage: str) -> None:
        """Restore gradient synchronization."""
        self._fit.close()
        if stage != "predict":
            distributed.end_joint_work()

    def writes(self, trainer: L.Trainer) -> bool:
        """Return whether a fit ends with a quantized checkpoint."""
        return self.output is not None and not is_trial(trainer)

    def _save(self, origin: dict[str, Any]) -> None:
        """Write the quantized checkpoint from rank 0; the others wait."""
        self._is_finished = True
        if self.writes(self.trainer):
            distributed.run_on_main(save_quantized, self.network, self.qconfig, self.output, origin)
        snap_weights_(self.network)  # the network in memory then equals the file

    def contract(
        self, trainer: L.Trainer | None, data: VideoMattingDataModule | None, stage: str
    ) -> dict[str, Any]:
        """Return the contract of a fit: everything that affects its result, as plain values.

        Files are represented by their content. Paths, devices, loggers and data loading workers are
        excluded, since they may differ when a fit is resumed. For stages other than ``fit``, the
        contract has only the settings of the network itself.
        """
        settings = asdict(self.settings)
        del settings["flow_weights"]  # a path; the key of the flow has the content
        contract = {
            "phase": type(self).__name__,
            "float_network": self._teacher_key,
            "qconfig": {} if self.qconfig is None else self.qconfig.to_dict(),
            **settings,
        }
        if own_settings := self._own_settings():
            contract["own_settings"] = own_settings
        if stage == "fit" and trainer is not None:
            contract |= trainer_contract(trainer, self.averaging) | dict(self.optimizer_settings)
            contract["flow_method"] = self.flow.key
            contract["data"] = {} if data is None else data.contract()
            if not self._draws_by_data:
                contract["seed"] = _global_seed(0 if data is None else data.seed)
        return plain(contract)  # type: ignore[no-any-return]

    def _own_settings(self) -> dict[str, Any]:
        """Return the arguments that subclasses outside of ptq4vm have added."""
        names = sorted(own_parameters(type(self)))
        return {name: self.arguments.get(name, getattr(self, name, None)) for name in names}

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Add the contract to a checkpoint, and what `ptq4vm.load_model` needs to open it."""
        contract = self.contract(self.trainer, self.data, "fit")
        checkpoint[CONTRACT] = {"format_version": FORMAT_VERSION, **contract}
        add_description(checkpoint, self.network, self.qconfig)
        arguments = plain({**self.hparams, **self._own_settings()})
        if arguments.get("weights") is None:  # given in memory; loading checks the default ones
            arguments.pop("weights", None)
        checkpoint[self.CHECKPOINT_HYPER_PARAMS_KEY] = arguments

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Check the contract and the tensor shapes of a checkpoint before Lightning loads it.

        Raises:
            PTQ4VMError: the checkpoint is of another module, network or fit, or has no contract.
        """
        if self.is_fitting:
            if self.data is not None and has_earlier_framing(checkpoint):
                self.data.keep_earlier_framing()
                self.setup("fit")  # which Lightning calls before it reads the checkpoint
            self._require_same(checkpoint, self.trainer.ckpt_path, self.trainer, self.data, "fit")
            self.reached = reached(checkpoint)
        else:
            self._require_same(checkpoint, "The checkpoint", None, None, "test")

    def _require_same(
        self,
        checkpoint: Mapping[str, Any],
        path: str | Path | None,
        trainer: L.Trainer | None,
        data: VideoMattingDataModule | None,
        stage: str,
    ) -> None:
        self._draws_by_data = "seed" not in (checkpoint.get(CONTRACT) or {})
        initial = self.state_dict()
        require_contract(
            checkpoint,
            now=self.contract(trainer, data, stage),
            path=path,
            fitting=stage == "fit",
            initial=initial,
            learned=[name for name, value in self.named_parameters() if value.requires_grad],
        )
        require_shapes(checkpoint, initial, path, type(self).__name__)

    # ---- scores, next to the float network's -----------------------------------------------------

    def on_validation_start(self) -> None:
        """Check that the network is calibrated."""
        require_calibrated(self.network)

    on_test_start = on_predict_start = on_validation_start

    def validation_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]
        """Score both networks on a chunk of a clip."""
        return super().validation_step(self._score_teacher(batch, self.val_baseline), batch_idx)

    def test_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]
        """Score both networks on a chunk of a clip."""
        return super().test_step(self._score_teacher(batch, self.test_baseline), batch_idx)

    def _score_teacher(self, clip: MattingClip, metrics: Any) -> MattingClip:
        """Score the float network; return the clip with its alpha, the other network's target."""
        if clip.src.shape[1] == 0:  # empty batch: this rank has no clip
            return clip
        float_pha = clip.float_pha
        if float_pha is None:
            state = self._teacher_state if int(clip.start) > 0 else None
            _, float_pha, self._teacher_state = self.teacher.unroll(
                frames_for(self.teacher, clip), state
            )
        self._compare("baseline", clip, metrics, float_pha, clip.pha, {})
        return clip._replace(float_pha=float_pha)

    def on_validation_epoch_end(self) -> None:
        """Log the scores of both networks."""
        super().on_validation_epoch_end()
        self._log_metrics(self.val_baseline)

    def on_test_epoch_end(self) -> None:
        """Log the scores of both networks."""
        super().on_test_epoch_end()
        self._log_metrics(self.test_baseline)


def _global_seed(default: int) -> int:
    """Return the seed that ``lightning.seed_everything`` has set."""
    return int(os.environ.get("PL_GLOBAL_SEED", default))

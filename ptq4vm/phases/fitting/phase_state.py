"""The state of a learning phase, which its hooks, checks and callbacks share."""

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch
from lightning.pytorch.trainer.states import TrainerFn

from ptq4vm.calibration import teacher_key
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.fit_clips import FitClips
from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import create_flow
from ptq4vm.graph import quantized_layers
from ptq4vm.graph.probe import require_alpha, take_probe
from ptq4vm.metrics import Protocol, Scoring
from ptq4vm.model_files import FINAL_CHECKPOINT
from ptq4vm.models import fetch_weights
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.fitting.folding import FoldingModule
from ptq4vm.phases.fitting.resume_fingerprint import fit_seed, to_jsonable, trainer_fingerprint
from ptq4vm.phases.fitting.teacher_student import TeacherStudentModule
from ptq4vm.quantizers import QConfig, QuantizedLayer
from ptq4vm.settings.choices import custom_parameters
from ptq4vm.settings.defaults import Values
from ptq4vm.settings.phases import FlowSettings
from ptq4vm.utils.annotations import PathOption
from ptq4vm.utils.user_code import digest_classes

_PUBLISHED_FLOW = ("raft_small", "raft_large")


class PhaseState(TeacherStudentModule, FoldingModule):
    """Networks, settings and resume fingerprint of a phase. `PTQPhase` adds Lightning's hooks."""

    network: MattingModel
    settings: FlowSettings
    arguments: Mapping[str, Any] = {}
    """Constructor arguments by name, if the phase was created from a configuration."""
    checkpoint: Path | None = None
    """The quantized model that the fit starts from, if any."""
    optimizer_settings: Mapping[str, Any] = {}
    """The configuration's ``optimizer`` and ``lr_scheduler``, which override the defaults."""
    averaging: L.Callback | None = None
    """The phase's built-in weight averaging (EMA) callback, if any."""
    fit_clips: FitClips | None = None
    """Clips that the running trainer scores, with the teacher's mattes."""
    protocol: Protocol = "lr"
    """Metric protocol for :attr:`fit_clips`; it depends on the frame size."""
    validated_model: str | None = None
    """Checksum of the model that was validated after the last step, if any was."""
    requeue_folder: Path | None = None
    """Folder for SLURM requeue checkpoints; by default, where Lightning looks for them."""
    takes_loader = False
    """True if a plain DataLoader of clips can replace the datamodule."""
    epoch_is = "epoch"
    """Name of the unit learned in an epoch, for messages."""
    log_prefix = ""
    """Prefix of logged names in a run with several fits, such as ``w4a4/gac/``."""
    log_name = "fit"
    """First part of the names of the logged training values."""
    keeps_sequences = False
    """True if training batches consist only of indices of calibration sequences."""
    output_name = FINAL_CHECKPOINT
    """Name of the model that a fit writes, if it is given no ``output``."""

    _shown_loss = "loss"
    """Name of the loss in the progress bar. The plain ``loss`` goes to no logger."""

    def __init__(
        self,
        network: MattingModel,
        qconfig: QConfig,  # with "| None", jsonargparse makes None the default of subclasses
        teacher: MattingModel,
        settings: FlowSettings,
        output: PathOption | None,
        scoring: Scoring = "float",
    ) -> None:
        super().__init__(network, teacher, scoring)
        self.qconfig: QConfig | None = qconfig
        self._teacher_key = teacher_key(teacher)
        self._code: dict[tuple[type, ...], dict[str, str]] = {}
        """Digests of the custom classes, from before their files could be edited."""
        self._probe = take_probe(teacher)
        require_alpha(self._probe, teacher.name)
        self.output = None if output is None else Path(output).expanduser()
        weights = settings.flow_weights
        if weights is not None and str(weights) in _PUBLISHED_FLOW:
            weights = fetch_weights(str(weights))
        self.flow = create_flow(settings.flow, weights)
        self.settings = settings
        self.chosen: Values = {}
        """The values that the phase has chosen for settings that were left out."""
        self.has_chosen_output = False
        self._in_memory: list[MattingModel] = []
        """The float network, if no file has its weights. The list hides it from Lightning."""
        self._fit = ExitStack()
        self.resume_position = (0, 0)
        """Resume position: the epoch and the number of batches finished in it."""
        self._retrained: list[str] = []
        """Result of :func:`retrained_blocks`; checkpoints pass it on to later phases."""
        self._as_written: dict[str, MattingModel] = {}
        """The folded network that replaces ``network`` during the last validation."""
        self._losses: dict[str, torch.Tensor] = {}
        """This rank's losses of the step, until the ranks average them."""
        self._trainer_id: int | None = None
        """Identity of the Trainer that has last fitted this phase."""

    def defaults(self) -> Values:
        """Return the defaults of the data, and ``max_epochs``; see `ptq4vm.settings.defaults`."""
        return {"max_epochs": 1}

    def fingerprint(
        self, trainer: L.Trainer | None, data: VideoMattingDataModule | None, stage: str
    ) -> dict[str, Any]:
        """Return the resume fingerprint: everything that affects the result, as JSON values.

        Files are represented by their content. Paths, devices, loggers and data loading workers are
        excluded, since they may differ when a fit is resumed. For stages other than ``fit``, the
        fingerprint has only the settings of the network itself.
        """
        settings = asdict(self.settings)
        del settings["flow_weights"]  # this is a path; flow.key covers the file's content
        fingerprint = {
            "phase": type(self).__name__,
            "float_network": self._teacher_key,
            "qconfig": {} if self.qconfig is None else self.qconfig.to_dict(),
            **settings,
        }
        if added := self.custom_settings():
            fingerprint["own_settings"] = added
        if stage == "fit" and trainer is not None:
            fingerprint |= trainer_fingerprint(trainer, self.averaging) | dict(
                self.optimizer_settings
            )
            if self.epochs is not None:
                fingerprint["max_steps"] = -1  # it only stops the fit, as max_time does
                fingerprint["max_epochs"] = self.epochs
            fingerprint["flow_method"] = self.flow.key
            fingerprint["data"] = {} if data is None else data.fingerprint()
            if code := self._digest_code(data):
                fingerprint["code"] = code
            fingerprint["seed"] = fit_seed(data)
        return to_jsonable(fingerprint)  # type: ignore[no-any-return]

    def custom_settings(self) -> dict[str, Any]:
        """Return the arguments that subclasses outside of ptq4vm have added."""
        names = sorted(custom_parameters(type(self)))
        return {name: self.arguments.get(name, getattr(self, name, None)) for name in names}

    def _digest_code(self, data: VideoMattingDataModule | None) -> dict[str, str]:
        of_data = [] if data is None else [data, *data.sources]
        classes = (*self._classes(), *map(type, of_data))
        if classes not in self._code:
            self._code[classes] = digest_classes(classes)
        return self._code[classes]

    def _classes(self) -> list[type]:
        """Return the classes whose code affects what the phase learns."""
        return [type(self)]

    @property
    def model_bits(self) -> str:
        """Bits of the network, such as ``W8A8``."""
        return "W32A32" if self.qconfig is None else self.qconfig.bits

    @property
    def needs_many_people(self) -> bool:
        """Whether the model generalizes poorly if it is calibrated on few people."""
        return self.qconfig is None or self.qconfig.fewest_activation_bits <= 4

    @property
    def epochs(self) -> int | None:
        """Number of epochs that a fit must have; None if the trainer may choose."""
        return None

    @property
    def finished_layers(self) -> dict[str, QuantizedLayer]:
        """The layers that the current epoch has trained to its end, by name."""
        return quantized_layers(self.network)

    @property
    def seed(self) -> int:
        """Seed for the batch order, the QDrop masks and the frame windows.

        This is the seed of ``lightning.seed_everything``, or the datamodule's seed if none was set.
        The choice of clips always depends on the datamodule's seed.
        """
        return fit_seed(self.matting_data)

    @property
    def matting_data(self) -> VideoMattingDataModule | None:
        """Datamodule of the running trainer; None if it has a DataLoader or another datamodule."""
        datamodule = self.trainer.datamodule  # type: ignore[attr-defined]
        return datamodule if isinstance(datamodule, VideoMattingDataModule) else None

    @property
    def calibration(self) -> VideoMattingDataModule:
        """Datamodule of the running trainer; raises unless it is a VideoMattingDataModule."""
        if self.matting_data is None:
            raise PTQ4VMError(
                f"{type(self).__name__} needs the float model's cached outputs, which a DataLoader "
                "lacks. Pass a VideoMattingDataModule; its source can be a class of yours."
            )
        return self.matting_data

    @property
    def is_fitting(self) -> bool:
        """Whether a trainer runs a fit of this module."""
        return self._has_trainer and self.trainer.state.fn == TrainerFn.FITTING

    @property
    def _has_trainer(self) -> bool:
        try:
            return self.trainer is not None
        except RuntimeError:  # there is no trainer, as in load_from_checkpoint
            return False

    @property
    def in_memory_weights(self) -> MattingModel | None:
        """The float network if it was given as an object, for a later phase; else None."""
        return next(iter(self._in_memory), None)

    def fitted_model(self) -> Path:
        """Return the file of the model that this phase has written.

        Raises:
            PTQ4VMError: The phase hasn't finished a fit.
        """
        if not self._is_finished or self.output is None:
            raise PTQ4VMError(
                f"This {type(self).__name__} has written no model yet. Fit it first, without "
                "fast_dev_run."
            )
        return self.output

    def save_settings(self, **arguments: Any) -> None:
        """Save these arguments and the settings as JSON-serializable hyperparameters."""
        settings = {**arguments, "scoring": self.scoring, **asdict(self.settings)}
        self.save_hyperparameters(to_jsonable(settings))

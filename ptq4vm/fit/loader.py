"""`load_fit`: the fits of the command line, for scripts and notebooks."""

import json
import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch
from lightning.pytorch.accelerators import CUDAAccelerator
from torch.multiprocessing.spawn import ProcessRaisedException

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.fit.phase_cli import FitParser, PhaseCLI
from ptq4vm.fit.python_options import PythonOptions
from ptq4vm.fit.settings import write_choices_
from ptq4vm.parsing.argv import normalize_arguments
from ptq4vm.parsing.errors import why_not_instantiated
from ptq4vm.phases import PTQPhase
from ptq4vm.phases.callbacks import LoggedConfig
from ptq4vm.phases.fitting.seeds import isolated_seed
from ptq4vm.phases.recording.summary import FitSummary
from ptq4vm.recipes import find_classes_beside, with_decoded_files
from ptq4vm.utils import distributed
from ptq4vm.utils.quiet import quiet_lightning, short_warnings


def load_fit(
    config: str | Path | Sequence[str | Path], options: Mapping[str, Any] | None = None
) -> tuple[PTQPhase, VideoMattingDataModule, L.Trainer]:
    """Create the phase, the datamodule and the trainer of ``lightning fit --config CONFIG``.

    ``trainer.fit(phase, datamodule=data)`` then gives the model, folder and scores of that command.
    Afterwards, ``phase.output`` is the path of the model. The trainer runs this one fit.

    Args:
        config: a configuration file, or several. Shipped files are found from any folder.
        options: options of the command without the dashes, such as ``data.root``,
            ``seed_everything`` or ``ckpt_path``. Values may be objects: a float network for
            ``network``, a logger for ``trainer.logger``, more callbacks for ``trainer.callbacks+``,
            and a class wherever the command takes a class path.

    Raises:
        PTQ4VMError: A file or an option is wrong.

    Example:
        >>> import ptq4vm
        >>> phase, data, trainer = ptq4vm.load_fit("fit/biq_w8a8.yaml", {"data.num_sequences": 8})
        >>> phase.settings.rounding, data.num_sequences
        ('solved', 8)
    """
    files = [config] if isinstance(config, str | os.PathLike) else config
    given = PythonOptions(options or {})
    argv = [*(f"--config={file}" for file in files), *given.argv]
    with _as_command():
        argv, configurations = normalize_arguments("fit", argv)
        cli = DeferredFit(argv, configurations, given)
    return cli.model, cli.datamodule, cli.trainer


def read_fit(files: Sequence[Path], has_start: bool) -> dict[str, Any]:
    """Return what the files of a fit state, merged and checked as the command does.

    Args:
        files: the files, each after its bases.
        has_start: whether the caller will give the phase its ``checkpoint``.
    """
    find_classes_beside(files)
    parser = FitParser(prog="ptq4vm fit")
    parser.add_argument("--config", action="config")
    parser.add_lightning_class_args(PTQPhase, "model", subclass_mode=True)
    parser.add_lightning_class_args(VideoMattingDataModule, "data")
    parser.add_lightning_class_args(L.Trainer, "trainer")
    for name in ("base", "network", "seed_everything", "optimizer", "lr_scheduler"):
        parser.add_argument(f"--{name}", type=Any)
    argv = with_decoded_files(f"--config={file}" for file in files)
    argv += ["--model.checkpoint=start"] if has_start else []
    stated = parser.parse_args(argv, defaults=False)
    dumped = parser.dump(stated, format="json", skip_unset=False, skip_validation=True)
    return json.loads(dumped)  # type: ignore[no-any-return]


@contextmanager
def _as_command() -> Iterator[None]:
    with isolated_seed(), short_warnings(), quiet_lightning():
        yield


def _require_forkable(trainer: L.Trainer) -> None:
    """Refuse to fork for several GPUs after CUDA has started. Lightning's check misses that."""
    launcher = trainer.strategy.launcher
    will_fork = launcher is not None and launcher.is_interactive_compatible
    uses_gpus = isinstance(trainer.accelerator, CUDAAccelerator)
    if will_fork and uses_gpus and torch.cuda.is_initialized():
        raise PTQ4VMError(
            "PyTorch can't fork for several GPUs after this process has used CUDA. Restart the "
            "kernel, and run this fit before any other work on a GPU."
        )


def _as_option(path: Path) -> str:
    return f"'ckpt_path': {str(path)!r} to the options of load_fit"


class DeferredFit(PhaseCLI):
    """The ``fit`` command, paused after it has created its objects."""

    resume_option = 'the option "ckpt_path": "last"'

    def __init__(self, argv: list[str], configurations: list[Path], options: PythonOptions) -> None:
        self._options = options
        super().__init__(["fit", *argv], configurations)

    def _summary(self) -> FitSummary:
        return FitSummary(_as_option)

    def after_instantiate_classes(self) -> None:
        """Store what the phase has chosen in the settings that ``config.yaml`` gets, too."""
        super().after_instantiate_classes()
        write_choices_(self._plain_settings, self.model, self.datamodule)

    def instantiate_classes(self) -> None:
        """Instantiate with the user's objects, which ``config.yaml`` can't hold."""
        self.trainer_class = LoadedTrainer
        self._plain_settings = self.config["fit"]
        self.config["fit"] = self._options.with_objects(self._plain_settings)
        try:
            super().instantiate_classes()
        except ValueError as error:  # jsonargparse wraps the errors of constructors
            if isinstance(error.__cause__, PTQ4VMError):
                raise error.__cause__ from None
            if reason := why_not_instantiated(error):
                raise PTQ4VMError(reason) from error
            raise

    def fit(self, **arguments: Any) -> None:
        """Leave the fit to the user's call of :meth:`LoadedTrainer.fit`."""
        self._arguments = arguments
        self._random_state = torch.get_rng_state()
        self.trainer.command = self  # type: ignore[attr-defined]

    def proceed(self, **arguments: Any) -> None:
        """Run the rest of the command, with these arguments of ``Trainer.fit``."""
        _require_forkable(self.trainer)
        self.config["fit"] = self._plain_settings
        for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, LoggedConfig):
                callback.config, callback.already_saved = self._plain_settings, False
        if (name := arguments.pop("ckpt_path")) is not None:
            self.resume_from(name, self.trainer.default_root_dir)
        with _as_command():
            # Other code may have drawn random numbers since the fit was loaded.
            if (seed := self._plain_settings.seed_everything) is not False:
                L.seed_everything(seed, workers=True, verbose=False)
                torch.set_rng_state(self._random_state)
            super().fit(**{**self._arguments, **arguments})
        distributed.gather(None)  # in a script, each rank may load this fit's model next

    def _call_trainer(self, **arguments: Any) -> None:
        self.trainer.command = None  # type: ignore[attr-defined]
        try:
            L.Trainer.fit(self.trainer, **arguments)
        except ProcessRaisedException as error:
            if "Autograd-and-Fork" not in str(error):
                raise
            raise PTQ4VMError(
                "PyTorch can't fork for several devices after this process has computed gradients. "
                "Restart the kernel, and run this fit before any fit on one device."
            ) from error

    def _runs_command_in_each_rank(self) -> bool:
        return False  # Lightning launches the ranks


class LoadedTrainer(L.Trainer):
    """Trainer whose :meth:`fit` also does the command's work: seed, checks, folder and W&B run."""

    command: DeferredFit | None = None

    def fit(
        self,
        model: L.LightningModule,
        train_dataloaders: Any = None,
        val_dataloaders: Any = None,
        datamodule: L.LightningDataModule | None = None,
        ckpt_path: str | Path | None = None,
        weights_only: bool | None = None,
    ) -> None:
        """Run the loaded fit. ``ckpt_path`` works like ``--ckpt_path``.

        Raises:
            PTQ4VMError: The trainer has run already, or gets another phase or a DataLoader.
        """
        command = self.command
        if command is None or model is not command.model:
            raise PTQ4VMError(
                "A trainer from load_fit runs only its own phase, and only once. Call load_fit "
                'again; to resume a stopped fit, add the option "ckpt_path": "last".'
            )
        given = [train_dataloaders, val_dataloaders, datamodule]
        data, *others = [each for each in given if each is not None] or [command.datamodule]
        if others or not isinstance(data, VideoMattingDataModule):
            raise PTQ4VMError(
                "A trainer from load_fit takes one VideoMattingDataModule. For a DataLoader, "
                "create a Trainer of your own."
            )
        if data is not command.datamodule:
            warnings.warn(
                "This fit uses your datamodule, but its config.yaml has the loaded data settings.",
                stacklevel=1,
            )
            command.datamodule = data
        command.proceed(datamodule=data, ckpt_path=ckpt_path, weights_only=weights_only)

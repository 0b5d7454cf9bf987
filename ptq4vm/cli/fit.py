"""Lightning's subcommands: fit, validate, test and predict."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.cli import LightningArgumentParser, LightningCLI
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from ptq4vm.cli.common import TRUST, console
from ptq4vm.cli.mistakes import ShortErrors
from ptq4vm.cli.own_files import configurations_in, find_classes_beside
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.files import owned
from ptq4vm.graph import FINAL_CHECKPOINT
from ptq4vm.phases import GACModule, PTQPhase
from ptq4vm.phases.callbacks import AlphaStrips, CalibrationHistograms, LoggedConfig, PromptStop
from ptq4vm.phases.checkpoints import WholeCheckpoints
from ptq4vm.phases.gac import find_start
from ptq4vm.phases.seeds import seeded_inside
from ptq4vm.phases.trainer_checks import usable_options
from ptq4vm.pipeline.fits import begin_fit_record, end_fit_record
from ptq4vm.pipeline.trainers import trainer_settings
from ptq4vm.reporting import WorkBar
from ptq4vm.reporting.run_folder import now


class _Parser(ShortErrors, LightningArgumentParser):
    """Lightning's parser, with short errors."""


class _CLI(LightningCLI):
    owns: ExitStack

    def init_parser(self, **kwargs: Any) -> LightningArgumentParser:
        """Return Lightning's parser with a warning in its help that a configuration is code."""
        return super().init_parser(epilog=TRUST, **kwargs)

    def __init__(self, *args: Any, bar: WorkBar, **kwargs: Any) -> None:
        self.bar, self._wanted, self._began = bar, kwargs["args"][0], now()
        super().__init__(*args, **kwargs)

    def subcommands(self) -> dict[str, set[str]]:  # type: ignore[override]
        """Return the one that was given, since every parser takes time to make."""
        return {self._wanted: LightningCLI.subcommands()[self._wanted]}

    def parse_arguments(self, parser: LightningArgumentParser, args: Any) -> None:
        """Parse the settings, and let ``seed_everything`` and ``data.seed`` stand for each other.

        If only one of them is given, the other one gets the same value.
        """
        super().parse_arguments(parser, args)
        given = parser.parse_args(args, defaults=False)[self._wanted]
        settings = self.config[self._wanted]
        if "seed_everything" not in given:
            settings.seed_everything = settings.data.seed % 2**32  # Lightning takes no larger one
        elif "data.seed" not in given and not isinstance(settings.seed_everything, bool):
            settings.data.seed = settings.seed_everything

    def _parse_ckpt_path(self) -> None:
        """Check early that the file is a checkpoint; no settings are read from it."""
        path = self.config[self.config.subcommand].get("ckpt_path")
        if path is not None and Path(path).is_file():
            WholeCheckpoints().load_checkpoint(path)

    def instantiate_trainer(self, **kwargs: Any) -> L.Trainer:
        """Create Lightning's Trainer with the phase's number of epochs, unless one is given.

        Lightning's configuration errors are raised as `PTQ4VMError`.
        """
        options = vars(self.config_init[self.subcommand].trainer)
        chosen = usable_options(options)
        kwargs |= {name: chosen[name] for name in ("accelerator", "devices") if name in chosen}
        epochs = options.get("max_epochs")
        if self.subcommand == "fit" and epochs is None and self.model.epochs is not None:
            kwargs["max_epochs"] = self.model.epochs
        with trainer_settings():
            trainer = super().instantiate_trainer(**kwargs)
        callbacks: list[L.Callback] = trainer.callbacks  # type: ignore[attr-defined]
        callbacks += [PromptStop(), _ResumeHint()]
        # Whatever the logger is; a configuration can name them too, with settings of its own.
        for kind in (AlphaStrips, CalibrationHistograms):
            if not any(isinstance(callback, kind) for callback in callbacks):
                callbacks.append(kind())
        return trainer

    def before_instantiate_classes(self) -> None:
        """Let a resumed global calibration start from the same checkpoint as before."""
        settings = self.config[self.subcommand]
        model = settings.model.init_args
        resumed = newest_checkpoint(settings.trainer.default_root_dir or ".", settings.ckpt_path)
        if resumed is not None and "checkpoint" in model and Path(model.checkpoint).is_dir():
            content = WholeCheckpoints().load_checkpoint(resumed)
            model.checkpoint = find_start(Path(model.checkpoint), content) or model.checkpoint

    def instantiate_classes(self) -> None:
        """Instantiate the classes and show the datamodule's progress on the bar."""
        super().instantiate_classes()
        arguments = self.config[self.subcommand].model.init_args
        self.model.arguments = arguments.as_dict()
        if isinstance(self.model, GACModule):
            # The newest one in a folder will be another one tomorrow.
            arguments.checkpoint = self.model.checkpoint
        if self.trainer.is_global_zero:
            self.datamodule.progress = self.bar

    def before_fit(self) -> None:
        """Check model, data and checkpoint before loggers write; print the resume point."""
        options = self.config_init[self.subcommand]
        path = find_checkpoint(self.trainer, str(self.subcommand), options.get("ckpt_path"))
        options["ckpt_path"] = path
        chosen_output = self.model.output
        self.folder = version_folder(self.trainer)
        self._use_folder(self.folder)
        message = self.model.check(self.trainer, self.datamodule, self.subcommand, path)
        if self.subcommand == "fit" and chosen_output is not None and self.trainer.is_global_zero:
            # Two fits with the same output would overwrite each other.
            self.owns.enter_context(owned(Path(chosen_output)))
        if message is not None:
            rank_zero_only(console.print)(message, soft_wrap=True)
        if self._records:
            begin_fit_record(self.folder, self.model, self.datamodule, self.trainer, self._began)

    before_validate = before_test = before_fit

    @property
    def _records(self) -> bool:
        """Whether this process writes a record of the fit, for `ptq4vm runs` and `compare`."""
        is_trial = self.trainer.fast_dev_run  # type: ignore[attr-defined]
        return self.subcommand == "fit" and self.trainer.is_global_zero and not is_trial

    def _use_folder(self, folder: Path) -> None:
        """Let configuration, checkpoints and quantized model be written to one folder."""
        if self.model.output is None:
            self.model.output = folder / FINAL_CHECKPOINT
        for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, LoggedConfig):
                callback.folder = folder
            if isinstance(callback, ModelCheckpoint) and callback.dirpath is None:
                callback.dirpath = str(folder / "checkpoints")

    def before_predict(self) -> None:
        """Disable the collection of predictions, which would exhaust memory.

        To write mattes to files, add :class:`ptq4vm.phases.callbacks.AlphaWriter`.
        """
        self.config_init["predict"]["return_predictions"] = False
        self.before_fit()

    def after_fit(self) -> None:
        """Print where the results are."""
        if not self.trainer.is_global_zero:
            return
        if self.trainer.fast_dev_run:  # type: ignore[attr-defined]
            console.print("fast_dev_run finished, nothing was written")
            return
        scores = self.trainer.callback_metrics
        if "val/mad_to_float" in scores:
            end_fit_record(self.folder, self.model, self.datamodule, self.trainer, scores)
            console.print(f"MAD to float     {scores['val/mad_to_float']:.2f} ×10⁻³")
        console.print(f"quantized model  {self.model.output}", soft_wrap=True)
        for path in saved_checkpoints(self.trainer):
            console.print(f"checkpoint       {path}", soft_wrap=True)
        for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, LoggedConfig):
                console.print(f"configuration    {callback.path}", soft_wrap=True)
        former = Path(self.trainer.default_root_dir, FINAL_CHECKPOINT)  # where it was in ptq4vm 0.1
        if former.is_file() and former.resolve() != Path(self.model.output).resolve():
            console.print(f"{former} is the model of an earlier fit", soft_wrap=True)
        console.print(
            f"To use the model: ptq4vm matte VIDEO --model {self.model.output} --alpha alpha.mp4",
            soft_wrap=True,
        )


class _ResumeHint(L.Callback):
    """Name of the last checkpoint, printed when a fit is interrupted or fails."""

    def on_exception(self, trainer: L.Trainer, *_: Any) -> None:
        paths = saved_checkpoints(trainer)
        if paths and trainer.is_global_zero:
            latest = max(paths, key=lambda path: path.stat().st_mtime)
            console.print(f"To resume, add --ckpt_path {latest}", soft_wrap=True)


def find_checkpoint(trainer: L.Trainer, stage: str, name: str | None) -> str | Path | None:
    """Return the path of the checkpoint that ``--ckpt_path`` names; None for none.

    ``last`` is the newest last.ckpt of all versions below ``default_root_dir``. Lightning looks for
    it in the new version's folder alone, and starts from the beginning if there is none.

    Raises:
        PTQ4VMError: There is none of this name.
    """
    newest = newest_checkpoint(trainer.default_root_dir, name)
    if newest is not None:
        return newest
    try:
        path = trainer._checkpoint_connector._select_ckpt_path(
            TrainerFn(stage), name, model_provided=True, model_connected=False
        )
    except ValueError as error:
        raise PTQ4VMError(f"--ckpt_path {name} can't be used: {error}") from error
    if name is not None and path is None:
        raise PTQ4VMError(
            f"There is no {name}.ckpt below {trainer.default_root_dir}. Give the checkpoint's path."
        )
    return path


def newest_checkpoint(folder: str | Path, name: str | Path | None) -> Path | None:
    """Return the file that ``--ckpt_path`` names; for ``last`` the newest one in a folder of fits.

    None if there is no such file, or for Lightning's other names.
    """
    if name == "last":
        saved = Path(folder).rglob("last*.ckpt")
        return max(saved, key=lambda path: path.stat().st_mtime, default=None)
    return Path(name) if name is not None and Path(name).is_file() else None


def version_folder(trainer: L.Trainer) -> Path:
    """Return the numbered folder of a run, such as ``lightning_logs/version_0``.

    A CSV or TensorBoard logger that writes below ``default_root_dir`` has one. Other loggers, such
    as W&B's, don't: the run then gets the next free number.
    """
    root = Path(trainer.default_root_dir).resolve()
    for logger in trainer.loggers:
        if isinstance(logger, CSVLogger | TensorBoardLogger):
            folder = Path(logger.log_dir)
            if folder.resolve().is_relative_to(root):
                return folder
    folder = Path(CSVLogger(trainer.default_root_dir, version=SLURMEnvironment.job_id()).log_dir)
    here = Path.cwd()
    return folder.relative_to(here) if folder.is_relative_to(here) else folder


def saved_checkpoints(trainer: L.Trainer) -> list[Path]:
    """Return the best and the last checkpoint that a fit has written."""
    paths: list[str] = []
    for callback in trainer.checkpoint_callbacks:  # type: ignore[attr-defined]
        if isinstance(callback, ModelCheckpoint):
            paths += [callback.best_model_path, callback.last_model_path]
    return [Path(path) for path in dict.fromkeys(paths) if Path(path).is_file()]


def run_lightning(args: list[str]) -> None:
    """Run Lightning's CLI with these arguments."""
    find_classes_beside(configurations_in(args))
    with ExitStack() as _CLI.owns, seeded_inside(), WorkBar(console=console) as bar:
        _CLI(
            PTQPhase,
            VideoMattingDataModule,
            subclass_mode_model=True,
            seed_everything_default=0,
            trainer_defaults={"num_sanity_val_steps": 0, "devices": 1},
            save_config_callback=LoggedConfig,
            save_config_kwargs={"save_to_log_dir": False},
            parser_kwargs={"parser_mode": "yaml"},
            parser_class=_Parser,
            args=args,
            bar=bar,
        )

"""The LightningCLI that the commands, ``load_fit`` and the rows of ``quantize`` share."""

import os
import warnings
from argparse import SUPPRESS
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as L
from jsonargparse import Namespace
from lightning.pytorch.cli import LightningArgumentParser, LightningCLI

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.deploy.dry_run import check_exportable
from ptq4vm.errors import PTQ4VMError
from ptq4vm.fit.checkpoints import (
    find_result,
    find_saved_fit,
    given_seed,
    load_result_,
    refuse_model_as_checkpoint,
)
from ptq4vm.fit.launch import start_other_ranks, trainer_settings
from ptq4vm.fit.resume import (
    Experiment,
    find_finished,
    find_requeued,
    find_resumed,
    find_stopped,
    remove_requeued,
)
from ptq4vm.fit.settings import (
    choose_models_,
    join_seeds,
    open_given_network,
    optimizer_settings,
    read_stopped,
    require_effect,
    with_stored_settings,
    write_choices_,
)
from ptq4vm.model_files import CONFIG
from ptq4vm.parsing.devices import print_processes
from ptq4vm.parsing.errors import ArgumentParser, ShortErrors
from ptq4vm.parsing.options import TRUST, console, split_print_config
from ptq4vm.parsing.sweeps import go_online_
from ptq4vm.phases import BlockReconstructionModule, GACModule, PTQPhase, SlimModule
from ptq4vm.phases.callbacks import LoggedConfig, PromptStop
from ptq4vm.phases.fitting.phase_checks import check_trainer, set_epochs
from ptq4vm.phases.fitting.progress import show_progress_
from ptq4vm.phases.fitting.requeue import is_restarted, requeue_on_signal
from ptq4vm.phases.fitting.trainer_checks import is_fast_dev_run, usable_options
from ptq4vm.phases.loggers import continue_wandb_run
from ptq4vm.phases.recording.callbacks import add_recording_
from ptq4vm.phases.recording.folder import claim_folder
from ptq4vm.phases.recording.record import describe_fit
from ptq4vm.phases.recording.summary import FitSummary
from ptq4vm.recipes import find_classes_beside
from ptq4vm.reporting.run_folder import read_record
from ptq4vm.settings.choices import Choice
from ptq4vm.settings.export import ExportOptions
from ptq4vm.settings.sources import read_sources
from ptq4vm.utils.files import locked
from ptq4vm.utils.overwrite import require_not_inputs, require_replaceable
from ptq4vm.utils.progress import print_notes
from ptq4vm.utils.terminal import format_command

_DRAWN = "PTQ4VM_PARENT_DRAWS"
"""Environment variable that marks the ranks which Lightning launches after the draw."""


class FitParser(ShortErrors, LightningArgumentParser):
    """Lightning's parser, with short errors, and with the settings of each phase in its help."""

    def format_help(self, *args: Any, **kwargs: Any) -> str:
        """Return Lightning's help, which names only the classes of the model, and their options."""
        texts = [super().format_help(*args, **kwargs)]
        for phase in (BlockReconstructionModule, GACModule, SlimModule):
            parser = ArgumentParser(usage=SUPPRESS, add_help=False)
            parser.add_class_arguments(phase, "model", fail_untyped=False)
            texts += [f"With --model {phase.__name__}:", parser.format_help()]
        return "\n".join(texts)


class PhaseCLI(LightningCLI):
    """Lightning's CLI for the phases.

    Args:
        args: subcommand and options.
        configurations: the user's config files. ``args`` may hold their content, not their paths.
    """

    resume_option = "--ckpt_path last"

    def __init__(self, args: list[str], configurations: Sequence[Path]) -> None:
        self.command = args[0]
        self._configurations = configurations
        self.saved_fit = find_saved_fit(configurations)
        """Folder of the fit whose ``config.yaml`` the command names."""
        self.result: Path | None = None
        """The model that ``saved_fit`` produced, if the command scores it."""
        super().__init__(
            PTQPhase,
            VideoMattingDataModule,
            subclass_mode_model=True,
            seed_everything_default=0,
            trainer_defaults={
                "num_sanity_val_steps": 0,
                "devices": 1,
                "enable_model_summary": False,
            },
            save_config_callback=LoggedConfig,
            save_config_kwargs={"save_to_log_dir": False},
            parser_class=FitParser,
            load_from_checkpoint_support=False,  # the phases serialize their own arguments
            args=args,
        )

    def subcommands(self) -> dict[str, set[str]]:  # type: ignore[override]
        """Build only the requested subcommand's parser, which saves a second."""
        return {self.command: LightningCLI.subcommands()[self.command]}

    def init_parser(self, **kwargs: Any) -> LightningArgumentParser:
        """Return Lightning's parser. Its help warns that a config file can run code."""
        return super().init_parser(epilog=TRUST, **kwargs)

    def add_arguments_to_parser(self, parser: LightningArgumentParser) -> None:
        """Add ``--base`` and ``--network``."""
        parser.add_argument(
            "--base", type=str | None, help="in a YAML file: path of the file with its defaults"
        )
        parser.add_argument(
            "--network",
            type=Choice | None,
            help="as for quantize: a name, or the path of a function that returns a network of "
            "your own, such as my_file.make",
        )

    def parse_arguments(self, parser: LightningArgumentParser, args: Any) -> None:
        """Parse the settings, with those of a stopped fit, and handle ``--print_config``."""
        argv, printing = split_print_config(args)
        sources = read_sources(argv)
        find_classes_beside(source.file for source in sources if source.file)
        given = parser.parse_args(argv, defaults=False)[self.command]
        self.experiment = Experiment.of(sources)
        self._find_checkpoint(given)
        scored = None if self.command == "fit" else self.resumed or self.result
        # Open the network first, since loading a checkpoint needs it.
        self.network = open_given_network(given, sources)
        stopped = read_stopped(self.resumed, is_fit=self.command == "fit")
        super().parse_arguments(parser, with_stored_settings(argv, given, stopped, self.resumed))
        settings = self.config[self.command]
        settings.base = None  # the base files are already in argv
        join_seeds(settings, given)
        require_effect(settings)
        go_online_(settings, argv)
        print_notes(choose_models_(settings, self.network, stopped, given_seed(given), scored))
        if printing:
            with suppress(PTQ4VMError, ValueError):  # without a model, those settings stay `auto`
                parts = Namespace(model=settings.model, data=settings.data)
                created = self._parser(self.command).instantiate(parts)
                write_choices_(settings, created.model, created.data)
            parser.parse_args([self.command, *printing], self.config, defaults=False)
        # Otherwise Lightning would silently override these settings with the checkpoint's values.
        settings.ckpt_path = None

    def _find_checkpoint(self, given: Namespace) -> None:
        """Find the Lightning checkpoint to load, or else the finished model to score."""
        root, name = given.get("trainer.default_root_dir") or ".", given.get("ckpt_path")
        is_fit = self.command == "fit"
        requeued = find_requeued(root, self.experiment, given.get("data.root")) if is_fit else None
        self.resume_from(requeued or name, root)
        if not is_fit and self.resumed is None and self.saved_fit is not None:
            self.result = find_result(self.saved_fit, given)

    def resume_from(self, name: str | Path | None, root: str | Path) -> None:
        """Choose the checkpoint that ``--ckpt_path`` names, among the fits in ``root``."""
        is_fit = self.command == "fit"
        self.resumed: str | None = find_resumed(root, name, self.experiment, self.saved_fit, is_fit)
        refuse_model_as_checkpoint(self.resumed, self.command)

    def instantiate_trainer(self, **kwargs: Any) -> L.Trainer:
        """Create the Trainer on usable devices, and add the standard callbacks."""
        options = usable_options(vars(self.config_init[self.command].trainer))
        kwargs |= {name: options[name] for name in ("accelerator", "devices")}
        with trainer_settings():
            trainer = super().instantiate_trainer(**kwargs)
        trainer.callbacks.append(PromptStop())  # type: ignore[attr-defined]
        self.record = add_recording_(trainer, self._summary())
        return trainer

    def _summary(self) -> FitSummary:
        return FitSummary(partial(format_command, "--ckpt_path"), in_python=False)

    def after_instantiate_classes(self) -> None:
        """Pass the config to the phase, and store what the phase has chosen in it."""
        settings = self.config[self.command]
        self.model.arguments = settings.model.init_args.as_dict()
        self.model.optimizer_settings = optimizer_settings(settings)
        write_choices_(settings, self.model, self.datamodule)
        if self.command == "fit":
            set_epochs(self.model, self.trainer)
        if self.result is not None:
            load_result_(self.model, self.result)
        if settings.network is not None and self.network != self.model.network.name:
            raise PTQ4VMError(
                f"--network is {self.network}, but the fit starts from a model of "
                f"{self.model.network.name}. Name another with --model.checkpoint."
            )

    def fit(self, **arguments: Any) -> None:
        """Fit, then remove SLURM requeue checkpoints so that the next job won't resume them."""
        root = self.trainer.default_root_dir
        with self._running() as locks:
            if is_restarted() and not is_fast_dev_run(self.trainer):
                described = describe_fit(self.model, self.datamodule, self.trainer)
                if folder := find_finished(root, described):
                    print_notes([f"skipped     this job had finished {folder} before its requeue"])
                    return
            self._run(locks, arguments)
        if self.trainer.is_global_zero:
            # Use trainer.ckpt_path, since Lightning may have found a checkpoint in the root itself.
            remove_requeued(root, self.trainer.ckpt_path, self.experiment)

    def validate(self, **arguments: Any) -> None:
        """Run the model on the evaluation clips."""
        with self._running() as locks:
            self._run(locks, arguments)

    test = validate

    def predict(self, **arguments: Any) -> None:
        """Predict without collecting the mattes, which would exhaust memory.

        To write mattes to files, add :class:`ptq4vm.phases.callbacks.AlphaWriter`.
        """
        with self._running() as locks:
            self._run(locks, {**arguments, "return_predictions": False})

    @contextmanager
    def _running(self) -> Iterator[ExitStack]:
        """Handle SLURM's requeue signal, and yield a stack for the command's file locks."""
        with requeue_on_signal(vars(self.config_init[self.command].trainer)), ExitStack() as locks:
            yield locks

    def _run(self, locks: ExitStack, arguments: dict[str, Any]) -> None:
        self.config[self.command].ckpt_path = self.resumed
        parent_draws = _DRAWN in os.environ
        if not parent_draws:
            os.environ[_DRAWN] = "1"
            locks.callback(os.environ.pop, _DRAWN)
        show_progress_(self.trainer, self.datamodule)
        if self._runs_command_in_each_rank():
            self._start_ranks()
        if self.trainer.is_global_zero:
            self._prepare(locks)
        elif not parent_draws:
            # Under srun and torchrun, waiting for rank 0 could exceed the group's timeout.
            self.model.check(self.trainer, self.datamodule, self.command, self.resumed)
        self._call_trainer(**{**arguments, "ckpt_path": self.resumed})

    def _call_trainer(self, **arguments: Any) -> None:
        getattr(self.trainer, self.command)(**arguments)

    def _start_ranks(self) -> None:
        """Launch the other ranks, which do their imports while this one prepares the folder."""
        # Check before the launch, or every rank would print the same error.
        check_trainer(self.model, self.trainer, self.command)
        cluster = self.trainer.strategy.cluster_environment  # type: ignore[attr-defined]
        if not cluster.creates_processes_externally:
            # Drawing sequences may take longer than the 30 minutes that a launched rank waits.
            self.model.check(self.trainer, self.datamodule, self.command, self.resumed)
        start_other_ranks(self.trainer)

    def _prepare(self, locks: ExitStack) -> None:
        """Check model, data and checkpoint before anything is written; then choose the folder."""
        print_processes(self.trainer, self.datamodule if self.command == "fit" else None)
        message = self.model.check(self.trainer, self.datamodule, self.command, self.resumed)
        if is_fast_dev_run(self.trainer):
            return
        if self.command == "fit" and self.model.output is not None:
            # Two fits with the same output would overwrite each other.
            locks.enter_context(locked(Path(self.model.output)))
        message = message or self._describe_weights()
        self._use_folder()
        if self.command == "fit":
            self._try_export()
            for line in self.datamodule.describe(self.model.needs_many_people):
                console.print(line, soft_wrap=True)
        if message is not None:
            console.print(message, soft_wrap=True)
        is_resumed = self.command == "fit" and self.resumed is not None
        earlier = read_record(Path(str(self.resumed)).parent.parent) if is_resumed else {}
        continue_wandb_run(self.trainer.loggers, earlier.get("wandb_run"))

    def _runs_command_in_each_rank(self) -> bool:
        """Return True if each rank reruns the command; False for one process, spawn or fork."""
        strategy = self.config[self.command].trainer.strategy
        launcher = self.trainer.strategy.launcher
        is_copy = launcher is None or launcher.is_interactive_compatible or "spawn" in str(strategy)
        return not is_copy

    def _describe_weights(self) -> str | None:
        """If no ``--ckpt_path`` is given, name the scored weights or a fit that could resume."""
        if self.command == "fit":
            stopped = find_stopped(self.trainer.default_root_dir, self.experiment)
            advice = f"To resume that fit instead, add {self.resume_option}"
            return f"unfinished  {stopped} has the same options. {advice}" if stopped else None
        if self.result is not None:
            return f"weights of {self.result}, the result of this fit"
        if isinstance(self.model, GACModule):
            advice = "For the result of a fit, give its config.yaml or --ckpt_path"
            return f"weights of {self.model.checkpoint}, without a step of GAC. {advice}"
        return None

    def _try_export(self) -> None:
        try:
            check_exportable(self.model.teacher, ExportOptions(self.model.hparams.get("target")))
        except Exception as error:  # a custom network may raise anything
            reason = str(error).partition("\n")[0].removesuffix(", or add --export false.")
            warnings.warn(f"The model of this fit will run only in PyTorch. {reason}", stacklevel=1)

    def _use_folder(self) -> None:
        """Claim the folder of the command, and save the config there."""
        if self.command == "fit":
            folder = self.record.claim(self.trainer, self.model)
            self.record.facts = {
                "experiment": self.experiment.key,
                "options": self.experiment.options,
            }
        else:
            folder = claim_folder(self.trainer)
        if "settings" not in read_record(folder):
            require_not_inputs([folder / CONFIG], self._configurations)
            require_replaceable([folder / CONFIG], _is_saved_config)
        self.model.requeue_folder = folder / "checkpoints"
        for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, LoggedConfig):
                callback.folder = folder


def _is_saved_config(path: Path) -> bool:
    return path.read_bytes().startswith(b"# lightning.pytorch==")

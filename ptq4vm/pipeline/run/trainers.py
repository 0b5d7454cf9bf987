"""Lightning trainers of a run, made with the user's options and loggers."""

from collections.abc import Iterable, Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

import lightning.pytorch as L
from lightning.fabric import Fabric
from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from lightning.pytorch.callbacks import ProgressBar
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy

from ptq4vm.errors import PTQ4VMError
from ptq4vm.fit.launch import trainer_settings
from ptq4vm.phases.callbacks import ResultLog
from ptq4vm.phases.fitting.trainer_checks import usable_options
from ptq4vm.utils import distributed


class Trainers:
    """Factory for Trainers that share the same options.

    Args:
        options: options of Lightning's Trainer. A value of None selects the default.

    Raises:
        PTQ4VMError: The options ask for ``fast_dev_run``, half precision, a GPU that PyTorch can't
            use, or a strategy that forks or spawns.
    """

    def __init__(self, options: dict[str, Any]) -> None:
        if options.get("fast_dev_run"):
            raise PTQ4VMError(
                "fast_dev_run writes no model, which the next step needs. For a quick try, set a "
                "small scale instead, such as --scale 1/1000."
            )
        self.options = usable_options(options)
        self._devices: dict[str, Any] = {"devices": 1}
        for name in ("accelerator", "devices", "num_nodes", "strategy"):
            if self.options.get(name) is not None:
                self._devices[name] = self.options[name]
        self._reject_fork_and_spawn()

    def _fabric(self) -> Fabric:
        """Return a Fabric on the Trainer's devices. It refuses the Trainer's strategy objects."""
        strategy = self._devices.get("strategy", "auto")
        if isinstance(strategy, DDPStrategy):
            # Lightning has no public names for the timeout and the start method.
            strategy = FabricDDPStrategy(
                cluster_environment=strategy.cluster_environment,
                process_group_backend=strategy.process_group_backend,
                timeout=strategy._timeout,
                start_method=strategy._start_method,
            )
        return Fabric(**{**self._devices, "strategy": strategy})

    def _reject_fork_and_spawn(self) -> None:
        """Reject fork and spawn strategies: their workers last for one fit, not the whole run."""
        with trainer_settings():
            launcher = self._fabric().strategy.launcher
        is_forked = launcher is not None and launcher.is_interactive_compatible
        strategy = self._devices.get("strategy")
        if is_forked or "spawn" in str(getattr(strategy, "_start_method", strategy)):
            raise PTQ4VMError(
                "quantize can't use several devices in a notebook, nor with ddp_spawn. Run it as a "
                "command, also from a cell: !ptq4vm quantize --data CLIPS --trainer.devices "
                f"{self._devices['devices']}"
            )

    def launch(self) -> None:
        """Start the other ranks if the options ask for several; each runs the whole command."""
        with trainer_settings((ValueError, TypeError)):
            self._fabric().launch()
        distributed.introduce()

    def loggers(self) -> list[Any]:
        """Return the user's loggers. Unlike the run's CSV logger, they also get the row scores."""
        loggers = self.options.get("logger")
        if not loggers or loggers is True:
            return []
        return loggers if isinstance(loggers, list) else [loggers]

    def callbacks(self) -> list[Any]:
        """Return the user's callbacks."""
        return list_callbacks(self.options)

    def make(self, folder: Path, callbacks: Iterable[L.Callback], **options: Any) -> L.Trainer:
        """Return a trainer with these :meth:`arguments`."""
        with trainer_settings():
            return L.Trainer(**self.arguments(folder, callbacks, **options))

    def arguments(
        self, folder: Path, callbacks: Iterable[L.Callback], **options: Any
    ) -> dict[str, Any]:
        """Return the arguments of a trainer.

        Args:
            folder: folder of its checkpoints and losses.
            callbacks: callbacks that run after the user's. The user's `ResultLog` is left out: it
                is called at the end of the run, and would upload the model of every phase here.
            options: options of Lightning's Trainer, which take precedence over the user's.
        """
        users_callbacks = [
            callback for callback in self.callbacks() if not isinstance(callback, ResultLog)
        ]
        settings = {
            "devices": 1,
            "enable_model_summary": False,
            "log_every_n_steps": 10,
            **{key: value for key, value in self.options.items() if value is not None},
            # The report plots the losses from this CSV. Each launch writes a new version.
            "logger": [*self.loggers(), CSVLogger(folder.parent, name=folder.name)],
            **options,
            "default_root_dir": folder,
            "callbacks": [*users_callbacks, *callbacks],
        }
        if settings.get("enable_progress_bar") is False:  # Lightning refuses a user's bar then
            kept = [each for each in settings["callbacks"] if not isinstance(each, ProgressBar)]
            settings["callbacks"] = kept
        if "strategy" in settings:
            settings["strategy"] = deepcopy(settings["strategy"])  # a Trainer takes it over
        return settings


def list_callbacks(options: Mapping[str, Any]) -> list[Any]:
    """Return the callbacks among a Trainer's options."""
    callbacks = options.get("callbacks") or []
    return [callbacks] if isinstance(callbacks, L.Callback) else [*callbacks]

"""The fit of a row: its configuration, loaded and run by the code of `load_fit`."""

import json
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import yaml
from lightning.pytorch.cli import LightningCLI

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.fit.launch import trainer_settings
from ptq4vm.fit.loader import DeferredFit
from ptq4vm.fit.python_options import PythonOptions
from ptq4vm.model_files import CONFIG
from ptq4vm.models.registry import origin_of
from ptq4vm.phases.callbacks import LoggedConfig
from ptq4vm.phases.fitting.resume_fingerprint import TRAINER_OPTIONS, to_jsonable
from ptq4vm.phases.fitting.seeds import SEEDS
from ptq4vm.pipeline.run.trainers import list_callbacks
from ptq4vm.settings.fit_files import SHARED
from ptq4vm.utils import distributed
from ptq4vm.utils.files import atomic_write

_KEPT = ("accelerator", "devices", "num_nodes", "deterministic", *TRAINER_OPTIONS)
"""Options of the run's trainer that ``config.yaml`` gets. Loggers and callbacks are objects."""


class RowFit(DeferredFit):
    """A loaded fit that leaves devices, loggers, scoring and printing to its run.

    Args:
        config: configuration of the fit, without clips.
        network: options that give it the float network, which may be an object.
        run_trainer: options of the run's trainer. Those in ``config`` take precedence.
        seed: seed of the run's clips.
    """

    def __init__(
        self,
        config: Mapping[str, Any],
        network: Mapping[str, Any],
        run_trainer: Mapping[str, Any],
        seed: int,
    ) -> None:
        self._row = to_jsonable({"seed_everything": seed % SEEDS, **config})
        self._run_trainer = run_trainer
        options = PythonOptions(network)
        super().__init__([f"--config={json.dumps(self._row)}", *options.argv], [], options)

    def instantiate_trainer(self, **kwargs: Any) -> L.Trainer:
        """Create the Trainer with the run's options, and with the callbacks of both."""
        own = self._row.get("trainer", {})
        options = {name: value for name, value in self._run_trainer.items() if name not in own}
        of_row = vars(self.config_init["fit"].trainer)
        options["callbacks"] = [*list_callbacks(of_row), *self._run_trainer["callbacks"]]
        with trainer_settings():
            trainer = LightningCLI.instantiate_trainer(self, **options)
        callbacks = trainer.callbacks  # type: ignore[attr-defined]
        callbacks[:] = [each for each in callbacks if not isinstance(each, LoggedConfig)]
        return trainer

    def use_clips(self, clips: VideoMattingDataModule, scaled: Callable[[int], int]) -> None:
        """Take the run's clips, in the fit's own batches, and shorten the fit by ``scaled``."""
        own = self.datamodule
        steps, total = own.steps_per_epoch, own.global_batch_size
        if self.model.epochs is not None:  # each block has one epoch
            steps = steps and scaled(steps)
        elif self.trainer.max_epochs not in (None, -1):
            self.trainer.fit_loop.max_epochs = scaled(self.trainer.max_epochs)
        self.datamodule = clips.batches(scaled(own.batch_size), steps, total and scaled(total))

    def write_config(self, folder: Path) -> None:
        """Write the ``config.yaml`` with which `ptq4vm fit` repeats this fit."""
        phase, data, row = self.model, self.datamodule, self._row
        trainer = {name: x for name in _KEPT if (x := self._run_trainer.get(name)) is not None}
        trainer |= row.get("trainer", {})
        trainer["devices"] = trainer.get("devices") or distributed.world_size()
        # Keep the repeated fit outside the run folder, which would otherwise hold several models.
        trainer["default_root_dir"] = f"runs/{folder.parent.name}_{folder.name}"
        trainer["max_epochs"] = None if phase.epochs else self.trainer.max_epochs
        trainer["check_val_every_n_epoch"] = 1000
        arguments = self._plain_settings.model.init_args
        chosen = {name: value for name, value in phase.hparams.items() if name in arguments}
        given = {name: x for name, x in row["model"]["init_args"].items() if name not in SHARED}
        clips = {name: value for name, value in data.hparams.items() if name != "seed"}
        if data.seed >= SEEDS:
            clips["seed"] = data.seed
        model = {**row["model"], "init_args": given | chosen}
        config = {**row, "model": model, "data": clips, "trainer": trainer}
        if (origin := origin_of(phase.network.name)) is not None:
            config["network"] = origin
            if chosen.get("weights", "") is None:
                del model["init_args"]["weights"]  # a custom network brings its own weights
        with atomic_write(folder / CONFIG) as part:
            part.write_text(yaml.safe_dump(to_jsonable(config), sort_keys=False), encoding="utf-8")

    def _prepare(self, locks: ExitStack) -> None:
        """Do nothing: the run has checked the fit, described its clips and locked its folder."""

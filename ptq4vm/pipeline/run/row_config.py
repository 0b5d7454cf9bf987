"""Write the config file with which `ptq4vm fit` reproduces one method of a `quantize` run."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.models.registry import origin_of
from ptq4vm.phases import PTQPhase
from ptq4vm.phases.fitting.resume_fingerprint import TRAINER_OPTIONS, to_jsonable
from ptq4vm.phases.fitting.seeds import SEEDS
from ptq4vm.utils import distributed
from ptq4vm.utils.files import atomic_write

CONFIG = "config.yaml"
_KEPT = ("accelerator", "devices", "num_nodes", "deterministic", *TRAINER_OPTIONS)
"""Trainer options to copy to the config. Loggers and callbacks are objects, so they are omitted."""


def write_fit_config(
    folder: Path,
    phase: PTQPhase,
    data: VideoMattingDataModule,
    options: Mapping[str, Any],
    epochs: int | None,
) -> None:
    """Write ``config.yaml`` into the folder of a row.

    Args:
        folder: folder of the row's fit, ``RUN/BITS/ROW``.
        phase: the phase to fit.
        data: the datamodule of the fit.
        options: options of the run's trainer.
        epochs: number of epochs; None if the phase decides it.
    """
    trainer = {name: options[name] for name in _KEPT if options.get(name) is not None}
    trainer.setdefault("devices", distributed.world_size())
    # Keep the reproduced fit outside the run folder, which would otherwise hold several models.
    trainer["default_root_dir"] = f"runs/{folder.parent.name}_{folder.name}"
    trainer |= {"max_epochs": epochs, "check_val_every_n_epoch": 1000}
    arguments = dict(phase.hparams)
    if (origin := origin_of(phase.network.name)) is not None and arguments["weights"] is None:
        del arguments["weights"]  # a custom network brings its own weights
    model = {"class_path": f"ptq4vm.phases.{type(phase).__name__}", "init_args": arguments}
    clips = {name: value for name, value in data.hparams.items() if name != "seed"}
    seed = data.seed % SEEDS
    if seed != data.seed:
        clips["seed"] = data.seed
    config = {"seed_everything": seed, "model": model, "data": clips, "trainer": trainer}
    if origin is not None:
        config["network"] = origin
    with atomic_write(folder / CONFIG) as part:
        part.write_text(yaml.safe_dump(to_jsonable(config), sort_keys=False), encoding="utf-8")

"""`load_fit`: the fits of the command line, for scripts and notebooks."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch
from lightning.pytorch.accelerators import CUDAAccelerator

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.fitting.base import PTQPhase
from ptq4vm.parsing.argv import normalize_arguments
from ptq4vm.pipeline.lightning_cli.phase_cli import PhaseCLI
from ptq4vm.pipeline.lightning_cli.python_options import PythonOptions
from ptq4vm.utils.quiet import quiet_lightning, short_warnings
from ptq4vm.utils.seeds import isolated_seed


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
    with isolated_seed(), short_warnings(), quiet_lightning():
        argv, configurations = normalize_arguments("fit", argv)
        cli = PhaseCLI("fit", argv, configurations, given)
    _require_forkable(cli.trainer)
    return cli.model, cli.datamodule, cli.trainer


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

"""Checks that a Trainer suits a phase, before any work starts."""

import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import lightning.pytorch as L
import torch
from lightning.fabric.plugins import TorchCheckpointIO
from lightning.pytorch.callbacks import (
    BaseFinetuning,
    BatchSizeFinder,
    EarlyStopping,
    LearningRateFinder,
    ModelPruning,
    SpikeDetection,
    StochasticWeightAveraging,
    WeightAveraging,
)
from lightning.pytorch.strategies import DDPStrategy

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.devices import usable_accelerator, usable_devices
from ptq4vm.phases.fitting.checkpoints import WholeCheckpoints

if TYPE_CHECKING:
    from ptq4vm.phases.base import PTQPhase

_REFUSED = {
    BaseFinetuning: "the phase decides which parameters learn",
    BatchSizeFinder: "its trial steps would change the model",
    LearningRateFinder: "its trial steps would change the model",
    ModelPruning: "weights on a grid can't be masked afterwards",
    StochasticWeightAveraging: "it replaces the learning rates; GAC has the setting `average`",
}
"""Lightning's callbacks that no phase can run, with the reasons."""


def check_trainer(phase: "PTQPhase", trainer: L.Trainer, stage: str) -> None:
    """Check the options of a Trainer.

    Raises:
        PTQ4VMError: an option doesn't suit the phase, or the output exists.
    """
    strategy = trainer.strategy
    if trainer.world_size > 1 and not isinstance(strategy, DDPStrategy):
        raise PTQ4VMError(
            f"{type(strategy).__name__} is not supported on {trainer.world_size} devices. "
            "Set the Trainer's `strategy` to ddp (--trainer.strategy ddp)."
        )
    require_float32(trainer.precision)
    if type(strategy.checkpoint_io) is TorchCheckpointIO:  # Lightning's default
        strategy.checkpoint_io = WholeCheckpoints()
    if stage != "fit":
        return
    set_epochs(phase, trainer)
    check_callbacks(phase, trainer)
    if not phase.has_chosen_output:
        require_new_output(phase, trainer)


def require_new_output(phase: "PTQPhase", trainer: L.Trainer) -> None:
    """Raise a PTQ4VMError if a fit would overwrite a model."""
    if phase.writes(trainer) and Path(phase.output).exists():  # type: ignore[arg-type]
        raise PTQ4VMError(
            f"{phase.output} exists already. Remove it, or choose another `output` (--model.output "
            "in a command). Without one, a fit writes into a new folder."
        )


def require_unused(trainer: L.Trainer) -> None:
    """Raise a PTQ4VMError if a new fit would continue the step count of an earlier fit."""
    if trainer.ckpt_path is None and (trainer.global_step or trainer.current_epoch):
        raise PTQ4VMError(
            "This Trainer has counted the steps of an earlier fit, and would skip as many in this "
            "one. Create a new Trainer for each fit."
        )


def usable_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a Trainer's options, with the accelerator and the devices that PyTorch can use.

    Call this before the data are prepared, which may take hours.

    Raises:
        PTQ4VMError: The precision isn't float32, a GPU is named that can't be used, or srun has
            started processes in a way that Lightning doesn't support.
    """
    require_float32(options.get("precision"))
    if _will_fork(options):  # testing a GPU starts CUDA, which forked processes then can't use
        _use_tasks_of_srun(has_several_devices=True)
        return dict(options)
    accelerator = usable_accelerator(options.get("accelerator"))
    chosen = {**options, "accelerator": accelerator}
    if accelerator != "cpu" and "devices" in options:
        chosen["devices"] = usable_devices(options["devices"])
    _use_tasks_of_srun(_has_several_devices(chosen))
    return chosen


def _will_fork(options: Mapping[str, Any]) -> bool:
    """Return whether Lightning forks its ranks, as it does for several devices in a notebook."""
    if str(options.get("strategy")).startswith(("ddp_fork", "ddp_notebook")):
        return True
    is_interactive = hasattr(sys, "ps1") or bool(sys.flags.interactive)
    return is_interactive and _has_several_devices(options)


def _has_several_devices(options: Mapping[str, Any]) -> bool:
    """Return whether a Trainer's options ask for several devices of this machine."""
    devices = str(options.get("devices") or 1)
    if devices in ("auto", "-1"):
        return options.get("accelerator") != "cpu" and torch.cuda.device_count() > 1
    return int(devices) > 1 if devices.isdigit() else len(re.findall(r"\d+", devices)) > 1


def _use_tasks_of_srun(has_several_devices: bool) -> None:
    """Hide SLURM from Lightning if it would expect processes that srun hasn't started.

    Users often request cores with ``--ntasks=4``, or two GPUs with one task. Lightning would then
    refuse to start, wait for missing processes, or use one GPU. With SLURM hidden, Lightning
    launches the processes itself.

    Raises:
        PTQ4VMError: srun has started processes that Lightning can't assign to machines.
    """
    if "TORCHELASTIC_RUN_ID" in os.environ:  # torchrun has started the processes
        return
    count = os.environ.get("SLURM_STEP_NUM_TASKS", "1")  # only srun sets this variable
    if count == "1":
        if has_several_devices or os.environ.get("SLURM_NTASKS", "1") != "1":
            os.environ.pop("SLURM_NTASKS", None)  # Lightning detects SLURM by this variable
    elif "SLURM_NTASKS_PER_NODE" not in os.environ:
        raise PTQ4VMError(
            f"srun started {count} processes by --ntasks. For one process with {count} cores, set "
            f"--ntasks=1 --cpus-per-task={count}; for several processes, --ntasks-per-node."
        )


def require_float32(precision: object) -> None:
    """Check that a Trainer's precision is float32 in any spelling, or None for the default.

    Quantized layers accumulate integers up to 2^24. float16 overflows above 65,504, which would
    make alpha NaN, and bfloat16 rounds the sums.

    Raises:
        PTQ4VMError: The precision isn't float32.
    """
    if precision not in (None, 32, "32", "32-true"):
        raise PTQ4VMError(
            f"precision {precision} is not supported, since integer codes must be exact. "
            "Leave the Trainer's `precision` out (--trainer.precision)."
        )


def is_fast_dev_run(trainer: L.Trainer) -> bool:
    """Return whether the trainer has ``fast_dev_run``."""
    return bool(trainer.fast_dev_run)  # type: ignore[attr-defined]


def set_epochs(phase: "PTQPhase", trainer: L.Trainer) -> None:
    """Give a Trainer without a limit the phase's number of epochs; raise if they conflict."""
    epochs = phase.epochs
    if epochs is None:
        if trainer.max_epochs is None and trainer.max_steps == -1:
            phase.chosen["max_epochs"] = phase.defaults()["max_epochs"]
            trainer.fit_loop.max_epochs = phase.chosen["max_epochs"]
        elif trainer.max_epochs == trainer.max_steps == -1:
            raise PTQ4VMError(
                "The fit needs an end, since the learning rate decays over all epochs. Set the "
                "Trainer's `max_epochs` (--trainer.max_epochs), or leave it out."
            )
    elif is_fast_dev_run(trainer):
        # Run one step per epoch and validate at the end. Lightning would stop after the first step.
        trainer.fit_loop.epoch_loop.max_steps = -1
        trainer.check_val_every_n_epoch = epochs
        trainer.fit_loop.max_epochs = epochs
    elif trainer.max_epochs in (None, -1, epochs):
        trainer.fit_loop.max_epochs = epochs
    else:
        require_unused(trainer)  # an earlier fit may have set max_epochs
        raise PTQ4VMError(
            f"max_epochs must be {epochs}, got {trainer.max_epochs}: the fit has one epoch per "
            "block, and several for a retrained part. Leave it out; in Python, pass phase.epochs. "
            "To train longer, raise steps_per_epoch of the data."
        )


def max_epochs(trainer: L.Trainer) -> int:
    """Return the number of epochs; -1 if only the steps are limited."""
    return -1 if trainer.max_epochs is None else trainer.max_epochs


def check_callbacks(phase: "PTQPhase", trainer: L.Trainer) -> None:
    """Refuse callbacks that can't work with a phase."""
    for callback in trainer.callbacks:  # type: ignore[attr-defined]
        reasons = [reason for kind, reason in _REFUSED.items() if isinstance(callback, kind)]
        if type(callback) is WeightAveraging and callback is not phase.averaging:
            reasons.append("it can't average the quantizers' flags; GAC has the setting `average`")
        if phase.epochs is not None:
            if isinstance(callback, SpikeDetection):
                reasons.append("each block has a loss of another size")
            if isinstance(callback, EarlyStopping):
                reasons.append("there is no model to monitor before the last block")
            if isinstance(callback, WeightAveraging):
                reasons.append("each block is final when the next one begins")
        if reasons:
            raise PTQ4VMError(
                f"{type(phase).__name__} can't run with this {type(callback).__name__}: "
                f"{reasons[0]}. Leave it out."
            )

"""Checks of a Trainer's options that hold for every phase."""

import os
import re
from collections.abc import Mapping
from typing import Any

import lightning.pytorch as L
import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.devices import require_usable_gpu


def require_unused(trainer: L.Trainer) -> None:
    """Raise a PTQ4VMError if a new fit would continue the step count of an earlier fit."""
    if trainer.ckpt_path is None and (trainer.global_step or trainer.current_epoch):
        raise PTQ4VMError(
            "This Trainer has counted the steps of an earlier fit, and would skip as many in this "
            "one. Create a new Trainer for each fit."
        )


def require_usable_gpus(trainer: L.Trainer) -> None:
    """Raise a PTQ4VMError if PyTorch can't use one of the trainer's GPUs. This starts CUDA."""
    if trainer.strategy.root_device.type == "cuda":
        for number in trainer.device_ids:
            require_usable_gpu(number)


def check_options(options: Mapping[str, Any]) -> None:
    """Check a Trainer's options before it is created, and settle who starts its processes.

    Raises:
        PTQ4VMError: The precision isn't float32, or srun has started processes in a way that
            Lightning doesn't support.
    """
    require_float32(options.get("precision"))
    _use_tasks_of_srun(_has_several_devices(options))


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


def max_epochs(trainer: L.Trainer) -> int:
    """Return the number of epochs; -1 if only the steps are limited."""
    return -1 if trainer.max_epochs is None else trainer.max_epochs


def total_steps(trainer: L.Trainer) -> int:
    """Return the number of steps over which a learning rate decays.

    Raises:
        PTQ4VMError: The number of steps is unknown.
    """
    steps = trainer.estimated_stepping_batches
    if steps < 0 and trainer.limit_train_batches != 0:
        raise PTQ4VMError(
            "The DataLoader has no length, but the learning rate decays over all steps. Give the "
            "Trainer max_steps, or limit_train_batches."
        )
    return max(1, int(steps))

"""Reads and sets a fit's resume position (epoch and batch) in Lightning's progress counters."""

from collections.abc import Mapping
from typing import Any

from ptq4vm.errors import PTQ4VMError

_STAGES = ("ready", "started", "processed", "completed")
"""Lightning's counters for epochs and batches, in the order it increments them."""


def resume_position(checkpoint: Mapping[str, Any]) -> tuple[int, int]:
    """Return the epoch at which a fit resumes, and the number of its finished batches.

    Raises:
        PTQ4VMError: the checkpoint lacks the progress.
    """
    try:
        loops = checkpoint["loops"]["fit_loop"]
        epochs = loops["epoch_progress"]["total"]
        batches = loops["epoch_loop.batch_progress"]
        epoch = int(epochs["processed"])
        done = int(batches["current"]["processed"])
        if epochs["ready"] <= epoch:  # saved between epochs
            return epoch, 0
        if not batches["is_last_batch"] or done < batches["current"]["ready"]:
            return epoch, done
        # Until an epoch has started, the batch counters refer to the previous epoch.
        return int(epochs["started"]), 0
    except (KeyError, TypeError, ValueError) as error:
        raise PTQ4VMError(
            f"The checkpoint lacks the progress of its fit ({error!r}). Start again without a "
            "checkpoint."
        ) from error


def set_position_(checkpoint: dict[str, Any], epoch: int, batches: int) -> None:
    """Edit a checkpoint in place so that the fit resumes in ``epoch``, after ``batches`` batches.

    Lightning infers from its counters which hook saved a checkpoint. After some hooks, it skips
    ``on_train_epoch_start``, loses batches, or miscounts the epochs of later checkpoints. With the
    counters set here, it starts the epoch normally and skips the finished batches.
    """
    loops = checkpoint["loops"]["fit_loop"]
    epochs = dict.fromkeys(_STAGES, epoch)
    if batches > 0:
        epochs["ready"] += 1
    loops["epoch_progress"] = {"total": epochs, "current": dict(epochs)}

    total = loops["epoch_loop.batch_progress"]["total"]["processed"]
    loops["epoch_loop.batch_progress"] = {
        "total": dict.fromkeys(_STAGES, total),
        "current": dict.fromkeys(_STAGES, batches),
        "is_last_batch": False,
    }
    loops["epoch_loop.state_dict"] = {"_batches_that_stepped": checkpoint["global_step"]}
    loops.pop("epoch_loop.val_loop.batch_progress", None)  # no validation is under way
    checkpoint["epoch"] = epoch

"""Create and launch Trainers, with short errors for the settings that Lightning refuses."""

from collections.abc import Iterator
from contextlib import contextmanager

import lightning.pytorch as L
from lightning.pytorch.strategies.launchers import _SubprocessScriptLauncher

from ptq4vm.errors import PTQ4VMError


def runs_command_in_each_rank(trainer: L.Trainer) -> bool:
    """Return True if each rank reruns the command; False for one process, spawn or fork."""
    return isinstance(trainer.strategy.launcher, _SubprocessScriptLauncher)


def start_other_ranks(trainer: L.Trainer) -> None:
    """Launch the other ranks now, instead of waiting for Lightning to do so in ``fit``.

    Raises:
        PTQ4VMError: The devices don't match the tasks of a SLURM job.
    """
    with trainer_settings((ValueError,)):
        trainer.strategy.launcher.launch(lambda: None, trainer=trainer)  # type: ignore[union-attr]


@contextmanager
def trainer_settings(
    kinds: tuple[type[Exception], ...] = (ValueError, TypeError, RuntimeError),
) -> Iterator[None]:
    """Re-raise Lightning's configuration errors as `PTQ4VMError`.

    Args:
        kinds: exception types to convert. The default suits the Trainer constructor. Omit
            RuntimeError when launching processes, where it may be unrelated to the settings.
    """
    try:
        yield
    except kinds as error:
        raise PTQ4VMError(f"Lightning refuses the trainer's settings: {error}") from error

"""Lightning's subcommands: fit, validate, test and predict."""

from collections.abc import Sequence
from pathlib import Path

from ptq4vm.fit.command import run_command
from ptq4vm.fit.phase_cli import PhaseCLI
from ptq4vm.utils.seeds import isolated_seed


def run_lightning(args: list[str], configurations: Sequence[Path] = ()) -> None:
    """Run Lightning's CLI.

    Args:
        args: subcommand and options.
        configurations: the user's config files. ``args`` may hold their content, not their paths.
    """
    command, *argv = args
    with isolated_seed():
        run_command(PhaseCLI(command, argv, configurations))

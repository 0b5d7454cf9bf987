"""Command `ptq4vm data`: download public clips for calibration and evaluation."""

from pathlib import Path

from ptq4vm.data import fetch_public_data
from ptq4vm.parsing.options import command, console
from ptq4vm.utils.terminal import format_command


@command
def run_data(folder: str) -> None:
    """Download public clips, 62 MB, and compose data for calibration and evaluation from them.

    The folder gets videos and photographs of people, a man with alpha in VideoMatte240K's layout,
    backgrounds, evaluation clips, held-out clips of other people, and CREDITS.md, which names
    their sources and licences. A file that was taken down is left out with a warning.

    Args:
        folder: output folder; existing data in it is left unchanged
    """
    fetch_public_data(folder, report=console.print)
    place = Path(folder)
    fit = "lightning fit --config fit/biq_w8a8.yaml --config logger/wandb.yaml --data.root"
    console.print(f"licences    {place / 'CREDITS.md'}", soft_wrap=True)
    console.print(f"next        {fit} {format_command(place)}", soft_wrap=True)

"""Progress and log of a run."""

from pathlib import Path

from ptq4vm.reporting.run_folder import LOG, now
from ptq4vm.utils import distributed
from ptq4vm.utils.terminal import plain_console


class RunProgress:
    """Prints the steps of a run on rank 0. Long steps show their own bars."""

    folder: Path
    """Run folder. Each step is appended to its log file."""

    def say(self, text: str) -> None:
        """Print the current step, and append it to the run's log."""
        if distributed.is_main_process():
            with (self.folder / LOG).open("a", encoding="utf-8") as log:
                log.write(f"{now()} {text}\n")
        self.announce(text)

    def announce(self, text: str) -> None:
        """Print a line that the log doesn't need."""
        if distributed.is_main_process():
            plain_console().print(text, soft_wrap=True)

"""Progress of work, also without a terminal, and what it took."""

import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Self

from rich.console import Console
from tqdm import tqdm

from ptq4vm.utils.processes import peak_memory
from ptq4vm.utils.terminal import plain_console

if TYPE_CHECKING:  # commands that only matte don't import PyTorch
    import torch

LINE_SECONDS = 25.0
"""Least number of seconds between two lines of progress in a log."""


class Bar(tqdm):  # type: ignore[misc]
    """A tqdm bar on a terminal or in a notebook, and an occasional line in a log.

    It is text on one line, which needs neither widgets nor a cursor that moves up.

    Args:
        file: stream to write to; by default standard output.
        options: as for :class:`tqdm.tqdm`.
    """

    monitor_interval = 0  # no thread, since the process may fork

    def __init__(self, file: IO[str] | None = None, **options: Any) -> None:
        file = file or sys.stdout
        self._is_log = not file.isatty() and "ipykernel" not in sys.modules
        if self._is_log:
            options |= {"file": _LogLines(file), "ncols": 0}
        else:
            # tqdm's own query hides the bar on a terminal that reports no size, as in a container.
            columns, rows = shutil.get_terminal_size(fallback=(120, 24))
            options |= {"file": file, "ncols": columns - 1, "nrows": rows}
        super().__init__(position=0, miniters=0, **options)

    def display(self, msg: str | None = None, pos: int | None = None) -> bool:
        """Draw the bar. A log doesn't get a bar at zero, whose label may still be the old one."""
        return not (self._is_log and self.n == 0) and bool(super().display(msg, pos))


class _LogLines:
    """A stream that passes on one redraw of a bar as a line, at most every ``LINE_SECONDS``."""

    _last = time.monotonic()
    """Time of the last line. All bars share it, so a series of short bars prints lines too."""

    def __init__(self, file: IO[str]) -> None:
        self._file = file

    def write(self, text: str) -> None:
        if text.strip() and time.monotonic() - _LogLines._last >= LINE_SECONDS:
            _LogLines._last = time.monotonic()
            self._file.write(f"{text.strip()}\n")
            self._file.flush()


def print_notes(notes: Sequence[str]) -> None:
    """Print lines on the settings; to standard error, since ``--print_config`` has them too."""
    from ptq4vm.utils import distributed

    if notes and distributed.is_main_process():
        plain_console(stderr=True).print("\n".join(notes), soft_wrap=True)


class WorkBar:
    """Progress bar shown while work is unfinished: ``bar(done, total, description)``.

    A context manager, which closes the bar at its end. Only rank 0 shows it.

    Args:
        console: console to whose stream the bar is written; by default standard output.
        disable: True to show nothing.
        transient: True to erase a finished bar.
    """

    def __init__(
        self, console: Console | None = None, disable: bool = False, transient: bool = False
    ) -> None:
        self._file = None if console is None else console.file
        self._disable, self._transient = disable, transient
        self._bar: Bar | None = None
        self._label = ""

    def __call__(self, done: int, total: int, what: str) -> None:
        """Update the bar, and close it when ``done`` reaches ``total``."""
        # Without that module there is one process, which may lack PyTorch.
        distributed = sys.modules.get("ptq4vm.utils.distributed")
        if self._disable or (distributed is not None and not distributed.is_main_process()):
            return
        if self._bar is not None and done < self._bar.n:  # the next piece of work
            self.close()
        if self._bar is None:
            leave = not self._transient
            self._bar = Bar(self._file, desc=what, total=total, initial=done, leave=leave)
        self._bar.total = total
        self._bar.set_description(what, refresh=what != self._label)
        self._label = what
        self._bar.update(done - self._bar.n)
        if done >= total:
            self.close()

    def close(self) -> None:
        """Close the bar."""
        if self._bar is not None:
            self._bar.close()
            self._bar = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@contextmanager
def measured(device: torch.device | None = None) -> Iterator[dict[str, float]]:
    """Measure time and peak memory of the context's body.

    Args:
        device: device that does the work, by default a GPU if there is one. Peak memory is the
            GPU's, or else the process's resident memory: within the context on Linux, since the
            process started elsewhere.

    Yields:
        A dictionary that holds ``minutes`` and ``peak_gb`` (10⁹ bytes) after the context; on
        Windows without a GPU only ``minutes``.
    """
    import torch

    usage: dict[str, float] = {}
    if device is None:
        device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    gpu = device.type == "cuda"
    if gpu:
        torch.cuda.reset_peak_memory_stats(device)
    else:
        _reset_peak()
    start = time.monotonic()
    yield usage
    usage["minutes"] = (time.monotonic() - start) / 60
    if peak := torch.cuda.max_memory_allocated(device) if gpu else peak_memory():
        usage["peak_gb"] = peak / 1e9


def _reset_peak() -> None:
    clear_refs = Path("/proc/self/clear_refs")
    if clear_refs.exists():
        clear_refs.write_text("5")  # resets the peak reported as VmHWM, see proc(5)

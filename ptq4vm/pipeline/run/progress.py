"""Progress bars, log and work estimates of a run."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path

from rich.progress import (
    BarColumn,
    Progress,
    SpinnerColumn,
    TaskProgressColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.graph import TracedLayer
from ptq4vm.graph.blocks import named_blocks, owns
from ptq4vm.models.base import MattingModel
from ptq4vm.phases import GACSettings
from ptq4vm.phases.biq.plan import choose_parts
from ptq4vm.pipeline.run.work import BLOCKWISE_WORK, crop_work
from ptq4vm.reporting.run_folder import LOG, now
from ptq4vm.settings.quantize import QuantizeSettings
from ptq4vm.utils import distributed
from ptq4vm.utils.progress import SteadyProgress
from ptq4vm.utils.terminal import plain_console, text_column

WORK_IN_FRAMES, EXPORT_IN_FRAMES = 4.0, 150
"""Durations in single-frame forward passes of the float model, measured with RVM on a CPU.

``WORK_IN_FRAMES`` is the duration of one unit of work. ``EXPORT_IN_FRAMES`` is the time to export,
verify and benchmark one model, in frames at the model's working size.
"""


def time_shares(layers: Sequence[TracedLayer]) -> dict[str, float]:
    """Return each layer's estimated fraction of the compute time, keyed by layer name.

    Multiply-accumulates have weight 2/3, and values read and written have weight 1/3. This split
    was measured for block reconstruction of RVM on a CPU.
    """
    macs = sum(layer.macs for layer in layers)
    values = sum(layer.values for layer in layers)
    return {layer.name: (2 * layer.macs / macs + layer.values / values) / 3 for layer in layers}


def work_of_rows(
    settings: QuantizeSettings,
    data: VideoMattingDataModule,
    teacher: MattingModel,
    shares: Mapping[str, float],
) -> dict[str, float]:
    """Estimate the work of each row's fit, keyed by ``bits/method``; see :func:`time_shares`."""
    frames = data.num_sequences * data.seq_length
    work_by_row = {}
    for (name, method), bits in product(settings.methods.items(), settings.bits):
        options = settings.options(method)
        if method.checkpoint is not None:
            work = 0.0
        elif isinstance(options, GACSettings):
            work = frames * settings.scaled(settings.gac_epochs)
        elif options.learns:
            plan = settings.plans(method)[bits]
            options = options.chosen(plan.bits)
            steps, size, total = settings.block_counts(method, bits, teacher)
            size, total = settings.scaled_batch(size, total)
            samples = settings.scaled(steps) * data.batches(size, None, total).local_batch_size
            work, share = BLOCKWISE_WORK * frames, 1.0
            for part in choose_parts(teacher, plan, options):
                work += part.epochs(options.retrain_factor or 0) * samples * part.work(data.size)
                for block in named_blocks(teacher, part.blocks):
                    share -= sum(shares[layer] for layer in shares if owns(block, layer))
            work += BLOCKWISE_WORK * samples * data.seq_length * share
        else:
            work = BLOCKWISE_WORK * frames
        work_by_row[f"{bits.lower()}/{name}"] = work
    return work_by_row


def slim_work(settings: QuantizeSettings, data: VideoMattingDataModule) -> float:
    """Estimate the work of training the slim decoder; 0 if the run has no slim decoder."""
    if settings.slim_steps == 0:
        return 0.0
    crops = settings.scaled(settings.slim_steps) * settings.slim_batch_size
    return crops * data.seq_length * crop_work(settings.slim.crop, data.size)


class RunProgress:
    """Progress bars and log of a run."""

    folder: Path
    """Run folder. Each step is appended to its log file."""

    def __init__(self) -> None:
        columns = (
            SpinnerColumn(),
            text_column("{task.description}"),
            BarColumn(),
            TaskProgressColumn(),  # empty without a total
            TimeElapsedColumn(),
            text_column("left:"),
            TimeRemainingColumn(),
        )
        # The bar is created before the other ranks are launched.
        options = {"speed_estimate_period": 120.0, "disable": not distributed.is_main_process()}
        self._bar = SteadyProgress(*columns, console=plain_console(), **options)
        self._task = self._bar.add_task("starting", total=None)
        self._state = self._bar.tasks[0]
        self._end = math.inf
        """Position of the bar at the end of the current step."""

    def show(self) -> Progress:
        """Show a progress bar of the run on rank 0, with the current step and remaining time."""
        return self._bar

    def say(self, text: str) -> None:
        """Show the current step and append it to the run's log; rank 0 only."""
        if distributed.rank() > 0:
            return
        with (self.folder / LOG).open("a", encoding="utf-8") as log:
            log.write(f"{now()} {text}\n")
        self._bar.update(self._task, description=text)
        if not self._bar.console.is_terminal:
            self._bar.console.print(text)

    def announce(self, text: str) -> None:
        """Print a permanent line above the progress bar."""
        if distributed.is_main_process():
            self._bar.console.print(text, soft_wrap=True)

    def advance(self, work: float) -> None:
        """Add finished work to the bar."""
        self._bar.advance(self._task, min(work, self._end - self._state.completed))

    def skip(self, work: float) -> None:
        """Add work done before an interruption, without affecting the remaining-time estimate."""
        self._state.completed = min(self._state.completed + work, self._end)

    @contextmanager
    def step(self, work: float) -> Iterator[None]:
        """Advance the bar by exactly ``work`` in total, whatever the enclosed code reports."""
        self._end = self._state.completed + work
        try:
            yield
            self.skip(work)
        finally:
            self._end = math.inf

    def drop_total(self) -> None:
        """Stop showing a percentage, since the total doesn't cover the rest of the run."""
        self._state.total = self._state.finished_time = None

    def update(self, done: int, total: int, what: str) -> None:
        """Show the progress of one long operation. The datamodule uses this as its callback."""
        self._bar.update(self._task, completed=done, total=total, description=what)

    def restart(self, total: float) -> None:
        """Reset the bar to zero and set its total work."""
        self._bar.reset(self._task, total=total)

    @contextmanager
    def second_bar(self) -> Iterator[Callable[[int, int, str], None]]:
        """Show a second bar for one long step; yield its update function."""
        task = self._bar.add_task("starting", total=None)
        try:
            yield lambda done, total, what: self._bar.update(
                task, completed=done, total=total, description=what
            )
        finally:
            self._bar.remove_task(task)

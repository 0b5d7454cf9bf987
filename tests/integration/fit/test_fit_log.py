"""What a fit prints without a terminal."""

import re
import threading
from itertools import count
from queue import Queue
from types import SimpleNamespace

import lightning.pytorch as L
import pytest
import tiny
from jobs import NEAREST, QUIET, SMALL, execute, flags, make_data

from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.phases.fitting import progress_lines

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]


@pytest.fixture
def console(monkeypatch):
    """Return a console that gets lines all the time; each step takes a minute by the clock."""
    lines = Queue()
    console = SimpleNamespace(is_terminal=False, is_jupyter=False, lines=lines)
    console.print = lambda line, **_: lines.put(line)
    monkeypatch.setattr(progress_lines, "plain_console", lambda: console)
    monkeypatch.setattr(progress_lines, "LINE_SECONDS", 0.005)
    monkeypatch.setattr(progress_lines, "monotonic", count(0, 60).__next__)
    return console


def fit(cache, folder, **options):
    phase = BlockReconstructionModule(tiny.TinyMatting().eval())
    trainer = L.Trainer(**{**QUIET, "default_root_dir": folder, **options})
    trainer.fit(phase, make_data(cache, steps_per_epoch=2))


def next_line(console):
    for _ in range(console.lines.qsize() + 1):  # the last one may have been under way
        console.lines.get(timeout=60)
    return console.lines.get(timeout=60)


def test_lines_have_block_loss_and_time_left(console, cache, tmp_path):
    lines = []

    class LongEpochEnd(L.Callback):
        def on_train_epoch_end(self, *_):
            lines.append(next_line(console))

    fit(cache, tmp_path, enable_progress_bar=True, callbacks=[LongEpochEnd()])
    assert [re.sub(r"loss \d[^,]*", "loss X", line) for line in lines] == [
        "block 1/3, step 2/2, loss X, about 0:04:00 left",
        "block 2/3, step 2/2, loss X, about 0:02:00 left",
        "block 3/3, step 2/2, loss X",
    ]
    assert not [thread for thread in threading.enumerate() if "print_lines" in thread.name]


def test_lines_of_retraining_have_the_steps_of_its_part(console, cache, tmp_path):
    lines = []

    class Retraining(L.Callback):
        def on_train_epoch_end(self, trainer, phase):
            for callback in trainer.callbacks:
                if isinstance(callback, progress_lines.ProgressLines):
                    callback.on_retraining_step(phase, 7, 40, 0.5)
            lines.append(next_line(console))

    fit(cache, tmp_path, enable_progress_bar=True, callbacks=[Retraining()])
    assert re.fullmatch(r"block 1/3, retraining step 7/40, loss .*, about 0:04:00 left", lines[0])


@pytest.mark.parametrize(("has_bar", "is_terminal"), [(False, False), (True, True)])
def test_no_lines_in_a_quiet_fit_or_on_a_terminal(has_bar, is_terminal, console, cache, tmp_path):
    console.is_terminal = is_terminal
    fit(cache, tmp_path, enable_progress_bar=has_bar)
    assert console.lines.empty()


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_the_command_prints_no_table_of_modules(cache, tmp_path, capsys):
    data = flags("data.", **SMALL, cache_dir=cache)
    assert execute(f"fit --config {NEAREST} --trainer.default_root_dir", tmp_path, *data) == 0
    assert not re.search("MetricCollection|FLOPs", capsys.readouterr().out)

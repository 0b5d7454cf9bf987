import io
import os
import subprocess
import sys
from itertools import count
from types import SimpleNamespace

import pytest
import torch
from rich.console import Console

from ptq4vm.utils import distributed, progress
from ptq4vm.utils.progress import Bar, WorkBar, measured


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_a_log_gets_a_whole_line_every_25_seconds(monkeypatch):
    clock, log = SimpleNamespace(now=0), io.StringIO()
    monkeypatch.delitem(sys.modules, "ipykernel", raising=False)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(progress._LogLines, "_last", 0)
    seconds = count(1)
    for name in ("one", "[two]"):
        with Bar(log, desc=name, total=40, mininterval=0) as bar:
            for _ in range(40):
                clock.now = next(seconds)
                bar.update()
    lines = [line.split()[:3] for line in log.getvalue().split("\n")]
    assert lines == [
        ["one:", "62%", "25/40"], ["[two]:", "25%", "10/40"], ["[two]:", "88%", "35/40"], [],
    ]  # fmt: skip
    assert not {"\r", "\x1b"} & set(log.getvalue())


@pytest.mark.parametrize("is_notebook", [False, True])
def test_a_terminal_and_a_notebook_get_bars_on_one_line(monkeypatch, is_notebook):
    screen = io.StringIO() if is_notebook else Terminal()
    if is_notebook:
        monkeypatch.setitem(sys.modules, "ipykernel", SimpleNamespace())
    with Bar(screen, desc="outer", total=4), Bar(screen, desc="inner", total=4):
        assert "\router:   0%|" in screen.getvalue()
        assert "\rinner:   0%|" in screen.getvalue()
    assert "\x1b" not in screen.getvalue()


@pytest.mark.posix
def test_a_terminal_without_a_size_gets_a_bar(monkeypatch):
    reader, writer = os.openpty()
    with os.fdopen(reader, "rb", buffering=0) as screen, os.fdopen(writer, "w") as terminal:
        monkeypatch.setattr(sys, "stdout", terminal)
        Bar(desc="step", total=4).close()
        terminal.write("end\n")
        terminal.flush()
        assert b"step:   0%|" in screen.read(1000)


def test_a_work_bar_ends_with_its_work():
    screen = Terminal()
    with WorkBar(Console(file=screen)) as bar:
        assert screen.getvalue() == ""
        bar(0, 2, "one")
        bar(2, 2, "one")
        bar(1, 3, "two")
    one, two, rest = (line.rpartition("\r")[2] for line in screen.getvalue().split("\n"))
    assert one.startswith("one: 100%")
    assert two.startswith("two:  33%")
    assert rest == ""


def test_a_work_bar_obeys_tqdm_disable():
    code = (
        "from ptq4vm.utils.progress import WorkBar\n"
        "with WorkBar() as bar: bar(0, 2, 'one'); bar(1, 2, 'two'); bar(2, 2, 'two')"
    )
    environment = {**os.environ, "TQDM_DISABLE": "1"}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


def test_other_ranks_show_no_work_bar(monkeypatch):
    monkeypatch.setattr(distributed, "is_main_process", lambda: False)
    screen = Terminal()
    with WorkBar(Console(file=screen)) as bar:
        bar(1, 2, "one")
    assert screen.getvalue() == ""


@pytest.mark.skipif(
    sys.platform != "linux" or torch.cuda.is_available(), reason="elsewhere the peak isn't reset"
)
def test_the_peak_is_that_of_the_work_alone():
    with measured() as work:
        torch.ones(100_000_000)  # 400 MB, freed at once
    with measured() as no_work:
        pass
    assert work["peak_gb"] - no_work["peak_gb"] > 0.3
    assert no_work["peak_gb"] > 0
    assert 0 <= no_work["minutes"] < work["minutes"] < 5

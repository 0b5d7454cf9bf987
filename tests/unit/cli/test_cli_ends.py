"""Tests of command termination: OS errors, signals, closed pipes and lost ranks."""

import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import tiny
from lightning.pytorch.loggers import CSVLogger

from ptq4vm import cli
from ptq4vm.utils import watchdog
from ptq4vm.utils.processes import _started, this_process

ROOT = Path(__file__).parents[3]

FUNCTIONS = {
    "quantize": "ptq4vm.cli.commands.quantize.run_quantize",
    "sensitivity": "ptq4vm.cli.commands.sensitivity.run_sensitivity",
    "matte": "ptq4vm.cli.commands.matte.run_matte",
    "export": "ptq4vm.cli.commands.export.run_export",
    "benchmark": "ptq4vm.cli.commands.benchmark.run_benchmark",
    "evaluate": "ptq4vm.cli.commands.evaluate.run_evaluate",
    "runs": "ptq4vm.cli.commands.runs.run_runs",
    "fit": "ptq4vm.pipeline.lightning_cli.command.run_lightning",
    "test": "ptq4vm.pipeline.lightning_cli.command.run_lightning",
}
"""The work of each command, which the tests replace by one that ends badly."""
REMEDIES = {
    "ENOENT": "Correct the path",
    "ENOTDIR": "Correct the path",
    "ENAMETOOLONG": "Correct the path",
    "EACCES": "permissions",
    "EROFS": "permissions",
    "ENOSPC": "larger disk",
    "EDQUOT": "quota",
    "EFBIG": "ulimit -f",
    "EMFILE": "ulimit -n",
    "ENOMEM": "Free memory",
    "EIO": "Look after the disk",
    "ESTALE": "Look after the disk",
    "EBUSY": "End the program",
    "ECONNREFUSED": "Fix the problem",
}


@pytest.mark.parametrize("name", REMEDIES)
def test_the_remedy_is_the_errors_own(name, monkeypatch, capsys):
    if sys.platform == "win32" and name in ("EDQUOT", "ESTALE"):
        pytest.skip("Windows has this number only for sockets")

    def refused(args):
        number = getattr(errno, name)
        raise OSError(number, os.strerror(number), "/some/[b]place")

    monkeypatch.setattr(FUNCTIONS["runs"], refused)
    assert cli.main(["runs", "x"]) == 2
    message = " ".join(capsys.readouterr().err.split())
    assert "/some/[b]place" in message
    assert REMEDIES[name] in message
    assert message.count("Correct the path") == (REMEDIES[name] == "Correct the path")


def command(body, *args):
    """Start the command line in a subprocess with a custom command body."""
    code = (
        f"import sys, unittest.mock, ptq4vm.cli as cli\ndef run(args):\n{body}\n"
        f"unittest.mock.patch({FUNCTIONS[args[0]]!r}, run).start()\n"
        "sys.exit(cli.main(sys.argv[1:]))"
    )
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen(
        [sys.executable, "-c", code, *map(str, args)], env=environment, text=True, **pipes
    )


WRITES = """
    import time
    from pathlib import Path
    from ptq4vm.utils.files import atomic_write, locked
    with locked(Path(args[0]), folder=True), atomic_write(Path(args[0]) / "a.json") as part:
        part.write_text("half")
        print("ready", flush=True)
        time.sleep(60)
"""


@pytest.mark.parametrize(
    ("number", "status", "how"),
    [("SIGINT", 130, "interrupted"), ("SIGTERM", 143, "terminated"), ("SIGHUP", 129, "")],
)
@pytest.mark.posix
def test_a_signal_leaves_nothing_behind(tmp_path, number, status, how):
    process = command(WRITES, "matte", tmp_path / "out")
    process.stdout.readline()
    process.send_signal(getattr(signal, number))
    _, errors = process.communicate()
    assert process.returncode == status
    assert how in errors
    assert "Traceback" not in errors
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.parametrize(
    ("name", "resumes", "advice"),
    [
        ("quantize", True, "rerun"),
        ("sensitivity", True, "rerun"),
        ("fit", False, "rerun"),  # without a checkpoint; test_interruptions.py has one
        ("matte", True, "rerun"),
        ("export", False, "nothing was written"),
        ("benchmark", False, "nothing was written"),
        ("evaluate", False, "rerun"),
        ("test", False, "rerun"),
    ],
)
def test_only_commands_that_can_go_on_promise_it(name, resumes, advice, monkeypatch, capsys):
    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(FUNCTIONS[name], interrupted)
    before = signal.getsignal(signal.SIGINT)
    assert cli.main([name]) == 130
    message = " ".join(capsys.readouterr().err.split())
    assert "interrupted" in message
    assert advice in message
    assert ("resume" in message) == resumes
    assert signal.getsignal(signal.SIGINT) is before


def test_lightnings_own_end_of_an_interrupted_fit(monkeypatch):
    def lightning(*_):
        try:
            raise KeyboardInterrupt
        except KeyboardInterrupt:
            sys.exit(1)

    monkeypatch.setattr(FUNCTIONS["fit"], lightning)
    assert cli.main(["fit"]) == 130


@pytest.mark.parametrize(
    "written",
    ["print('x' * 200000)", "from rich import print as p; p('x ' * 200000)", "print('x')"],
)
@pytest.mark.posix
def test_it_ends_silently_where_nobody_reads(written):
    process = command(f"    sys.stdin.readline(); {written}", "runs")
    process.stdout.close()
    process.stdin.close()  # only then does it write
    process.wait()
    assert process.returncode == 141
    assert process.stderr.read() == ""
    process.stderr.close()


def test_another_broken_pipe_is_an_error(monkeypatch, capsys):
    def broken(args):
        raise BrokenPipeError(errno.EPIPE, "Broken pipe")

    monkeypatch.setattr(FUNCTIONS["runs"], broken)
    monkeypatch.setattr(cli, "_is_stdout_closed", lambda: False)
    assert cli.main(["runs"]) == 2
    assert "Broken pipe. Fix the problem" in capsys.readouterr().err


@pytest.fixture
def ended():
    """Return the name of a process that has ended."""
    code = "from ptq4vm.utils.processes import this_process; print(this_process())"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.check_output([sys.executable, "-c", code], env=environment, text=True).strip()


GLOO = "[../gloo/transport/tcp/pair.cc:545] Read error [127.0.0.1]:46797: Connection reset by peer."


@pytest.mark.posix
def test_a_lost_rank_is_named(monkeypatch, capsys, ended):
    def loses(args):
        raise RuntimeError(GLOO)

    monkeypatch.setattr(FUNCTIONS["quantize"], loses)
    monkeypatch.setattr(watchdog, "_known", [this_process(), ended])
    assert cli.main(["quantize"]) == 2
    message = " ".join(capsys.readouterr().err.split())
    _, pid, _ = ended.split("-")
    assert f"rank 1 of 2 (pid {pid})" in message
    assert "resume" in message
    assert "gloo" not in message


def test_nccls_error_is_printed_if_no_rank_is_lost(monkeypatch, capsys):
    def fails(args):
        raise RuntimeError("NCCL error: can't create shared memory segment /dev/shm/nccl-x")

    monkeypatch.setattr(FUNCTIONS["quantize"], fails)
    monkeypatch.setattr(watchdog, "_known", [this_process()])
    monkeypatch.setattr(watchdog, "_PATIENCE", 0)
    assert cli.main(["quantize"]) == 2
    message = capsys.readouterr().err
    assert "/dev/shm/nccl-x" in message
    assert "lost" not in message


class MissingLogger(CSVLogger):
    def __init__(self):
        raise ModuleNotFoundError("Its package isn't installed.")


def test_a_logger_in_a_list_that_cant_be_made_is_an_error_without_traceback(tmp_path, capsys):
    loggers = f"[{{class_path: {__name__}.MissingLogger}}]"
    words = ["--config=demo/biq.yaml", "--model.network=tiny", f"--trainer.logger={loggers}"]
    weights = tiny.save_weights(tmp_path / "tiny.safetensors")
    assert cli.main(["fit", *words, f"--model.weights={weights}"]) == 2
    assert "package isn't installed" in capsys.readouterr().err


def test_one_of_those_left_speaks(monkeypatch, capsys, ended):
    """Print nothing on rank 1 when rank 2 is lost and rank 0 is running."""

    def loses(args):
        raise RuntimeError(GLOO)

    machine, _, _ = this_process().split("-")
    parent = f"{machine}-{os.getppid()}-{_started(os.getppid()) or 0}"
    monkeypatch.setattr(FUNCTIONS["quantize"], loses)
    monkeypatch.setenv("LOCAL_RANK", "1")
    monkeypatch.setattr(watchdog, "_known", [parent, this_process(), ended])
    assert cli.main(["quantize"]) == 2
    assert capsys.readouterr().err == ""


def test_an_error_of_another_kind_keeps_its_traceback(monkeypatch, ended):
    def wrong(args):
        raise RuntimeError("shapes differ")

    monkeypatch.setattr(FUNCTIONS["quantize"], wrong)
    monkeypatch.setattr(watchdog, "_known", [this_process(), ended])
    with pytest.raises(RuntimeError, match="shapes differ"):
        cli.main(["quantize"])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.posix
def test_a_stop_within_a_finalizer_comes_once_more(number):
    body = f"""
    import os, time
    class Held:
        def __del__(self):
            os.kill(os.getpid(), {int(number)})
            time.sleep(0.2)
    held = Held()
    del held
    time.sleep(20)"""
    process = command(body, "runs")
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 128 + number
    assert "Traceback" not in errors
    assert len(errors.splitlines()) == 1


@pytest.mark.posix
def test_a_stop_after_the_command_ends_the_program_without_a_traceback():
    code = (
        "import sys, time, ptq4vm.cli as cli\n"
        "sys.argv[1:] = ['--version']\n"
        "cli.main()\n"
        "print('done', flush=True)\n"
        "time.sleep(20)\n"
    )
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = subprocess.Popen([sys.executable, "-c", code], env=environment, text=True, **pipes)
    assert process.stdout.readline().startswith("ptq4vm")
    assert process.stdout.readline() == "done\n"
    process.send_signal(signal.SIGINT)
    assert process.communicate(timeout=60)[1] == ""
    assert process.returncode == -signal.SIGINT

import errno
import os
import signal
import stat
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils import files
from ptq4vm.utils.files import atomic_write, locked, temporary_path, write_json
from ptq4vm.utils.processes import is_running, process_id, this_process

ROOT = Path(__file__).parents[3]


def start(code, *args):
    """Start a subprocess and return it with its first line of output."""
    # On Windows, a virtual environment's python.exe only starts the process that has to be killed.
    command = [sys._base_executable, "-c", code, *map(str, args)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])}
    process = subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    return process, process.stdout.readline().strip()


def kill(process):
    with process:  # not communicate, which would wait for forks too
        process.kill()


SLEEPS = (
    "import time; from ptq4vm.utils.processes import this_process; "
    "print(this_process(), flush=True); time.sleep(60)"
)
OWNS = """
import os, sys, time
from pathlib import Path
from ptq4vm.utils.files import locked
with locked(Path(sys.argv[1]), folder=True):
    if len(sys.argv) == 2 or not os.fork():
        print(os.getpid(), flush=True)
    time.sleep(60)
"""
WRITES = """
import sys, time
from pathlib import Path
from ptq4vm.utils.files import atomic_write
with atomic_write(Path(sys.argv[1])) as part:
    part.write_text("half")
    print(part.name, flush=True)
    time.sleep(60)
"""


@pytest.mark.posix
def test_a_process_runs_until_it_ends():
    assert is_running(this_process())
    process, name = start(SLEEPS)
    assert process_id(name) == process.pid
    assert is_running(name) is True
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert is_running(name) is False  # a zombie
    kill(process)
    assert is_running(name) is False


@pytest.mark.posix
def test_another_process_with_the_same_id_and_another_machines():
    machine, pid, start_ticks = this_process().split("-")
    assert is_running(f"{machine}-{pid}-{int(start_ticks) + 1000}") is False
    assert is_running(f"{'0' * 8}-{pid}-{start_ticks}") is None


@pytest.mark.posix
def test_a_killed_process_temporary_file_goes_with_the_next_start_and_a_living_ones_stays(tmp_path):
    target = tmp_path / "a.[x].json"  # contains glob characters
    living, living_file = start(WRITES, target)
    killed, killed_file = start(WRITES, target)
    kill(killed)
    assert {path.name for path in tmp_path.iterdir()} == {living_file, killed_file}
    with atomic_write(target) as part:
        part.write_text("whole")
    assert {path.name for path in tmp_path.iterdir()} == {living_file, target.name}
    kill(living)


def test_another_machines_temporary_folder_is_left_alone_for_a_day(tmp_path):
    target = tmp_path / "frames"
    folder = tmp_path / f".frames.{'0' * 8}-1-1.{'a' * 8}.part"
    folder.mkdir()
    (folder / "0000.png").touch()
    temporary_path(target)
    assert folder.is_dir()
    day_ago = time.time() - 25 * 3600
    os.utime(folder, (day_ago, day_ago))
    temporary_path(target)
    assert not folder.exists()


def test_what_nobody_cleared_goes_when_the_process_ends(tmp_path):
    code = (
        "import sys; from pathlib import Path; from ptq4vm.utils.files import temporary_path\n"
        "folder = temporary_path(Path(sys.argv[1])); folder.mkdir(); (folder / 'a').touch()\n"
        "temporary_path(Path(sys.argv[1])).touch(); print('ready', flush=True)"
    )
    process, _ = start(code, tmp_path / "out")
    process.communicate()
    assert not list(tmp_path.iterdir())


def test_long_names_get_a_temporary_one(tmp_path):
    target = tmp_path / ("ä" * 120 + ".json")
    with atomic_write(target) as part:
        part.write_text("whole")
    assert [path.name for path in tmp_path.iterdir()] == [target.name]


@pytest.mark.posix
def test_files_have_the_mode_of_the_umask(tmp_path):
    before = os.umask(0o027)
    try:
        write_json(tmp_path / "one.json", {})
        with atomic_write(tmp_path / "two.bin") as part:
            # As safetensors writes: a private file that replaces the given one.
            private = part.with_suffix(".tmp")
            private.write_bytes(b"weights")
            private.chmod(0o600)
            private.replace(part)
    finally:
        os.umask(before)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()}
    assert modes == {"one.json": 0o640, "two.bin": 0o640}
    assert (tmp_path / "two.bin").read_bytes() == b"weights"


def test_a_place_has_one_owner(tmp_path):
    place = tmp_path / "run"
    process, _ = start(OWNS, place)
    with pytest.raises(PTQ4VMError, match="run is in use"), locked(place, folder=True):
        pass
    kill(process)
    with (
        locked(place, folder=True),
        pytest.raises(PTQ4VMError, match="in use"),
        locked(place, True),
    ):
        pass
    assert not list(place.iterdir())


def test_a_file_is_owned_beside_it(tmp_path):
    with locked(tmp_path / "new" / "net.safetensors"):
        assert [path.name for path in (tmp_path / "new").iterdir()] == [".net.safetensors.lock"]
    assert not list((tmp_path / "new").iterdir())


@pytest.mark.parametrize("forked", [[], pytest.param(["fork"], marks=pytest.mark.posix)])
def test_a_dead_owners_place_is_taken_over(tmp_path, forked):
    """Take over the lock even if a fork of the owner, e.g. a loader worker, still runs."""
    process, child = start(OWNS, tmp_path, *forked)
    kill(process)
    try:
        assert (tmp_path / ".lock").exists()
        with locked(tmp_path, folder=True), pytest.raises(PTQ4VMError, match="in use"):
            locked(tmp_path, folder=True).__enter__()
    finally:
        if forked:
            os.kill(int(child), signal.SIGKILL)


@pytest.mark.posix
@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def test_a_file_system_without_locks_can_be_used(tmp_path, monkeypatch, code):
    def no_locks(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("fcntl.flock", no_locks)
    (tmp_path / ".lock").write_text("12\na dead node\n")
    with pytest.warns(UserWarning, match="no locks"), locked(tmp_path, folder=True):
        assert not list(tmp_path.iterdir())  # a kill at this point leaves nothing


@pytest.mark.posix
def test_a_forked_worker_that_leaves_the_context_does_not_release_the_place(tmp_path):
    with ExitStack() as stack:
        stack.enter_context(locked(tmp_path, folder=True))
        worker = os.fork()
        if worker == 0:
            try:
                stack.close()
            finally:
                os._exit(0)
        os.waitpid(worker, 0)
        with pytest.raises(PTQ4VMError, match="in use"):
            locked(tmp_path, folder=True).__enter__()


def test_of_many_that_start_at_once_one_gets_it(tmp_path):
    """Start six processes that compete for the stale lock of a dead owner."""
    (tmp_path / ".lock").write_text("process 12 on elsewhere")
    code = (
        "import sys; from pathlib import Path; from ptq4vm.errors import PTQ4VMError\n"
        "from ptq4vm.utils.files import locked\n"
        "print('ready', flush=True); sys.stdin.readline()\n"
        "try:\n    with locked(Path(sys.argv[1]), folder=True): "
        "print('owns', flush=True); sys.stdin.readline()\n"
        "except PTQ4VMError: print('refused', flush=True)"
    )
    processes = [start(code, tmp_path)[0] for _ in range(6)]
    for process in processes:
        process.stdin.write("\n")
        process.stdin.flush()
    answers = sorted(process.stdout.readline().strip() for process in processes)
    for process in processes:
        process.communicate()
    assert answers == ["owns"] + 5 * ["refused"]


def test_a_place_that_cannot_be_written(tmp_path):
    (tmp_path / "file").touch()
    with (
        pytest.raises(PTQ4VMError, match="Correct the path"),
        locked(tmp_path / "file" / "run", folder=True),
    ):
        pass


@pytest.mark.posix
def test_a_windows_share_says_otherwise_that_a_place_is_in_use(tmp_path, monkeypatch):
    """Imitate Linux, which answers EACCES where another process has the lock over SMB."""
    import fcntl

    lock = fcntl.flock

    def flock(file, how):
        try:
            lock(file, how)
        except BlockingIOError:
            raise PermissionError(errno.EACCES, "Permission denied") from None

    monkeypatch.setattr(fcntl, "flock", flock)
    with locked(tmp_path, folder=True), pytest.raises(PTQ4VMError, match="in use"):
        locked(tmp_path, folder=True).__enter__()


def test_a_long_process_forgets_the_names_of_finished_files(tmp_path):
    for number in range(100):
        write_json(tmp_path / f"{number}.json", {})
    assert len(files._made) < 50


def test_the_cache_is_in_the_home_folder_if_there_is_one(tmp_path, monkeypatch):
    for name in ("PTQ4VM_CACHE", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("USERPROFILE" if sys.platform == "win32" else "HOME", str(tmp_path))
    assert files.cache_folder() == tmp_path / ".cache" / "ptq4vm"

    monkeypatch.setattr(os.path, "expanduser", lambda path: path)  # as for an unknown user
    with pytest.raises(PTQ4VMError, match="Set PTQ4VM_CACHE"):
        files.cache_folder()


@pytest.mark.posix
def test_a_forked_worker_leaves_its_parents_files(tmp_path):
    part = temporary_path(tmp_path / "a.mp4")
    part.touch()
    worker = os.fork()
    if worker == 0:
        files._remove_made()  # as at its exit
        os._exit(0)
    os.waitpid(worker, 0)
    assert part.exists()
    files._remove_made()
    assert not part.exists()

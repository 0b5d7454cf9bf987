"""Functions in processes of their own that import nothing again.

A process that has used OpenVINO's threads, or autograd on a machine with a GPU, can't be forked
safely. So the first test forks a server, in which no test ever runs, and `Forked` has that forked.
On macOS no fork is safe, and Windows has none: tests that need one are skipped there.
"""

import faulthandler
import os
import pickle
import signal
import socket
import sys
import tempfile
import time
import traceback
from contextlib import contextmanager
from multiprocessing import Pipe
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path

import pytest
import torch
from lightning.fabric.plugins.environments.lightning import find_free_network_port
from lightning.pytorch.utilities import rank_zero_only

from ptq4vm import cli
from ptq4vm.deploy import benchmark
from ptq4vm.utils import files

_requests = None


@contextmanager
def fork_server():
    """Fork the server; it ends with the context."""
    global _requests
    if sys.platform != "linux":
        yield
        return
    _requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    # A fork that sets a timeout of its own would wait for the thread of pytest's.
    faulthandler.cancel_dump_traceback_later()
    if os.fork() == 0:
        try:
            _requests.close()
            _serve(theirs)
        finally:
            os._exit(0)
    theirs.close()
    yield
    _requests.close()


def _serve(requests):
    # torch renews its thread pool after a fork, and aborts if two autograd threads do so at once.
    os.register_at_fork(after_in_child=lambda: torch.set_num_threads(torch.get_num_threads()))
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        data, files, *_ = socket.recv_fds(requests, 1 << 20, 3)
        if not data:
            return
        if os.fork() == 0:
            requests.close()
            _keep(*files, *pickle.loads(data))
            return
        for file in files:
            os.close(file)


def _keep(news, stdout, stderr, environment, folder, function, args):
    """Run the function in a fork; send its process id, and its exit status when it has ended."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    child = os.fork()
    if child == 0:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        os.dup2(stdout, 1)
        os.dup2(stderr, 2)
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(folder)
        _run(function, args)
    news = Connection(news, readable=False)
    news.send(child)
    news.send(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def _run(function, args):
    sys.stdout, sys.stderr = os.fdopen(1, "w"), os.fdopen(2, "w", 1)
    status = 1
    try:
        status = function(*args) or 0
    except BaseException:
        traceback.print_exc()
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        files._remove_made()  # as at the end of an interpreter
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


class Forked:
    """Call of a module's function in a forked process; ``returncode`` is what it returns, or 1."""

    def __init__(self, function, *args, folder="/"):
        if _requests is None:
            pytest.skip("needs forks, which are safe on Linux alone")
        self._news, theirs = Pipe(duplex=False)
        self._outputs = [tempfile.TemporaryFile("a+") for _ in range(2)]  # noqa: SIM115
        files = [file.fileno() for file in (theirs, *self._outputs)]
        request = pickle.dumps((dict(os.environ), str(folder), function, args))
        socket.send_fds(_requests, [request], files)
        theirs.close()
        self.pid, self.returncode = self._news.recv(), None

    def poll(self):
        """Return the exit status, None while the process runs."""
        if self.returncode is None and self._news.poll():
            self.returncode = self._news.recv()
        return self.returncode

    def communicate(self, timeout=300):
        """Wait for the process and all its forks; return what they wrote to stdout and stderr."""
        end = time.monotonic() + timeout
        while True:
            if not self._news.poll(max(0, end - time.monotonic())):
                os.kill(self.pid, signal.SIGKILL)
                raise TimeoutError(f"no end within {timeout} s: {self.read()}")
            try:
                self.returncode = self._news.recv()
            except EOFError:
                return self.read()

    def read(self):
        """Return what was written to stdout and stderr."""
        for output in self._outputs:
            output.seek(0)
        return tuple(output.read() for output in self._outputs)


@contextmanager
def benchmark_process(plan):
    """Stand in for the fresh interpreter in which `measure_speed` runs a network."""
    with Listener(family="AF_UNIX") as listener:
        Forked(_measure, listener.address, list(plan), folder=Path.cwd())
        connection = listener.accept()
    with connection:
        yield benchmark._Worker(plan, connection)


def _measure(address, plan):
    with Client(address) as connection:
        benchmark.serve(os.dup(connection.fileno()), plan)


def program(script, *args):
    """Run the command line as ``python script ARGS`` does; Lightning starts other ranks by that."""
    sys.argv = [str(script), *map(str, args)]
    sys.modules["__main__"].__spec__ = None
    return cli.main()


def ranks(count, function, *args):
    """Run a function in this process and its forks, which Lightning takes for ranks of one run."""
    if torch.cuda.device_count() == 0:  # a fork can't read CUDA's random state
        port = str(find_free_network_port())
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port, WORLD_SIZE=str(count))
        rank = next((number for number in range(1, count) if os.fork() == 0), 0)
        os.environ.update(NODE_RANK="0", LOCAL_RANK=str(rank))
        rank_zero_only.rank = rank
    return function(*args)

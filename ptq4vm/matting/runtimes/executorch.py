"""Backend for programs of ExecuTorch, PyTorch's mobile runtime."""

import importlib
import threading
from collections.abc import Mapping, Sequence
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.checksums import read_checked
from ptq4vm.matting.runtimes.description import METADATA, parse_description, state_names
from ptq4vm.matting.runtimes.model import ExportedModel
from ptq4vm.matting.runtimes.sessions import (
    Array,
    ModelSettings,
    Port,
    import_runtime,
    naming_model,
)

_POOL_LOCK = threading.Lock()
_METHODS: WeakKeyDictionary[ProgramSession, Any] = WeakKeyDictionary()
"""Methods that were loaded on the current pool. One of a replaced pool would crash the process."""


def read_constant(path: Path, name: str) -> str:
    """Return a constant of an ExecuTorch program."""
    package = import_runtime("executorch")
    # ExecuTorch logs that a text is no tensor.
    with naming_model(path, "executorch"), redirect_stderr(StringIO()):
        (constant,) = package.Runtime.get().load_program(path).load_method(name).execute([])
    return str(constant)


class ProgramSession:
    """ExecuTorch session. All sessions of a process take turns, since they share a thread pool."""

    def __init__(self, path: Path, threads: int) -> None:
        self._package, self._threads = import_runtime("executorch"), threads
        with naming_model(path, "executorch"), _POOL_LOCK:
            self._content = path.read_bytes()
            about = self._load_method().metadata
        input_names, output_names = state_names(about.num_inputs() - 1)
        mattes = ("fgr", "pha")[len(output_names) - about.num_outputs() :]
        self.inputs: Sequence[Port] = [
            Port(name, tuple(about.input_tensor_meta(place).sizes()), "float32")
            for place, name in enumerate(("src", *input_names))
        ]
        self.outputs: Sequence[Port] = [
            Port(name, tuple(about.output_tensor_meta(place).sizes()), "float32")
            for place, name in enumerate((*mattes, *output_names))
        ]

    def run(self, feed: Mapping[str, Array]) -> list[Array]:
        """Return the outputs in order for the inputs by name."""
        import torch  # which ExecuTorch needs, unlike the other runtimes

        with _POOL_LOCK:
            values = self._load_method().execute([*map(torch.from_numpy, feed.values())])
            return [value.numpy().copy() for value in values]

    def count_layers(self) -> dict[str, int]:
        """Return no counts, since the program's description has them."""
        return {}

    def _load_method(self) -> Any:
        """Return the program's method, on a pool with this session's number of threads."""
        pool = importlib.import_module("executorch.extension.pybindings.portable_lib")
        if pool._threadpool_get_thread_count() != self._threads:
            _METHODS.clear()
            with redirect_stderr(StringIO()):  # it logs each reset
                pool._unsafe_reset_threadpool(self._threads)
        if self not in _METHODS:
            program = self._package.Runtime.get().load_program(self._content)
            _METHODS[self] = program.load_method("forward")
        return _METHODS[self]


class ProgramModel(ExportedModel):
    """ExecuTorch program, which runs one clip at a time.

    Raises:
        PTQ4VMError: another runtime is asked for, or ExecuTorch isn't installed.
    """

    takes_streams = False

    def __init__(self, path: Path, runtime: str | None = None) -> None:
        if runtime not in (None, "executorch"):
            raise PTQ4VMError(f"{path} is a program for ExecuTorch. Leave out {runtime}.")
        read_checked(path)
        description = parse_description(read_constant(path, METADATA), path)
        super().__init__(path, "executorch", description)

    def _open_session(self, threads: int, streams: int, settings: ModelSettings) -> ProgramSession:
        return ProgramSession(self.path, threads)

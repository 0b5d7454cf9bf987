"""Backend for LiteRT (formerly TensorFlow Lite) models, which run on phones."""

import os
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from ptq4vm.errors import ModelError
from ptq4vm.matting.runtimes.checksums import read_checked
from ptq4vm.matting.runtimes.description import METADATA, parse_description
from ptq4vm.matting.runtimes.model import ExportedModel
from ptq4vm.matting.runtimes.session import Array, ModelSettings, Port, require_process
from ptq4vm.matting.runtimes.sessions import import_runtime, naming_model


class LiteRTSession:
    """LiteRT session. Each concurrent thread gets a separate interpreter."""

    def __init__(self, content: bytes, threads: int, streams: int) -> None:
        self._content, self._threads, self._process = content, threads, os.getpid()
        self._idle = [self._create_interpreter() for _ in range(streams)]
        inputs, outputs = self._idle[0].get_input_details(), self._idle[0].get_output_details()
        self.inputs: Sequence[Port] = [_port(details) for details in inputs]
        self.outputs: Sequence[Port] = [_port(details) for details in outputs]
        self._input_tensors = {details["name"]: details["index"] for details in inputs}
        self._output_tensors = [details["index"] for details in outputs]

    def _create_interpreter(self) -> Any:
        package = import_runtime("litert")
        interpreter = package.Interpreter(model_content=self._content, num_threads=self._threads)
        interpreter.allocate_tensors()
        return interpreter

    def run(self, feed: Mapping[str, Array]) -> list[Array]:
        """Return the outputs in order for the inputs by name."""
        if self._threads > 1:
            require_process(self._process)
        try:
            interpreter = self._idle.pop()
        except IndexError:  # all are in use
            interpreter = self._create_interpreter()
        try:
            for name, value in feed.items():
                interpreter.set_tensor(self._input_tensors[name], value)
            interpreter.invoke()
            return [interpreter.get_tensor(tensor) for tensor in self._output_tensors]
        finally:
            self._idle.append(interpreter)

    def count_layers(self) -> dict[str, int]:
        """Return no counts, since the file's description has them."""
        return {}


def _port(details: Mapping[str, Any]) -> Port:
    return Port(details["name"], tuple(details["shape"].tolist()), details["dtype"].__name__)


class LiteRTModel(ExportedModel):
    """File written with ``--target litert``. Its states have their channels last.

    Raises:
        ModelError: another runtime is asked for, LiteRT isn't installed, or the file is damaged.
    """

    def __init__(self, path: Path, runtime: str | None = None) -> None:
        if runtime not in (None, "litert"):
            raise ModelError(f"{path} is a model for LiteRT. Leave out {runtime}.", path)
        import_runtime("litert")
        with naming_model(path, "litert"):
            self._content = read_checked(path)
            text = _read_metadata(self._content)
        super().__init__(path, "litert", parse_description(text, path))

    def _open_session(self, threads: int, streams: int, settings: ModelSettings) -> LiteRTSession:
        with naming_model(self.path, "litert"):
            return LiteRTSession(self._content, threads, streams)


def _read_metadata(content: bytes) -> str:
    """Return the description in a LiteRT model; empty if it has none."""
    model = import_module("ai_edge_litert.schema_py_generated").Model.GetRootAs(content)
    for index in range(model.MetadataLength()):
        entry = model.Metadata(index)
        if entry.Name() == METADATA.encode():
            return bytes(model.Buffers(entry.Buffer()).DataAsNumpy()).decode()
    return ""

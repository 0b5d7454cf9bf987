"""Runtimes that execute exported models: OpenVINO and ONNX Runtime, with NumPy arrays."""

import hashlib
import importlib
import os
import re
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, get_args

import numpy as np

from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.matting.runtimes import openvino_graph
from ptq4vm.matting.runtimes.cache import remove_oldest_models
from ptq4vm.matting.runtimes.cpu import cpu_features, integer_instructions, is_arm
from ptq4vm.matting.runtimes.description import REMEDY
from ptq4vm.matting.runtimes.onnx_graph import keep_outputs
from ptq4vm.matting.runtimes.session import Array, ModelSettings, Port, Session, require_process
from ptq4vm.utils.digests import digest_file, short_hash
from ptq4vm.utils.files import atomic_write, cache_folder

Runtime = Literal["onnxruntime", "openvino", "executorch", "litert"]
RUNTIMES: tuple[str, ...] = get_args(Runtime)
_ONNX_RUNTIME_LAYERS = {
    "int8": ("QLinearConv", "ConvInteger", "QGemm", "QLinearMatMul", "MatMulIntegerToFloat"),
    "float32": ("Conv", "FusedConv", "Gemm", "FusedGemm"),
}
_OPENVINO_LAYERS = ("Convolution", "FullyConnected")
_ARITHMETIC = {"i8": "int8", "u8": "int8", "bf16": "bfloat16"}
_ELEMENT_TYPES = {"f32": "float32", "i8": "int8", "u8": "uint8"}
"""NumPy type names by OpenVINO type name."""
_OUT_OF_MEMORY = re.compile(r"(?i)failed to allocate|bad.alloc|out of memory")
EXACT_FLOATS = {"INFERENCE_PRECISION_HINT": "f32", "DYNAMIC_QUANTIZATION_GROUP_SIZE": 0}
"""Options that keep OpenVINO's float layers in float32. Depending on the CPU, it would use
bfloat16, and quantize the inputs of linear layers on grids of its own."""


class OpenVINOSession:
    """Model in OpenVINO.

    Args:
        package: the module ``openvino``.
        path: ONNX file.
        threads: maximum number of threads for a frame.
        streams: number of your threads that run the model at a time.
        exact_sums: leave out kernels whose sums may saturate.
        settings: see :class:`ModelSettings`.
    """

    def __init__(
        self,
        package: Any,
        path: Path,
        threads: int,
        streams: int,
        exact_sums: bool,
        settings: ModelSettings,
    ) -> None:
        self._core, self._tensor = _openvino_core(package), package.Tensor
        self._process, self._threads = os.getpid(), threads
        self._options: dict[str, Any] = {
            "INFERENCE_NUM_THREADS": threads,
            # Without a stream, a frame is computed by the thread that calls. A forked process can
            # use such a model of its parent, since it needs no other threads.
            "NUM_STREAMS": 0 if threads == 1 else 1,
            # Pinned threads of two processes share a core, while others are idle.
            "ENABLE_CPU_PINNING": False,
            **EXACT_FLOATS,
        }
        if settings.bfloat16:
            self._options["INFERENCE_PRECISION_HINT"] = "bf16"
        if exact_sums or is_arm():
            # Without these passes all layers run in float32, on the same grids. With them,
            # OpenVINO 2026.5 doesn't compile quantized models on a Raspberry Pi 4.
            self._options["LP_TRANSFORMS_MODE"] = False
        self._states = {name for names in settings.states for name in names}
        self._model = self._load(package, path.read_bytes(), settings)
        self._idle = [self._model.create_infer_request()]
        if streams > 1:
            with ThreadPoolExecutor() as pool:
                self._idle += pool.map(lambda _: self._create_request(), range(streams - 1))
        self.inputs: Sequence[Port] = [_openvino_port(port) for port in self._model.inputs]
        self.outputs: Sequence[Port] = [_openvino_port(port) for port in self._model.outputs]

    def _load(self, package: Any, content: bytes, settings: ModelSettings) -> Any:
        """Compile the model, or load the compiled model from the cache.

        OpenVINO's own cache isn't used: it writes files that other processes are reading.
        """
        key = short_hash(
            {
                "model": hashlib.sha256(content).hexdigest(),
                "constants": {name: value.tolist() for name, value in settings.constants.items()},
                "shapes": {name: [*shape] for name, shape in settings.shapes.items()},
                "outputs": [*settings.outputs],
                "states": [*settings.states],
                "byte_frames": settings.byte_frames,
                "bfloat16": settings.bfloat16,
                "exact_sums": "LP_TRANSFORMS_MODE" in self._options,
                "openvino": package.get_version(),
                "cpu": [*sorted(cpu_features()), integer_instructions()],
                "code": [digest_file(Path(file)) for file in (__file__, openvino_graph.__file__)],
            }
        )
        path = cache_folder() / "models" / "compiled" / f"{key}.blob"
        try:
            self._compiled = path.read_bytes()
            loaded = self._import()
        except OSError, RuntimeError:  # there is none, or it is damaged
            model = self._core.read_model(content)
            if settings.shapes:
                model = openvino_graph.apply_settings(model, settings)
            loaded = self._core.compile_model(model, "CPU", self._options)
            self._compiled = loaded.export_model().getvalue()
            with suppress(PTQ4VMError):  # the disk is full, or can only be read
                with atomic_write(path) as part:
                    part.write_bytes(self._compiled)
                remove_oldest_models()
        else:
            with suppress(OSError):
                path.touch()  # what was used last is kept longest
        return loaded

    def _import(self) -> Any:
        return self._core.import_model(self._compiled, "CPU", self._options)

    def _create_request(self) -> Any:
        """Load another copy of the model for an additional thread.

        Streams of one model share weights, which are occasionally wrong if layers with 8-bit
        weights run in float32 (seen in 2026.5).
        """
        require_process(self._process)
        return self._import().create_infer_request()

    def run(self, feed: Mapping[str, Array]) -> list[Array]:
        """Return the outputs in order for the inputs by name."""
        if self._threads > 1:
            require_process(self._process)
        try:
            request = self._idle.pop()
        except IndexError:  # all are in use
            request = self._create_request()
        feed = {
            name: value.transpose(0, 2, 3, 1) if name in self._states else value
            for name, value in feed.items()
        }
        try:
            # Each frame gets new outputs, which then needn't be copied.
            for number, port in enumerate(self.outputs):
                shape = [side or 0 for side in port.shape]  # OpenVINO enlarges open sides
                request.set_output_tensor(number, self._tensor(np.dtype(port.dtype), shape))
            results = request.infer(feed, share_inputs=True, share_outputs=True).values()
        finally:
            self._idle.append(request)
        return [
            value.transpose(0, 3, 1, 2) if port.name in self._states else value
            for port, value in zip(self.outputs, results, strict=True)
        ]

    def count_layers(self) -> dict[str, int]:
        """Return the numbers of convolutions and linear layers by their arithmetic."""
        counts = {"int8": 0, "float32": 0}
        for node in self._model.get_runtime_model().get_ops():
            info = node.get_rt_info()
            is_copy = node.friendly_name.startswith(openvino_graph.STATE_COPY)
            if info["layerType"].astype(str) in _OPENVINO_LAYERS and not is_copy:
                kind = _ARITHMETIC.get(info["runtimePrecision"].astype(str).lower(), "float32")
                counts[kind] = counts.get(kind, 0) + 1
        return counts


def _openvino_port(port: Any) -> Port:
    shape = tuple(side.get_length() if side.is_static else None for side in port.partial_shape)
    element_type = port.element_type.get_type_name()
    return Port(port.any_name, shape, _ELEMENT_TYPES.get(element_type, element_type))


_making_core = threading.Lock()


def _openvino_core(package: Any) -> Any:
    """Return the process's only Core.

    Each Core replaces the stack on which the main thread handles signals. If two Cores are
    destroyed in order of creation, the second restores the freed stack of the first (seen in
    2026.5): the next signal is fatal.

    Raises:
        ModelError: this process was forked from one that has a Core.
    """
    with _making_core:  # a cache alone lets several threads make one at a time
        core, process = _make_openvino_core(package)
    require_process(process)
    return core


@cache
def _make_openvino_core(package: Any) -> tuple[Any, int]:
    """Return a Core and the id of this process."""
    # OpenVINO makes its tables of types when they are first read. Two threads that do so at once,
    # as streams would, wait for each other forever (seen in 2026.5).
    package.Tensor(np.zeros(1, np.float32), shared_memory=True).element_type.to_dtype()
    return package.Core(), os.getpid()


class ONNXRuntimeSession:
    """Model in ONNX Runtime; arguments are those of :class:`OpenVINOSession`."""

    def __init__(
        self,
        package: Any,
        path: Path,
        threads: int,
        streams: int,
        exact_sums: bool,
        settings: ModelSettings,
    ) -> None:
        options = package.SessionOptions()
        self._process, self._threads = os.getpid(), threads
        options.intra_op_num_threads = threads
        options.enable_cpu_mem_arena = not settings.saves_memory
        # Threads that wait in a loop gain nothing on an idle machine, and slow down a busy one.
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        if exact_sums:
            # Without VNNI, the default kernels add pairs of products in int16, which may saturate.
            options.add_session_config_entry("session.x64quantprecision", "1")
        options.log_severity_level = 3  # hides warnings of initializers left by its own optimizer
        self._model: str | bytes = str(path)
        if settings.outputs:
            self._model = keep_outputs(path.read_bytes(), settings.outputs)
        self._options, self._package = options, package
        try:
            self._session = self._load()
        except Exception:  # ONNX Runtime's errors have no common class
            if not exact_sums:
                raise
            # Its exact integer kernels refuse weights that share a zero point. Float is exact too.
            options.add_session_config_entry("session.disable_quant_qdq", "1")
            self._session = self._load()
        self._constants = dict(settings.constants)
        ports = [_onnx_runtime_port(node) for node in self._session.get_inputs()]
        self.inputs: Sequence[Port] = [port for port in ports if port.name not in self._constants]
        ports = [_onnx_runtime_port(node) for node in self._session.get_outputs()]
        self.outputs: Sequence[Port] = ports
        self._names = [port.name for port in self.outputs]

    def _load(self) -> Any:
        return self._package.InferenceSession(
            self._model, self._options, providers=["CPUExecutionProvider"]
        )

    def run(self, feed: Mapping[str, Array]) -> list[Array]:
        """Return the outputs in order for the inputs by name."""
        if self._threads > 1:
            require_process(self._process)
        outputs = self._session.run(self._names, {**feed, **self._constants})
        return list(outputs)

    def count_layers(self) -> dict[str, int]:
        """Return the numbers of convolutions and linear layers executed as int8 and float32."""
        import onnx  # which takes a second

        with TemporaryDirectory() as folder:
            # The executed operators are available only from the optimized model's file.
            self._options.optimized_model_filepath = str(Path(folder) / "optimized.onnx")
            self._load()
            optimized = onnx.load(self._options.optimized_model_filepath)
        executed = Counter(node.op_type for node in optimized.graph.node)
        return {
            kind: sum(executed[name] for name in names)
            for kind, names in _ONNX_RUNTIME_LAYERS.items()
        }


def _onnx_runtime_port(node: Any) -> Port:
    shape = tuple(side if isinstance(side, int) else None for side in node.shape)
    element_type = node.type.removeprefix("tensor(").removesuffix(")")
    return Port(node.name, shape, {"float": "float32"}.get(element_type, element_type))


_SESSIONS: dict[str, Callable[..., Session]] = {
    "openvino": OpenVINOSession,
    "onnxruntime": ONNXRuntimeSession,
}
_PACKAGES = {"openvino": "openvino", "onnxruntime": '"ptq4vm[onnx]"'}
"""Extras of ptq4vm that aren't named after the runtime that they install."""
# executorch itself is a namespace, which exists even where its files are gone.
_MODULES = {"executorch": "executorch.runtime", "litert": "ai_edge_litert.interpreter"}


def open_session(
    path: Path,
    runtime: str,
    threads: int,
    streams: int = 1,
    exact_sums: bool = False,
    settings: ModelSettings = ModelSettings(),  # noqa: B008  (immutable)
) -> Session:
    """Load an ONNX file into a runtime.

    Args:
        path: the file.
        runtime: ``openvino`` or ``onnxruntime``.
        threads: maximum number of threads for a frame.
        streams: number of your threads that run the model at a time.
        exact_sums: leave out kernels whose sums may saturate.
        settings: see :class:`ModelSettings`.

    Raises:
        ModelError: the runtime isn't installed, or can't load the file.
    """
    package = import_runtime(runtime)
    if runtime not in _SESSIONS:
        raise ModelError(f"{path}: {runtime} runs no ONNX files. Leave the runtime out.", path)
    with naming_model(path, runtime):
        return _SESSIONS[runtime](package, path, threads, streams, exact_sums, settings)


@contextmanager
def naming_model(path: Path, runtime: str) -> Iterator[None]:
    """Re-raise a runtime's errors as ``ModelError``, with the model's path."""
    try:
        yield
    except PTQ4VMError:
        raise
    except Exception as error:  # each runtime has its own exception types
        problem, remedy = f"{runtime} can't run {path}", REMEDY
        if isinstance(error, MemoryError) or _OUT_OF_MEMORY.search(str(error)):
            problem = f"{runtime} ran out of memory for {path}"
            remedy = "Use smaller frames, or a lower downsample ratio."
        details = f"{problem}: {error}. {remedy}"  # runtimes name their own files
        raise ModelError(f"{problem}. {remedy}", path, details) from error


def import_runtime(runtime: str) -> Any:
    """Import a runtime's package.

    Raises:
        PTQ4VMError: the runtime is unknown.
        ModelError: it isn't installed.
    """
    if runtime not in RUNTIMES:
        raise PTQ4VMError(f"Expected a runtime of {', '.join(RUNTIMES)}, got {runtime!r}.")
    try:
        package = importlib.import_module(_MODULES.get(runtime, runtime))
    except ImportError as error:
        command = "pip install " + _PACKAGES.get(runtime, f'"ptq4vm[{runtime}]"')
        raise ModelError(f"{runtime} isn't installed. Install it with {command}.") from error
    if runtime == "onnxruntime" and sys.platform == "win32":
        package.disable_telemetry_events()  # elsewhere an environment variable does it
    return package


def choose_runtime(target: str) -> str:
    """Choose a runtime for an export target, preferring the target's own if it is installed.

    On Arm it is ONNX Runtime: OpenVINO runs quantized layers in float there, or fails on them.
    """
    preferred = target if target in _SESSIONS and not is_arm() else "onnxruntime"
    for runtime in (preferred, *_SESSIONS):
        if is_installed(runtime):
            return runtime
    return preferred  # opening it then says how to install it


def is_installed(runtime: str) -> bool:
    """Return whether a runtime can be imported, and isn't just a folder of this name."""
    try:
        return hasattr(import_runtime(runtime), "__version__")
    except PTQ4VMError:
        return False


def require_runtime(target: str) -> None:
    """Check that the runtime of a target is installed, without importing PyTorch.

    Exported files are compared with PyTorch in this runtime. It is ONNX Runtime for targets that
    have none of their own: ``tensorrt``, ``qonnx`` and ``aimet``.

    Raises:
        PTQ4VMError: it isn't installed; the message names the extra of ptq4vm that installs it.
    """
    if target == "executorch" and find_spec(target) and find_spec("executorch.runtime"):
        return  # importing it takes ten seconds
    import_runtime(target if target in RUNTIMES else "onnxruntime")

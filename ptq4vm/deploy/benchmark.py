"""Speed and memory benchmark of networks, each in a subprocess."""

import json
import multiprocessing
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from ptq4vm.deploy.backends import ExportingBackend, as_network
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import network_facts
from ptq4vm.matting.opening import open_model
from ptq4vm.matting.runtimes.cpu import count_threads, has_bfloat16
from ptq4vm.matting.runtimes.exported_files import is_exported
from ptq4vm.matting.runtimes.model import ExportedModel, Ratio
from ptq4vm.matting.runtimes.sessions import RUNTIMES
from ptq4vm.model_files import find_checkpoint
from ptq4vm.models import create_model, list_models
from ptq4vm.models.base import frame_channels
from ptq4vm.models.download import WEIGHTS
from ptq4vm.models.registry import callers_models
from ptq4vm.settings.targets import TARGETS
from ptq4vm.types import NetworkFacts
from ptq4vm.types import Speed as Speed
from ptq4vm.utils.processes import peak_memory, python_program
from ptq4vm.video import require_size

if TYPE_CHECKING:
    _Pipe = Connection[object, object]

_MAX_ROUNDS = 1_000_000


class _Plan(NamedTuple):
    """Parameters of one benchmark process."""

    model: str
    network: str
    height: int
    width: int
    ratio: Ratio
    threads: int
    device: str = "cpu"
    runtime: str | None = None
    """Explicitly requested runtime."""
    source: str = ""
    """Model argument without its ``@runtime`` suffix, or the path of its export."""
    is_exported: bool = False
    bfloat16: bool = False


def measure_speed(
    models: Sequence[str],
    height: int,
    width: int,
    downsample_ratio: Ratio = "auto",
    rounds: int = 30,
    threads: int | None = None,
    network: str = "rvm_mobilenetv3",
    progress: Callable[[int, int], None] | None = None,
    device: str = "cpu",
    bfloat16: bool = False,
) -> list[Speed]:
    """Measure speed and memory of models in alternation, each in its own process.

    On the CPU, names, weights files and run folders stand for their exported models, and float
    models run in the runtime of the quantized ones.

    The networks take turns in every round, so that speed ratios hold on a noisy machine too. In its
    turn a network computes two frames, with its recurrent state carried over, and only the second
    is timed: the first wakes the threads that slept in the meantime.

    Args:
        models: models as for :func:`ptq4vm.matting.open_model`; ``model.onnx@openvino`` selects the
            runtime, and ``@pytorch`` a simulation of quantization.
        height: frame height in pixels.
        width: frame width in pixels.
        downsample_ratio: ratio for networks in torch. The ratio of an exported graph is fixed; a
            number given here must equal it.
        rounds: number of timed frames per network.
        threads: number of threads per network; None for all cores.
        network: network name of files of float weights.
        progress: callback, called with (rounds done, total rounds) after each round.
        device: device of networks in torch; exported graphs run on the CPU.
        bfloat16: on a CPU that has it, time each float model in OpenVINO in bfloat16 too, which is
            OpenVINO's default there.

    Returns:
        One :class:`Speed` per model, in the order of ``models``; then those in bfloat16.

    Raises:
        PTQ4VMError: a model can't be loaded or doesn't support the frame size, a value is out of
            range, or a benchmark process ended early.
    """
    if rounds < 1:
        raise PTQ4VMError(f"Expected at least one round, got {rounds}. Leave it out for 30.")
    if rounds > _MAX_ROUNDS:
        raise PTQ4VMError(f"Expected at most {_MAX_ROUNDS} rounds, got {rounds}. Use fewer.")
    require_size(height, width)
    threads = count_threads(threads)
    plans = []
    for model in models:
        plan = _Plan(
            model=model,
            network=network,
            height=height,
            width=width,
            ratio=downsample_ratio,
            threads=threads,
            device=device,
        )
        plans.append(_plan(plan))
    plans = _in_one_runtime(plans)
    if bfloat16 and has_bfloat16():
        plans += [plan._replace(bfloat16=True) for plan in plans if _is_float_in_openvino(plan)]
    with ExitStack() as stack:
        # Workers load one after the other: concurrent loading might exceed the memory.
        workers = [stack.enter_context(_worker(plan)) for plan in plans]
        for done in range(1, rounds + 1):
            for worker in workers:
                worker.seconds.append(worker.ask("frame"))
            if progress is not None:
                progress(done, rounds)
        return [worker.speed() for worker in workers]


def _plan(plan: _Plan) -> _Plan:
    """Find or make the exported model of a benchmark, before any process is started."""
    model, _, runtime = plan.model.rpartition("@")
    if runtime not in (*RUNTIMES, "pytorch"):
        model, runtime = plan.model, ""
    plan = plan._replace(source=model, runtime=runtime or None)
    if runtime == "pytorch" or (plan.device != "cpu" and not is_exported(Path(model))):
        return plan
    backend = _open(plan)
    if isinstance(backend, ExportingBackend):
        backend = backend.prepare(plan.ratio, (plan.height, plan.width))
    if not isinstance(backend, ExportedModel):  # only PyTorch runs it
        return plan._replace(runtime="pytorch")
    return plan._replace(source=str(backend.path), is_exported=True)


def _in_one_runtime(plans: list[_Plan]) -> list[_Plan]:
    """Let float models run in the runtime of the first quantized one, unless one is named."""
    models = {plan: _open(plan) for plan in plans if plan.is_exported}
    quantized = [
        model.runtime
        for model in models.values()
        if not _is_float(model) and model.description["target"] in RUNTIMES
    ]
    if not quantized or not TARGETS[quantized[0]].reads_onnx:
        return plans
    follow = [
        plan
        for plan, model in models.items()
        if _is_float(model) and plan.runtime is None and TARGETS[model.runtime].reads_onnx
    ]
    return [plan._replace(runtime=quantized[0]) if plan in follow else plan for plan in plans]


def _is_float(model: Any) -> bool:
    return bool(model.description["bits"] == "W32A32")


def _is_float_in_openvino(plan: _Plan) -> bool:
    model = _open(plan) if plan.is_exported else None
    return model is not None and model.runtime == "openvino" and _is_float(model)


def _open(plan: _Plan) -> Any:
    """Open the model of a benchmark. A GPU uses float32, to match the reported bits."""
    if plan.bfloat16:
        return ExportedModel(plan.source, "openvino", bfloat16=True)
    source: Any = plan.source or plan.model
    if source in list_models() and source not in WEIGHTS:
        torch.manual_seed(0)
        source = create_model(source)  # no weights are published, and speed needs none
    return open_model(source, plan.network, plan.runtime, plan.device, "float32")


class _Worker:
    """Client of a benchmark process."""

    def __init__(self, plan: _Plan, connection: _Pipe) -> None:
        self.plan = plan
        self._connection = connection
        self.facts: NetworkFacts = self._answer()  # type: ignore[assignment]
        self.seconds: list[float] = []

    def speed(self) -> Speed:
        """Return the results of the frames that were timed."""
        median = 1e3 * float(np.percentile(self.seconds, 50))
        file = find_checkpoint(self.plan.source)
        return Speed(
            model=self.plan.model,
            bits=self.facts.bits,
            runtime=self.facts.runtime,
            layers=self.facts.layers,
            size_mb=file.stat().st_size / 1e6 if file.is_file() else self.facts.size_mb,
            median_ms=median,
            p90_ms=1e3 * float(np.percentile(self.seconds, 90)),
            fps=1e3 / median,
            memory_mb=self.ask("memory"),
            rounds_ms=tuple(round(1e3 * seconds, 3) for seconds in self.seconds),
        )

    def ask(self, what: str) -> float:
        """Send ``frame`` or ``memory`` and return the answer in seconds or 10^6 bytes."""
        with suppress(BrokenPipeError):  # the process ended; _answer reports it
            self._connection.send(what)
        return float(self._answer())  # type: ignore[arg-type]

    def _answer(self) -> object:
        try:
            answer = self._connection.recv()
        except (EOFError, ConnectionResetError) as error:
            raise PTQ4VMError(
                f"The process that runs {self.plan.model} ended, perhaps for lack of memory. Try "
                "fewer models or smaller frames."
            ) from error
        if isinstance(answer, PTQ4VMError):
            raise answer
        return answer


@contextmanager
def _worker(plan: _Plan) -> Iterator[_Worker]:
    """Run a network in a process of its own.

    Another process wouldn't know the networks that the caller registered, so PyTorch runs those in
    threads, like all networks on Windows. The peak memory of a thread isn't measured.
    """
    ours, theirs = multiprocessing.Pipe()
    is_known = plan.is_exported or not callers_models()
    if sys.platform == "win32" or not is_known:
        threading.Thread(target=_serve, args=(theirs, plan), daemon=True).start()
        with ours:
            yield _Worker(plan, ours)
        return
    process = _start(plan, theirs)
    theirs.close()
    try:
        yield _Worker(plan, ours)
    finally:
        ours.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_PATIENCE)
        process.kill()
        process.wait()


_SERVE = """\
import json, signal, sys
signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent closes the pipe
sys.path[:] = json.loads(sys.argv[1])
from ptq4vm.deploy.benchmark import serve
serve(int(sys.argv[2]), json.loads(sys.argv[3]))
"""
_PATIENCE = 10
"""Seconds to wait for a process to exit after its pipe is closed."""


def _start(plan: _Plan, theirs: _Pipe) -> subprocess.Popen[bytes]:
    # multiprocessing's own spawn would put the current directory first in the module search path;
    # this interpreter gets exactly the parent's sys.path.
    path = json.dumps([str(Path(entry).absolute()) for entry in sys.path])
    descriptor = theirs.fileno()
    command = python_program("-c", _SERVE, path, str(descriptor), json.dumps(plan))
    return subprocess.Popen(command, pass_fds=[descriptor], stdin=subprocess.DEVNULL)


def serve(descriptor: int, plan: list[Any]) -> None:
    """Run a benchmark process on one end of a pipe, until that is closed.

    ``plan`` has the fields of a :class:`_Plan`, as parsed from JSON.
    """
    with Connection(descriptor) as connection:
        _serve(connection, _Plan(*plan))


def _serve(connection: _Pipe, plan: _Plan) -> None:
    try:
        with torch.inference_mode():
            _measure(plan, connection)
    except PTQ4VMError as error:
        connection.send(error)
    except EOFError, ConnectionError, KeyboardInterrupt:
        pass  # the parent closed the pipe
    finally:
        connection.close()


def _measure(plan: _Plan, connection: _Pipe) -> None:
    """Send :class:`NetworkFacts`, then seconds per frame or peak memory per request, until EOF."""
    memory_before = peak_memory()
    size = (plan.height, plan.width)
    torch.set_num_threads(plan.threads)
    network = as_network(_open(plan), plan.ratio, size, plan.threads)
    src = torch.rand(network.fixed_batch or 1, frame_channels(network), *size)
    src = (255 * src).byte() if network.frame_bits == 8 else src.to(network.runs_on)
    state = network.initial_state(src)
    connection.send(network_facts(network, *size))

    def step() -> None:
        nonlocal state
        state = network.forward_frame(src, state).state
        if src.is_cuda:
            torch.cuda.synchronize(src.device)

    while True:
        if connection.recv() == "frame":
            step()
            start = time.perf_counter()
            step()
            connection.send((time.perf_counter() - start) / len(src))
        elif src.is_cuda:
            connection.send(torch.cuda.max_memory_allocated(src.device) / 1e6)
        elif threading.current_thread() is threading.main_thread():
            connection.send((peak_memory() - memory_before) / 1e6)
        else:
            connection.send(0.0)

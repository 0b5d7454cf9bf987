"""Tests of sessions: several threads and processes, forks, the cache of compiled models, frames."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import numpy as np
import pytest
import tiny
from networks import export_every_size

from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.matting import ExportedModel
from ptq4vm.matting.runtimes.sessions import OpenVINOSession

SIZE = 36, 52
FRAME = np.random.default_rng(0).integers(0, 255, (*SIZE, 3), np.uint8)


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    tiny.save_weights(tmp_path_factory.mktemp("weights") / "tiny.safetensors")
    network = tiny.TinyMatting().eval().requires_grad_(False)
    return str(export_every_size(network, tmp_path_factory.mktemp("model") / "model.onnx"))


@pytest.fixture
def compiled(monkeypatch, tmp_path):
    """Return the folder of compiled models, which is empty."""
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path))
    return tmp_path / "models/compiled"


def run(code, *arguments):
    """Run Python code in a new process; return its output."""
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=100).stdout


def test_a_model_is_compiled_once(path, compiled, monkeypatch):
    _, alpha, _ = ExportedModel(path).open(SIZE)(FRAME, None)
    (blob,) = compiled.iterdir()
    monkeypatch.setattr("ptq4vm.matting.runtimes.openvino_graph.apply_settings", None)
    opened = ExportedModel(path).open(SIZE)
    blob.write_bytes(b"")  # which nobody maps into memory
    np.testing.assert_array_equal(opened(FRAME, None)[1], alpha)


def test_a_damaged_compiled_model_is_made_again(path, compiled):
    _, alpha, _ = ExportedModel(path).open(SIZE)(FRAME, None)
    (blob,) = compiled.iterdir()
    content = blob.read_bytes()
    blob.write_bytes(content[: len(content) // 2])
    np.testing.assert_array_equal(ExportedModel(path).open(SIZE)(FRAME, None)[1], alpha)
    # Names of nodes have running numbers, whose lengths differ.
    assert len(blob.read_bytes()) == pytest.approx(len(content), rel=0.01)


def test_models_open_without_a_cache(path, monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "file"))
    assert ExportedModel(path).open(SIZE)(FRAME, None)[1].shape == SIZE


OPEN_SIZES = """
import sys, time
from ptq4vm.matting import ExportedModel
path, count = sys.argv[1], int(sys.argv[2])
print("ready", flush=True)
sys.stdin.readline()
for number in range(count):
    ExportedModel(path).open((24 + 4 * number, 32), threads=1)
print("all opened")
"""


def open_sizes_at_a_time(path, count):
    """Open new sizes in two processes at a time; return what they print at the end."""
    command = [sys.executable, "-c", OPEN_SIZES, path, str(count)]
    pipe = subprocess.PIPE
    workers = [subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) for _ in range(2)]
    for worker in workers:
        worker.stdout.readline()
    for worker in workers:
        worker.stdin.write("go\n")
        worker.stdin.flush()
    return [worker.communicate(timeout=300)[0].strip() for worker in workers]


@pytest.mark.slow
def test_two_processes_open_new_sizes_at_the_same_time(path, compiled):
    assert open_sizes_at_a_time(path, 5) == ["all opened"] * 2
    assert len(list(compiled.iterdir())) == 5


@pytest.mark.stress
def test_processes_that_open_new_sizes_at_the_same_time_never_fail(path, monkeypatch, tmp_path):
    for repetition in range(10):
        monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / str(repetition)))
        assert open_sizes_at_a_time(path, 20) == ["all opened"] * 2


ONE_CORE = """
import threading, openvino
from ptq4vm.matting.runtimes import sessions
cores, gate = set(), threading.Barrier(4)
def use():
    gate.wait()
    cores.add(id(sessions._openvino_core(openvino)))
threads = [threading.Thread(target=use) for _ in range(4)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
print(len(cores))
"""


def test_threads_that_use_openvino_first_get_the_same_core():
    assert run(ONE_CORE) == "1\n"


@pytest.mark.parametrize("runtime", ["openvino", "onnxruntime"])
def test_sessions_are_prepared(path, runtime, monkeypatch):
    expected = ExportedModel(path, runtime).open(SIZE, threads=1)(FRAME, None)[1]
    opened = ExportedModel(path, runtime).open(SIZE, threads=1, streams=3)
    monkeypatch.setattr(OpenVINOSession, "_import", None)  # no thread loads the model again
    gate = Barrier(3)

    def matte(_):
        gate.wait()
        return opened(FRAME, None)[1]

    with ThreadPoolExecutor(3) as pool:
        for alpha in pool.map(matte, range(3)):
            np.testing.assert_array_equal(alpha, expected)


FORK = """
import os, signal, sys
import numpy as np
from ptq4vm.errors import ModelError
from ptq4vm.matting import ExportedModel
path, runtime, threads = sys.argv[1], sys.argv[2], int(sys.argv[3])
frame = np.zeros((36, 52, 3), np.uint8)
opened = ExportedModel(path, runtime).open((36, 52), threads=threads)
opened(frame, None)
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
signal.alarm(30)
for open_model in (lambda: opened, lambda: ExportedModel(path, runtime).open((36, 52))):
    try:
        open_model()(frame, None)
        print("matted", flush=True)
    except ModelError as error:
        print("spawn" in str(error), flush=True)
os._exit(0)
"""


@pytest.mark.skipif(sys.platform == "win32", reason="it has no forks")
@pytest.mark.parametrize(("runtime", "threads", "output"), [
    ("openvino", 1, "matted\nTrue\n"), ("openvino", 2, "True\nTrue\n"),
    ("onnxruntime", 1, "matted\nmatted\n"), ("onnxruntime", 2, "True\nmatted\n"),
])  # fmt: skip
@pytest.mark.slow
def test_a_forked_worker_mattes_or_says_what_to_change(path, runtime, threads, output):
    assert run(FORK, path, runtime, threads) == output


@pytest.mark.parametrize("frame", [
    FRAME / np.float32(255), FRAME[..., 0], FRAME[:20], np.dstack([FRAME, FRAME[..., 0]])
])  # fmt: skip
def test_frames_of_another_kind_are_refused(path, frame):
    opened = ExportedModel(path).open(SIZE)
    with pytest.raises(PTQ4VMError, match=r"\(36, 52, 3\) and type uint8, got .*\.") as caught:
        opened(frame, None)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("runtime", ["openvino", "onnxruntime"])
def test_frames_may_have_any_memory_layout(path, runtime):
    opened = ExportedModel(path, runtime).open(SIZE)
    expected = opened(FRAME, None)[1]
    wide = np.zeros((SIZE[0], 2 * SIZE[1], 3), np.uint8)
    wide[:, ::2] = FRAME
    turned = np.asfortranarray(FRAME)
    for frame in (wide[:, ::2], turned, np.ascontiguousarray(FRAME[::-1, ::-1])[::-1, ::-1]):
        np.testing.assert_array_equal(opened(frame, None)[1], expected)


def test_a_missing_model_is_named_without_its_folder(tmp_path):
    with pytest.raises(ModelError, match=r"^Can't read none\.onnx: No such file"):
        ExportedModel(str(tmp_path / "none.onnx"))

"""Shared fixtures, and the environment of every process that a test starts."""

import functools
import gc
import importlib.metadata
import os
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path

# Small networks do not benefit from threads, and slow down on a busy machine. These are read when
# torch, numpy and the runtimes are imported, here and in the processes that tests start.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", GOMP_SPINCOUNT="0")
# Each Trainer would search all installed packages for callbacks.
importlib.metadata.entry_points = functools.cache(importlib.metadata.entry_points)

import pytest
import tiny
import torch
from forked import benchmark_process, fork_server
from jobs import skip_report, use_small_samples

from ptq4vm.data.sources import builtin
from ptq4vm.models import MattingModel, create_model, fetch_weights, registry
from ptq4vm.utils.files import cache_folder
from ptq4vm.utils.seeds import isolated_seed

torch.set_num_threads(1)
# The people of the built-in portraits are cut out in a quarter of the time, not quite as well.
builtin.WARMUP_FRAMES = 1
# Background jobs of a shell ignore SIGINT, those of nohup SIGHUP, and so do processes they start.
signal.signal(signal.SIGINT, signal.default_int_handler)
if hasattr(signal, "SIGHUP"):  # not on Windows
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


def pytest_configure(config):
    config.addinivalue_line("markers", "posix: needs forks, signals, pipes, links or file modes")


def pytest_runtest_setup(item):
    if sys.platform == "win32" and item.get_closest_marker("posix"):
        pytest.skip("needs a POSIX system")


@pytest.hookimpl(optionalhook=True)  # pytest-xdist may be off
def pytest_xdist_auto_num_workers(config) -> int:
    """Return a worker for each core, and one more for slow tests: these often wait."""
    cores = os.cpu_count() or 1
    return cores if "not slow" in config.option.markexpr else cores + 1


@pytest.hookimpl(tryfirst=True)  # before -m selects tests
def pytest_collection_modifyitems(items):
    """Mark all integration tests as slow."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).with_name("integration")):
            item.add_marker(pytest.mark.slow)


@pytest.fixture(scope="session", autouse=True)
def _fork_server():
    gc.freeze()  # or each full collection, here and in the forks, visits all imported modules
    with fork_server():
        yield
    gc.unfreeze()  # or Triton reports leaks at exit


@pytest.fixture(autouse=True)
def _usual_algorithms():
    """Turn off what a Trainer with ``deterministic`` has set for the whole process."""
    yield
    torch.use_deterministic_algorithms(False)


@pytest.fixture(autouse=True)
def _no_global_seed():
    """Undo ``seed_everything``, which would seed the fits of later tests."""
    with isolated_seed():
        yield


@pytest.fixture(scope="module", autouse=True)
def _no_seed_of_other_modules():
    """Forget the seed that a shared fixture of an earlier module has left."""
    os.environ.pop("PL_GLOBAL_SEED", None)


@pytest.fixture(autouse=True)
def _no_code_of_other_tests(tmp_path_factory):
    """Forget the modules that a test has written. If edited, they keep fits from being reused."""
    before = set(sys.modules)
    yield
    for name in sys.modules.keys() - before:
        file = getattr(sys.modules[name], "__file__", None)
        if isinstance(file, str) and Path(file).is_relative_to(tmp_path_factory.getbasetemp()):
            del sys.modules[name]


@pytest.fixture
def _coarse_ranges(monkeypatch):
    """Let the search for ranges try 5 ends instead of 40: a third of a short run's time."""
    monkeypatch.setattr("ptq4vm.quantizers.observers._STEPS", 5)


@pytest.fixture
def _small_samples(monkeypatch):
    """Let retraining take its first grids and its rounding from few samples and candidates."""
    use_small_samples(monkeypatch.setattr)


@pytest.fixture
def _no_report(monkeypatch):
    """Let `quantize` end without a report, where that isn't the subject."""
    skip_report(monkeypatch.setattr)


@pytest.fixture
def _forked_benchmarks(monkeypatch):
    """Let `measure_speed` run its networks in forks, which takes a second instead of ten."""
    monkeypatch.setattr("ptq4vm.deploy.benchmark._worker", benchmark_process)


@pytest.fixture
def _tiny_for_rvm(monkeypatch, tmp_path_factory):
    """Let rvm_mobilenetv3 be the tiny network, where the network isn't the subject."""
    weights = tiny.save_weights(tmp_path_factory.mktemp("weights") / "tiny.safetensors")
    monkeypatch.setitem(registry._FACTORIES, "rvm_mobilenetv3", tiny.TinyMatting)
    monkeypatch.setattr(registry, "fetch_weights", lambda *_, **__: weights)
    # Exports in the cache go by the names of published models: another test's may be RVM itself.
    monkeypatch.setattr("ptq4vm.matting.runtimes.cache._PUBLISHED", ())


@pytest.fixture(scope="session")
def official_weights() -> Path:
    """Return the path of the official rvm_mobilenetv3 weights, downloaded if not cached."""
    return fetch_weights("rvm_mobilenetv3")


@pytest.fixture(scope="session")
def cache(tmp_path_factory) -> Path:
    """Return a cache folder for all tests of this run, so that RVM cuts out each portrait once.

    Its weights are those of the user's cache.
    """
    root = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        root = root.parent  # which all workers share
    folder = root / "cache"
    folder.mkdir(exist_ok=True)
    users_weights = cache_folder() / "weights"
    users_weights.mkdir(parents=True, exist_ok=True)
    if sys.platform == "win32":  # where only administrators may make links
        shutil.copytree(users_weights, folder / "weights", dirs_exist_ok=True)
        return folder
    with suppress(FileExistsError):
        (folder / "weights").symlink_to(users_weights)
    return folder


@pytest.fixture(scope="session")
def random_rvm() -> MattingModel:
    """Create rvm_mobilenetv3 with random weights and BatchNorm statistics estimated on noise.

    The statistics keep activations in a normal range.
    """
    torch.manual_seed(0)
    network = create_model("rvm_mobilenetv3")
    with torch.no_grad():
        network.train()(torch.rand(2, 1, 3, 64, 64))
    return network.eval()

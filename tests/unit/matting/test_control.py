"""Tests of what services need: cancelling, limits, errors by kind."""

import threading
from types import SimpleNamespace

import pytest

from ptq4vm.deploy.backends import PyTorchBackend
from ptq4vm.errors import OutputError, SourceError
from ptq4vm.matting import jobs, matte_video, memory
from ptq4vm.utils import machine
from ptq4vm.video import open_frames


class Slow(PyTorchBackend):
    """Model that is prepared until `ready` is set."""

    def __init__(self, network):
        super().__init__(network)
        self.ready = threading.Event()
        self.threads = None

    def open(self, size, ratio="auto", outputs="both", threads=None, streams=1):
        self.threads = threads
        assert self.ready.wait(60)
        return super().open(size, ratio, outputs, threads, streams)


@pytest.fixture
def slow(model, monkeypatch):
    monkeypatch.setattr(jobs, "_PATIENCE", 0.01)
    backend = Slow(model)
    yield backend
    backend.ready.set()


@pytest.mark.parametrize("kind", [KeyboardInterrupt, RuntimeError])
def test_work_is_cancelled_before_the_first_frame(tmp_path, slow, video, kind):
    def cancel(done, total):
        assert (done, total) == (0, 3)
        raise kind("the client has left")

    with pytest.raises(kind, match="client has left"):
        matte_video(slow, video, alpha=tmp_path / "a.mp4", progress=cancel)
    assert not slow.ready.is_set()
    assert [path.name for path in tmp_path.iterdir()] == ["in.mkv"]


@pytest.mark.filterwarnings("ignore:PyTorch runs")
def test_cancelled_work_leaves_no_thread(tmp_path, model, make_video, make_frames):
    def cancel(done, total):
        if done:
            raise RuntimeError("the client has left")

    video = make_video(tmp_path / "long.mp4", [*make_frames(48, 64)] * 10)
    before = set(threading.enumerate())
    with pytest.raises(RuntimeError) as kept:  # its traceback holds the job's variables
        matte_video(model, video, alpha=tmp_path / "a.mp4", progress=cancel)
    assert set(threading.enumerate()) <= before
    assert kept.match("client has left")


def test_progress_is_reported_while_a_model_is_prepared(tmp_path, slow, video):
    calls = []

    def note(done, total):
        calls.append(done)
        if len(calls) == 2:
            slow.ready.set()

    matte_video(slow, video, alpha=tmp_path / "a.mp4", progress=note, threads=3)
    assert calls[:2] == [0, 0]
    assert calls[-3:] == [1, 2, 3]
    assert slow.threads == 3


@pytest.mark.parametrize("name", ["in.mkv", "photo.png", "photos"])
def test_large_frames_are_refused(tmp_path, model, video, make_frames, name):
    from PIL import Image

    (tmp_path / "photos").mkdir()
    for path in ("photo.png", "photos/1.png"):
        Image.fromarray(make_frames()[0]).save(tmp_path / path)
    reader = open_frames(tmp_path / name)
    assert (reader.height, reader.width) == (49, 65)
    with pytest.raises(SourceError, match="65x49") as caught:
        matte_video(model, str(tmp_path / name), str(tmp_path / "a"), max_pixels=49 * 65 - 1)
    assert str(tmp_path) not in str(caught.value)


@pytest.mark.filterwarnings("ignore:PyTorch runs")
def test_errors_tell_the_source_from_the_output(tmp_path, model, video):
    (tmp_path / "broken.mp4").write_bytes(b"no video")
    with pytest.raises(SourceError, match=r"broken\.mp4") as caught:
        matte_video(model, tmp_path / "broken.mp4", alpha=tmp_path / "a.mp4")
    assert str(tmp_path) not in str(caught.value)
    assert "Errno" not in str(caught.value)
    with pytest.raises(OutputError, match=r"a\.mp4") as caught:
        matte_video(model, video, alpha=tmp_path / "broken.mp4" / "a.mp4")
    assert str(tmp_path) not in str(caught.value)


@pytest.mark.parametrize(("limit", "used", "expected"), [
    ("memory.max", "memory.current", 4),
    ("memory/memory.limit_in_bytes", None, 4),
    (None, None, 16),
])  # fmt: skip
def test_memory_limits_the_number_of_streams(tmp_path, monkeypatch, limit, used, expected):
    """A clip of 1920x1080 takes 0.5 GB, of 8 GB or of the 2 GB that a container has left."""
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=8_192_000_000))
    if limit is not None:
        prefix = "total_" if used is None else ""
        folder = (tmp_path / limit).parent
        folder.mkdir(exist_ok=True)
        (tmp_path / limit).write_text("3000000000\n")
        (tmp_path / (used or "memory/memory.usage_in_bytes")).write_text("1500000000\n")
        (folder / "memory.stat").write_text(f"{prefix}inactive_file 500000000\nother 7\n")
    free = memory.available_memory(tmp_path)
    monkeypatch.setattr(memory, "available_memory", lambda: free)
    assert memory.count_fitting(1920 * 1080) == expected


def test_this_system_tells_its_free_memory():
    assert 2**26 < machine.available_memory() < 2**44

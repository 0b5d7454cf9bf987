"""Tests of live matting, with a looped file in place of the camera."""

import re
import sys
from contextlib import contextmanager
from unittest.mock import MagicMock

import cv2
import numpy as np
import pytest

from ptq4vm import cli
from ptq4vm.deploy.backends import PyTorchBackend
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting import live, matte_live
from ptq4vm.matting.outputs import blurred_background
from ptq4vm.models import create_model
from ptq4vm.video.camera import Camera


@pytest.fixture
def model(model):
    """Run the network of the tests in PyTorch, without exporting it."""
    return PyTorchBackend(model)


@pytest.fixture
def shown(monkeypatch):
    """Replace the window by a list that is closed after seven frames."""
    frames = []

    @contextmanager
    def window(size):
        def show(frame):
            assert frame.shape == (*size, 3)
            frames.append(frame)
            return len(frames) < 7

        yield show

    monkeypatch.setitem(live._SCREENS, "window", window)
    return frames


def test_a_looped_file_is_composited_until_the_window_is_closed(model, video, make_frames, shown):
    matte_live(model, str(video), background="#ff0000")
    assert len(shown) == 7, "of a file of three frames"
    person = make_frames().mean(-1, keepdims=True) > 127.5
    composites = np.where(person, 255 - make_frames(), np.array([255, 0, 0]))
    for frame in shown:
        # The first row holds the network's count.
        errors = np.abs(frame[1:] - composites[:, 1:].astype(int))
        assert errors.max((1, 2, 3)).min() <= 1
    assert model.network.downsample_ratio == 1


def test_a_fixed_working_size(model, video, shown):
    matte_live(model, str(video), background="blur", working_size=26)
    assert len(shown) == 7
    assert {*model.network.ratios} == {26 / 65}


@pytest.mark.slow
def test_a_model_that_is_exported_on_first_use_adapts_its_size(video, shown, monkeypatch, tmp_path):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path))
    steady = MagicMock(wraps=live.SteadyModel)
    monkeypatch.setattr(live, "SteadyModel", steady)
    matte_live(create_model("rvm_mobilenetv3"), str(video))
    steady.assert_called_once()
    assert len(shown) == 7


def test_what_runs_is_reported(model, video, shown):
    lines = []
    matte_live(model, str(video), report=lines.append)
    assert lines == ["PyTorch in float32"]


class FakeCapture:
    """A camera with these frame sizes, which chooses a size as the driver on Linux does.

    It starts with 640x480. Of a requested size, it takes the nearest: the one with the fewest
    pixels that are in only one of the two.
    """

    isOpened = getBackendName = release = lambda self: "V4L2"

    def __init__(self, *sizes):
        self.sizes, self.size = sizes, (480, 640)

    def __call__(self, device):
        assert device == 0
        return self

    def set(self, key, value):
        if key == cv2.CAP_PROP_FRAME_HEIGHT:
            self.height = value
        elif key == cv2.CAP_PROP_FRAME_WIDTH:
            requested = self.height, value

            def distance(size):
                return np.prod(size) - 2 * np.prod(np.minimum(size, requested))

            self.size = min(self.sizes, key=distance)

    def get(self, key):
        return -1 if key == cv2.CAP_PROP_FPS else self.size[key == cv2.CAP_PROP_FRAME_WIDTH]

    def read(self):
        return True, np.zeros((*self.size, 3), np.uint8)


@pytest.mark.parametrize(("sizes", "best"), [
    ([(480, 640), (720, 1280), (1080, 1920)], (720, 1280)),
    ([(480, 640), (600, 800)], (600, 800)),
    ([(480, 640), (960, 1280), (1080, 1920)], (480, 640)),
    ([(1080, 1920)], (1080, 1920)),
])  # fmt: skip
def test_a_camera_gives_its_best_size_up_to_720_lines(monkeypatch, sizes, best):
    monkeypatch.setattr(cv2, "VideoCapture", FakeCapture(*sizes))
    camera = Camera("0")
    assert (camera.height, camera.width) == best
    assert next(iter(camera)).shape == (*best, 3)


@pytest.mark.parametrize(("driver", "place"), [("V4L2", 0), ("DSHOW", -1)])
def test_mjpg_is_asked_for_when_the_driver_keeps_it(monkeypatch, driver, place):
    capture = MagicMock(wraps=FakeCapture((720, 1280)))
    capture.getBackendName.return_value = driver
    monkeypatch.setattr(cv2, "VideoCapture", lambda _: capture)
    Camera("0")
    mjpg = int.from_bytes(b"MJPG", "little")
    assert capture.set.call_args_list[place].args == (cv2.CAP_PROP_FOURCC, mjpg)


def test_a_size_that_the_user_asks_for(model, monkeypatch, shown):
    monkeypatch.setattr(cv2, "VideoCapture", FakeCapture((480, 640), (96, 128)))
    matte_live(model, "0", size=(96, 128))
    assert shown[0].shape == (96, 128, 3)
    with pytest.raises(PTQ4VMError, match=r"72x96.* 96x128"):
        matte_live(model, "0", size=(72, 96))


def test_a_model_for_one_size_gets_frames_of_that(model, monkeypatch, shown):
    monkeypatch.setattr(cv2, "VideoCapture", FakeCapture((480, 640), (96, 128), (720, 1280)))
    monkeypatch.setattr(live, "ExportedModel", PyTorchBackend)
    model.description, model.takes_any_ratio = {"size": (96, 128)}, False
    matte_live(model, "0")
    assert shown[0].shape == (96, 128, 3)


def test_a_video_in_place_of_a_camera_plays_at_its_own_speed(video, monkeypatch):
    clock = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: clock[0])
    monkeypatch.setattr("time.sleep", lambda seconds: clock.append(clock.pop() + seconds))
    frames = iter(Camera(str(video)))
    times = []
    for _ in range(7):
        next(frames)
        times.append(clock[0])
    np.testing.assert_allclose(np.diff(times), 1 / 30)


def test_a_camera_that_is_missing_is_told(model):
    with pytest.raises(PTQ4VMError, match=r"/dev/none"):
        matte_live(model, "/dev/none")


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere there is always a display")
def test_without_a_display_the_virtual_camera_is_named(model, video, monkeypatch):
    pytest.importorskip("tkinter")
    monkeypatch.delenv("DISPLAY", raising=False)
    with pytest.raises(PTQ4VMError, match=r"display.*--screen camera"):
        matte_live(model, str(video))


def test_virtual_camera(model, video, monkeypatch):
    package = MagicMock()
    monkeypatch.setitem(sys.modules, "pyvirtualcam", package)
    camera = package.Camera.return_value
    camera.__exit__.return_value = False
    camera.send.side_effect = [None] * 4 + [KeyboardInterrupt]
    with pytest.raises(KeyboardInterrupt):
        matte_live(model, str(video), "camera")
    package.Camera.assert_called_once_with(65, 49, 30)
    assert [call.args[0].shape for call in camera.send.call_args_list] == [(49, 65, 3)] * 5
    camera.__exit__.assert_called_once()
    package.Camera.side_effect = RuntimeError("no device")
    with pytest.raises(PTQ4VMError, match=r"virtual camera \(no device\)"):
        matte_live(model, str(video), "camera")
    monkeypatch.setitem(sys.modules, "pyvirtualcam", None)
    with pytest.raises(PTQ4VMError, match=r"pip install \"ptq4vm\[live\]\""):
        matte_live(model, str(video), "camera")


def test_an_interruption_ends_the_command_with_its_speed(model, monkeypatch, capsys):
    def interrupted(network, device, screen, background, progress, size, **others):
        assert (network, device, screen, background) == (model, "0", "camera", "blur")
        assert size == (720, 1280)
        progress(1)
        progress(2)
        raise KeyboardInterrupt

    monkeypatch.setattr("ptq4vm.cli.commands.matte.open_model", lambda *_: model)
    monkeypatch.setattr("ptq4vm.cli.commands.matte.matte_live", interrupted)
    command = ["matte", "--live", "0", "--screen", "camera", "--background", "blur"]
    command += ["--size", "720x1280"]
    assert cli.main(command) == 0
    assert re.search(r"2 frames, \d+\.\d frames per second", capsys.readouterr().out)
    assert cli.main([*command, "--alpha", "alpha.mp4"]) == 2
    assert "--live takes a single camera" in capsys.readouterr().err
    assert cli.main(["matte", "clip.mp4", "--size", "720x1280"]) == 2
    assert "--size is for --live" in capsys.readouterr().err


def test_a_blurred_background_has_no_halo_of_the_person():
    pha = np.zeros((90, 120), np.uint8)
    pha[30:60, 40:80] = 255
    frame = np.full((90, 120, 3), (50, 130, 180), np.uint8)
    frame[pha > 0] = 255
    background = blurred_background(frame, pha)
    np.testing.assert_allclose(background[pha == 0], frame[pha == 0], atol=1)
    noise = np.random.default_rng(0).integers(0, 255, (90, 120, 3), np.uint8)
    assert blurred_background(noise, 0 * pha).std() < 0.1 * noise.std()

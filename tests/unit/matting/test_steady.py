"""Tests of the working size that keeps up with a camera."""

from threading import Event

import numpy as np
import pytest
from networks import export_every_size

from ptq4vm.deploy.backends import ExportingBackend
from ptq4vm.matting import ExportedModel, matte_live
from ptq4vm.matting.live import _SCREENS, _Meter
from ptq4vm.matting.steady import SIDES, SideChooser, SteadyModel, resize_state

INTERVAL = 1 / 30


def play(chooser, at_512, seconds, rng, constant=0.1):
    """Let frames take a time for their size, with noise and a constant share; return the sides."""
    sides = []
    for _ in range(30 * seconds):
        time = at_512 * (constant + (1 - constant) * (chooser.side / 512) ** 2)
        sides.append(chooser.add(time * rng.normal(1, 0.15)))
    return sides


@pytest.mark.parametrize("constant", [0.05, 0.12, 0.2])
def test_the_side_follows_the_speed_of_the_machine(constant):
    rng = np.random.default_rng(0)
    chooser = SideChooser(1280, INTERVAL)
    assert play(chooser, 0.02, 12, rng, constant)[-1] == 512
    assert play(chooser, 0.3, 2, rng, constant)[-1] == 192
    assert play(chooser, 0.05, 20, rng, constant)[-1] in (320, 384)
    assert play(chooser, 0.02, 30, rng, constant)[-1] == 512


@pytest.mark.parametrize("at_512", [0.03, 0.04, 0.05, 0.06, 0.08, 0.1])
def test_the_side_rarely_changes_on_a_steady_machine(at_512):
    sides = play(SideChooser(1280, INTERVAL), at_512, 300, np.random.default_rng(0))
    assert np.count_nonzero(np.diff(sides[600:])) <= 2


def test_a_side_that_is_too_slow_is_tried_less_and_less_often():
    chooser = SideChooser(1280, INTERVAL)
    sides = [chooser.add(0.01 if chooser.side == 256 else 0.05) for _ in range(30 * 100)]
    assert np.count_nonzero(np.diff(sides) > 0) == 3  # after 2, 8 and 32 seconds


@pytest.mark.parametrize("before", [0.01, 1.0])
@pytest.mark.parametrize(("rate", "expected"), [(28, 256), (23, 256), (19, 192)])
def test_the_side_is_256_as_long_as_that_gives_20_frames_a_second(before, rate, expected):
    chooser = SideChooser(1280, INTERVAL)
    for _ in range(600):
        chooser.add(before)
    shares = {side: (side**2 + 192**2) / (256**2 + 192**2) for side in SIDES}
    sides = [chooser.add(shares[chooser.side] / rate) for _ in range(3000)]
    assert set(sides[-2000:]) == {expected}


def test_a_camera_that_gives_21_frames_at_256_never_gets_less():
    chooser = SideChooser(1280, INTERVAL)
    assert {chooser.add(1 / 21) for _ in range(600)} == {256}


def test_a_slower_camera_leaves_time_for_a_larger_side():
    rng = np.random.default_rng(0)
    assert play(SideChooser(1280, 1 / 15), 0.05, 10, rng)[-1] == 512


def test_a_much_slower_machine_is_noticed_within_seconds():
    chooser = SideChooser(1280, INTERVAL)
    assert play(chooser, 0.02, 12, np.random.default_rng(0))[-1] == 512
    assert [chooser.add(0.5) for _ in range(5)][-1] == SIDES[0]


def test_states_are_resized():
    ramp = np.linspace(0, 1, 40, dtype=np.float32).reshape(1, 1, 1, 40).repeat(8, 1).repeat(20, 2)
    (resized,) = resize_state([ramp], [(1, 8, 10, 20)])
    assert resized.shape == (1, 8, 10, 20)
    np.testing.assert_allclose(resized[0, 3, 5], ramp[0, 0, 0].reshape(20, 2).mean(1), atol=1e-6)


@pytest.fixture
def exported(random_rvm, tmp_path):
    return ExportedModel(export_every_size(random_rvm, tmp_path / "model.onnx"))


@pytest.mark.slow
def test_no_frame_waits_for_a_size(exported, monkeypatch):
    wishes = iter([320, 256])
    monkeypatch.setattr(SideChooser, "add", lambda self, _: setattr(self, "side", next(wishes)))
    steady = SteadyModel(exported, (216, 384), 1, INTERVAL)
    may_open, open_now = Event(), exported.open
    monkeypatch.setattr(exported, "open", lambda *args: may_open.wait() and open_now(*args))
    frame = np.zeros((216, 384, 3), np.uint8)
    state = None
    for _ in range(3):
        _, _, state = steady(frame, state)
    assert steady.side == 256
    may_open.set()
    while steady.side == 256:
        _, _, state = steady(frame, state)
    assert state[0].shape[-2:] == (90, 160)
    _, alpha, state = steady(frame, state)
    assert (steady.side, alpha.shape) == (256, (216, 384)), "which was still open"
    steady.close()


def test_alpha_fades_between_sizes_that_disagree(monkeypatch):
    def open_size(self, side):
        def opened(frame, state):
            return frame, np.full((4, 4), 220 if side == 256 else 0, np.uint8), []

        opened.state_shapes = []
        return opened

    monkeypatch.setattr(SteadyModel, "_open", open_size)
    monkeypatch.setattr(SideChooser, "add", lambda self, _: setattr(self, "side", 320))
    steady = SteadyModel(None, (720, 1280), 1, INTERVAL)
    while steady.side == 256:
        steady(None, [])
    assert [steady(None, [])[1][0, 0] for _ in range(12)] == [*range(200, -1, -20), 0]
    steady.close()


@pytest.mark.parametrize("is_exported", [True, False])
@pytest.mark.slow
def test_the_status_has_rate_delay_and_working_size(
    exported, random_rvm, video, monkeypatch, is_exported
):
    """A network that is exported on first use, as the default model is, adapts its size too."""
    monkeypatch.setattr(ExportingBackend, "export", lambda *_: exported)
    model = exported if is_exported else ExportingBackend(random_rvm, None, "a")
    monkeypatch.setattr(_Meter, "add", lambda self, now, delay: "25 frames per second")
    shown, lines = [], []

    class Window:
        def __init__(self, size):
            pass

        def __enter__(self):
            return lambda frame: shown.append(frame) or len(shown) < 3

        def __exit__(self, *_):
            pass

    monkeypatch.setitem(_SCREENS, "window", Window)
    matte_live(model, str(video), status=lines.append)
    assert lines == ["25 frames per second, working at 65 pixels"] * 2


def test_rate_and_delay_are_told_once_a_second():
    meter = _Meter()
    lines = [meter.add(0.05 * number, 0.08) for number in range(41)]
    assert [line for line in lines if line] == ["20 frames per second, 80 ms delay"] * 2

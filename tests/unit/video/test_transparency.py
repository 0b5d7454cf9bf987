"""The transparency of a video counts as that of a picture, wherever it is read."""

from fractions import Fraction

import numpy as np
import pytest
from coded import encode

from ptq4vm.data import DataSettings, Videos
from ptq4vm.data.sources.composites import Foregrounds
from ptq4vm.matting.masks import Masks
from ptq4vm.matting.outputs import MatteOutputs
from ptq4vm.matting.runner import write_mattes
from ptq4vm.video import Background, open_frames

SIZE = (32, 64)
CODECS = {
    "prores.mov": ("prores_ks", "yuva444p10le", {"profile": "4444"}),
    "png.mov": ("png", "rgba"),
    "vp9.webm": ("libvpx-vp9", "yuva420p", {"lossless": "1"}),
    "vp8.webm": ("libvpx", "yuva420p", {"auto-alt-ref": "0", "crf": "4", "b": "1M"}),
}
OPACITY = np.full((4, *SIZE), 255, np.uint8)
"""Frame n is transparent in its first 16 n columns, so the first one is opaque."""
for number in range(4):
    OPACITY[number, :, : 16 * number] = 0


def write_white(path):
    frames = [np.dstack([np.full((*SIZE, 3), 255, np.uint8), opacity]) for opacity in OPACITY]
    path.parent.mkdir(exist_ok=True)
    return encode(path, frames, *CODECS[path.name], layout="rgba")


@pytest.fixture
def video(tmp_path):
    return write_white(tmp_path / "prores.mov")


@pytest.mark.parametrize("name", CODECS)
def test_a_matte_has_nothing_that_is_transparent(tmp_path, name):
    def all_is_a_person(frame, state):
        return frame, np.full(SIZE, 255, np.uint8), state

    reader = open_frames(write_white(tmp_path / name))
    write_mattes(all_is_a_person, reader, MatteOutputs(alpha=tmp_path / "alpha"), cuts="off")
    mattes = np.array(list(open_frames(tmp_path / "alpha")))[..., 0]
    np.testing.assert_allclose(mattes, OPACITY, atol=3)


def test_a_background_is_black_there(video):
    shown = Background(video, SIZE, Fraction(24)).at(Fraction(2, 24))
    np.testing.assert_allclose(shown[..., 0], OPACITY[2], atol=3)


def test_calibration_sees_grey_there(video):
    src = Videos(video.name).open(DataSettings(video.parent)).read(0, 0, 4).src
    np.testing.assert_allclose(255 * src[:, 0], np.where(OPACITY, 255, 128), atol=3)


def test_the_alpha_of_a_cutout_is_a_mask(video):
    masks = Masks(video, "each", open_frames(video))
    np.testing.assert_allclose(list(masks._read(0)), OPACITY, atol=3)


def test_the_alpha_of_a_cutout_is_true_alpha(tmp_path):
    for layer in ("fgr", "pha"):
        write_white(tmp_path / layer / "prores.mov")
    clip = Foregrounds(".").open(DataSettings(tmp_path)).read(0, 0, 4)
    np.testing.assert_allclose(255 * clip.pha[:, 0], OPACITY, atol=3)
    assert clip.src.min() > 0.98

"""Tests of the programs in docs/examples, which matte in C++ and JavaScript."""

import shutil
from pathlib import Path

import cv2
import numpy as np
import openvino
import pytest
import skimage.data
from networks import export_every_size, random_network
from other_programs import from_conda_forge, from_npm, run

from ptq4vm.matting import ExportedModel

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"
SIZES = [(360, 640), (64, 96)]
"""With a downsample ratio of 0.8, and with 1."""
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Return the path of a model as `quantize` writes it."""
    return export_every_size(random_network(), tmp_path_factory.mktemp("model") / "model.onnx")


def check(program, model):
    """Compare a program's alpha with that of `ptq4vm matte`, for clips of several sizes."""
    for height, width in SIZES:
        picture = cv2.resize(skimage.data.astronaut(), (width, height))
        clip = [np.roll(picture, 8 * step, 1) for step in range(3)]
        matte = ExportedModel(model).open((height, width), outputs="alpha")
        state = None
        expected = []
        for frame in clip:
            _, alpha, state = matte(frame, state)
            expected.append(alpha)
        pixels = run(*program, model, width, height, input=np.stack(clip).tobytes())
        alphas = np.frombuffer(pixels, np.uint8).reshape(-1, height, width)
        np.testing.assert_allclose(alphas, expected, rtol=0, atol=1)
        assert np.std(expected) > 1


def build(folder, *options):
    """Build the C++ examples and return their folder."""
    if not (shutil.which("cmake") and shutil.which("g++")):
        pytest.skip("needs cmake and g++")
    run("cmake", "-S", EXAMPLES, "-B", folder, *options)
    run("cmake", "--build", folder)
    return folder


@pytest.mark.stress
def test_openvino_in_cpp(model, tmp_path):
    package = Path(openvino.__file__).parent
    folder = build(tmp_path / "build", "-D", f"OpenVINO_DIR={package / 'cmake'}")
    check([folder / "matte_openvino"], model)


@pytest.mark.stress
def test_onnx_runtime_in_cpp(model, tmp_path):
    installed = from_conda_forge("onnxruntime-cpp", tmp_path / "ort")
    folder = build(tmp_path / "build", "-D", f"CMAKE_PREFIX_PATH={installed}")
    check([folder / "matte_onnxruntime"], model)
    shutil.rmtree(installed)  # 0.1 GB


@pytest.mark.stress
def test_node(model, tmp_path):
    folder = from_npm(EXAMPLES / "package.json", tmp_path / "node")
    shutil.copy(EXAMPLES / "matte.mjs", folder)
    check(["node", folder / "matte.mjs"], model)
    shutil.rmtree(folder)  # 0.3 GB

"""Tests of the Python programs in docs/runtimes.md, run as they are but for sizes and files."""

import re
from pathlib import Path

import cv2
import numpy as np
import pytest
import tiny
import torch
from jobs import stress
from networks import calibrated, export_every_size
from other_programs import import_aimet
from skimage.data import astronaut

from ptq4vm import QConfig, load_model
from ptq4vm.deploy import ExportOptions, export, export_onnx, export_program
from ptq4vm.settings.targets import find_target
from ptq4vm.video import open_writer

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "runtimes.md").read_text()
PROGRAMS = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
ANY_SIZE, OPENVINO, EXECUTORCH, AIMET, QONNX = PROGRAMS
TENSORRT = (DOCS / "examples" / "build_tensorrt_engine.py").read_text()
HEIGHT, WIDTH = 96, 160


@pytest.fixture
def network():
    """Return a small recurrent network."""
    torch.manual_seed(0)
    return tiny.TinyMatting().eval()


@pytest.fixture
def clip(tmp_path, monkeypatch):
    """Write clip.mkv to the current folder, and return its frames."""
    monkeypatch.chdir(tmp_path)
    picture = cv2.resize(astronaut(), (WIDTH, HEIGHT))
    frames = [np.roll(picture, 8 * step, 1) for step in range(3)]
    with open_writer(tmp_path / "clip.mkv", (HEIGHT, WIDTH)) as writer:
        for frame in frames:
            writer.write(frame)
    return frames


def last_alpha(network, frames):
    """Return the alpha of the last frame, (H, W)."""
    src = torch.from_numpy(np.stack(frames)).permute(0, 3, 1, 2)[None] / 255
    with torch.no_grad():
        return network.unroll(src).pha[0, -1, 0].numpy()


def run(program, **values):
    """Run a program with other sizes and files, and return its variables."""
    program = program.replace("(720, 1280)", f"({HEIGHT}, {WIDTH})")
    program = program.replace("(1280, 720)", f"({WIDTH}, {HEIGHT})")
    program = program.replace("clip.mp4", "clip.mkv")
    program = program.replace("runs/biq_w8a8/lightning_logs/version_0/", "")
    exec(program, values)
    return values


def test_a_model_for_every_frame_size(network, clip):
    export_every_size(network, Path("model.onnx"))
    alpha = run(ANY_SIZE, frames=clip)["alpha"]
    np.testing.assert_allclose(alpha / 255, last_alpha(network, clip), atol=1 / 255)


def test_a_model_for_one_frame_size(network, clip):
    export_onnx(network, HEIGHT, WIDTH, Path("w8a8.onnx"))
    expected = last_alpha(network, clip)
    # The video is lossy.
    np.testing.assert_allclose(run(OPENVINO)["pha"][0, 0], expected, atol=0.05)
    # The page's sentence on ONNX Runtime, as changes to that program.
    program = OPENVINO.replace("import openvino", "import onnxruntime")
    program = re.sub(r"model = .*", 'model = onnxruntime.InferenceSession("w8a8.onnx")', program)
    program = program.replace("any_name", "name").replace("model.inputs", "model.get_inputs()")
    program = program.replace("model(feed).values()", "model.run(None, feed)")
    np.testing.assert_allclose(run(program)["pha"][0, 0], expected, atol=0.05)


@pytest.fixture
def _tensorrt(tmp_path, monkeypatch):
    pytest.importorskip("tensorrt_rtx", reason="needs the extra compilers")
    monkeypatch.chdir(tmp_path)


@pytest.mark.usefixtures("_tensorrt")
@pytest.mark.parametrize("is_quantized", [False, True], ids=["float", "W8A8"])
@pytest.mark.parametrize("is_open", [False, stress(True)], ids=["one size", "every size"])
def test_tensorrt_builds_an_engine_of_rvm(is_quantized, is_open):
    torch.manual_seed(0)
    rvm = load_model("rvm_mobilenetv3")
    rvm.downsample_ratio = 0.5  # with the refiner
    if is_quantized:
        qconfig = find_target("tensorrt").fit(QConfig("W8A8", range_method="minmax"))
        rvm = calibrated(rvm, qconfig, (HEIGHT, WIDTH))
    if is_open:
        export_every_size(rvm, Path("model.onnx"), "tensorrt")
    else:
        export_onnx(rvm, HEIGHT, WIDTH, Path("model.onnx"), ExportOptions("tensorrt"))
    values = run(TENSORRT)
    assert values["config"].num_optimization_profiles == is_open
    assert any(layer.type.name == "QUANTIZE" for layer in values["network"]) == is_quantized
    assert Path("model.engine").stat().st_size > 3e6  # RVM has 3.7 million weights


@pytest.mark.usefixtures("_tensorrt")
def test_tensorrt_refuses_a_model_for_openvino(network):
    quantized = calibrated(network, find_target("openvino").fit(QConfig()), (HEIGHT, WIDTH))
    export_onnx(quantized, HEIGHT, WIDTH, Path("model.onnx"), ExportOptions("openvino"))
    with pytest.raises(RuntimeError, match=r"(?i)zero.?point|uint8"):
        run(TENSORRT)


@pytest.mark.slow  # importing ExecuTorch takes ten seconds
@pytest.mark.stress
def test_a_program_for_phones(network, clip):
    pytest.importorskip("executorch.runtime")
    options = ExportOptions("executorch")
    export_program(network, HEIGHT, WIDTH, Path("w8a8.pte"), options)
    alpha = run(EXECUTORCH, frames=clip)["pha"][0, 0]
    np.testing.assert_allclose(alpha, last_alpha(network, clip), atol=1e-4)


@pytest.mark.parametrize(
    ("package", "target", "file", "program"),
    [("aimet_onnx", "aimet", "w4a4.onnx", AIMET), ("qonnx", "qonnx", "w4a4_qonnx.onnx", QONNX)],
    ids=["aimet", "qonnx"],
)
def test_programs_for_compilers(network, clip, package, target, file, program):
    if target == "aimet":
        import_aimet()
    pytest.importorskip(package, reason="needs the extra compilers")
    quantized = calibrated(network, QConfig("W4A4"), (HEIGHT, WIDTH))
    export(quantized, HEIGHT, WIDTH, Path(file), ExportOptions(target))
    src = torch.from_numpy(clip[0]).permute(2, 0, 1)[None].contiguous() / 255
    states = enumerate(quantized.initial_state(src), 1)
    feed = {"src": src.numpy(), **{f"r{number}i": state.numpy() for number, state in states}}
    alpha = run(program, feed=feed)["pha"][0, 0]
    assert np.abs(alpha - last_alpha(quantized, clip[:1])).mean() < 1e-3

"""Compare a model for LiteRT with float, with PyTorch, and with LiteRT's own quantizer.

    python -m benchmarks.speed.litert RUN --calibration CLIPS --clips OTHER_CLIPS

RUN was quantized with `--target litert` on CLIPS. LiteRT's quantizer gets frames of the same clips,
with their recurrent states. It needs `pip install ai-edge-quantizer`. The models take turns on one
thread.
"""

import time
from collections import Counter
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import cv2
import numpy as np
from ai_edge_litert.interpreter import Interpreter
from ai_edge_quantizer import qtyping, quantizer, recipe

from benchmarks.common import CONSOLE, make_parser, markdown, print_table, to_and_fro
from ptq4vm import load_model
from ptq4vm.deploy import ExportOptions
from ptq4vm.deploy.litert import translate
from ptq4vm.matting import open_model
from ptq4vm.parsing.options import parse_size
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.video import open_frames
from ptq4vm.video.frames import Frame

OURS, STOCK, FLOAT = "W8A8, ptq4vm", "W8A8, LiteRT's quantizer", "float"
HEADINGS = ["size", "model", "MB", "to float", "to PyTorch", "conversions", "partitions", "ms"]
SAMPLED = (0, 4)
"""Frames of each clip that LiteRT's quantizer sees: without a state, and with one."""


class Runner:
    """A .tflite file in LiteRT's interpreter, with its recurrent state."""

    def __init__(self, path: Path) -> None:
        self.model = Interpreter(str(path), num_threads=1)
        self.model.allocate_tensors()
        self.inputs = self.model.get_input_details()
        self.seconds: list[float] = []
        self.reset()

    def reset(self) -> None:
        """Begin a clip."""
        self.state = [np.zeros(port["shape"], np.float32) for port in self.inputs[1:]]

    def feed(self, frame: Frame) -> list[Any]:
        """Return the inputs for the next frame."""
        takes_bytes = self.inputs[0]["dtype"] == np.uint8
        return [frame[None] if takes_bytes else frame[None] / np.float32(255), *self.state]

    def __call__(self, frame: Frame) -> Any:
        """Return the alpha of the next frame in 256 levels."""
        for port, value in zip(self.inputs, self.feed(frame), strict=True):
            scale, zero_point = port["quantization"]
            if port["dtype"] == np.int8:  # LiteRT's quantizer leaves some states in int8
                value = np.round(value / scale + zero_point).clip(-128, 127).astype(np.int8)
            self.model.set_tensor(port["index"], value)
        start = time.process_time()
        self.model.invoke()
        self.seconds.append(time.process_time() - start)
        ports = self.model.get_output_details()
        _, alpha, *self.state = [self._read(port) for port in ports]
        return np.round(255 * alpha[0, ..., 0].clip(0, 1))

    def _read(self, port: dict[str, Any]) -> Any:
        values = self.model.get_tensor(port["index"]).astype(np.float32)
        scale, zero_point = port["quantization"]
        return (values - zero_point) * scale if scale else values


def read_clip(path: Path, size: tuple[int, int], count: int) -> list[Frame]:
    """Return the first frames of a video at a size."""
    frames = islice(open_frames(path), count)
    resized: Any = [cv2.resize(frame, size[::-1], interpolation=cv2.INTER_AREA) for frame in frames]
    return to_and_fro(resized, count)


def quantize_by_litert(network: Any, size: tuple[int, int], clips: Path, path: Path) -> Path:
    """Write LiteRT's own static W8A8 model, from a float model with float frames."""
    # Like ptq4vm, it calibrates at half the size. Both files have the same tensors.
    half, options = (size[0] // 2, size[1] // 2), ExportOptions("litert")
    with patch.dict(translate._PIXELS, clear=True):
        small = translate.export_litert(network, *half, path.with_stem("small"), options)
        large = translate.export_litert(network, *size, path.with_stem("large"), options)
    runner, samples = Runner(small), []
    names = [port["name"] for port in runner.inputs]
    for clip in sorted(clips.iterdir()):
        runner.reset()
        for number, frame in enumerate(read_clip(clip, half, max(SAMPLED) + 1)):
            if number in SAMPLED:
                samples.append(dict(zip(names, runner.feed(frame), strict=True)))
            runner(frame)
    ranges = make_quantizer(small).calibrate({"serving_default": samples}, num_threads=1)
    make_quantizer(large).quantize(ranges).export_model(str(path), overwrite=True)
    return path


def make_quantizer(path: Path) -> Any:
    """Return LiteRT's quantizer for a float model, set to leave inputs and outputs in float."""
    tool = quantizer.Quantizer(str(path), recipe.static_wi8_ai8())
    for port in (qtyping.TFLOperationName.INPUT, qtyping.TFLOperationName.OUTPUT):
        tool.update_quantization_recipe(".*", port, algorithm_key="no_quantize")
    return tool


def measure(options: Any, size: tuple[int, int], folder: Path) -> list[list[str]]:
    """Return the rows of the table for a frame size."""
    quantized = load_model(options.run)
    plain = load_model(quantized.name)
    quantized.downsample_ratio = plain.downsample_ratio = auto_downsample_ratio(*size)
    for_litert = ExportOptions("litert")
    paths = {
        FLOAT: translate.export_litert(plain, *size, folder / "float.tflite", for_litert),
        OURS: translate.export_litert(quantized, *size, folder / "ours.tflite", for_litert),
        STOCK: quantize_by_litert(plain, size, options.calibration, folder / "stock.tflite"),
    }
    runners = {name: Runner(path) for name, path in paths.items()}
    in_pytorch = open_model(quantized, runtime="pytorch").open(size, outputs="alpha")
    to_float: dict[str, list[float]] = {name: [] for name in runners}
    to_pytorch = []
    for clip in sorted(options.clips.iterdir()):
        state = None
        for runner in runners.values():
            runner.reset()
        for frame in read_clip(clip, size, options.frames):
            alphas = {name: runner(frame) for name, runner in runners.items()}
            _, simulated, state = in_pytorch(frame, state)
            to_pytorch.append(np.abs(alphas[OURS] - simulated).mean())
            for name, alpha in alphas.items():
                to_float[name].append(np.abs(alpha - alphas[FLOAT]).mean())
        series = (to_pytorch, to_float[OURS], to_float[STOCK])
        figures = [thousandths(levels[-options.frames :]) for levels in series]
        CONSOLE.print("{}: {} to PyTorch; to float {}, LiteRT's {}".format(clip.name, *figures))

    rows = []
    for name, runner in runners.items():
        operators = Counter(operator["op_name"] for operator in runner.model._get_ops_details())
        cells = [
            f"{size[1]}×{size[0]}",
            name,
            f"{paths[name].stat().st_size / 1e6:.1f}",
            "" if name == FLOAT else thousandths(to_float[name]),
            thousandths(to_pytorch) if name == OURS else "",
            str(operators["QUANTIZE"] + operators["DEQUANTIZE"]),
            str(operators["DELEGATE"]),
            f"{1e3 * np.median(runner.seconds):.0f}",
        ]
        rows.append(cells)
    return rows


def thousandths(levels: list[float]) -> str:
    """Format the mean of differences of alpha, which are given in 256 levels."""
    return f"{1e3 * np.mean(levels) / 255:.2f}"


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__)
    parser.add_argument("run", type=Path, help="run folder")
    parser.add_argument("--calibration", type=Path, required=True, help="folder of its videos")
    parser.add_argument("--clips", type=Path, required=True, help="folder of other videos")
    parser.add_argument("--sizes", nargs="+", default=["288x512", "720x1280"])
    parser.add_argument("--frames", type=int, default=30, help="frames of each of those")
    options = parser.parse_args()
    rows = []
    for size in options.sizes:
        with TemporaryDirectory() as folder:
            rows += measure(options, parse_size(size), Path(folder))
    print_table(markdown(HEADINGS, rows, names=2))


if __name__ == "__main__":
    main()

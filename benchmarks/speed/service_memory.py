"""Peak memory of a worker that mattes one video, and two at a time: the table of docs/service.md.

The videos are built-in footage, enlarged. The model is already compiled for their size.

    python -m benchmarks.speed.service_memory runs/biq_w8a8/lightning_logs/version_0/model.onnx
"""

import sys
from fractions import Fraction
from pathlib import Path
from tempfile import TemporaryDirectory

import cv2

from benchmarks.common import make_parser, markdown, publish, to_and_fro
from benchmarks.gpu.speed import make_frames
from benchmarks.speed.processes import measure_process
from ptq4vm.video import open_writer

SIZES = ((360, 640), (720, 1280), (1080, 1920), (2160, 3840))
FRAMES = 60
"""Enough to fill the encoder's queue."""
WORKER = """\
import sys
from concurrent.futures import ThreadPoolExecutor
from ptq4vm import matte_video
model, clip, *outputs = sys.argv[1:]
with ThreadPoolExecutor() as pool:
    list(pool.map(lambda path: matte_video(model, clip, composite=path, threads=1), outputs))
"""


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__)
    parser.add_argument("model", help="exported model")
    model = parser.parse_args().model
    body = [measure(model, size) for size in SIZES]
    headings = ["frame size", "one video, GB", "two at a time, GB"]
    publish("service.md", {"memory": markdown(headings, body)})


def measure(model: str, size: tuple[int, int]) -> list[str]:
    """Return the row of a frame size."""
    with TemporaryDirectory() as folder:
        clip = write_clip(Path(folder, "clip.mp4"), size)
        worker, cache = [sys.executable, "-c", WORKER, model, str(clip)], Path(folder, "cache")
        measure_process([*worker, f"{folder}/first.mp4"], cache)  # compiles the model
        one = measure_process([*worker, f"{folder}/alone.mp4"], cache)
        two = measure_process([*worker, f"{folder}/a.mp4", f"{folder}/b.mp4"], cache)
    return [f"{size[1]}×{size[0]}", f"{one.peak_gb:.1f}", f"{two.peak_gb:.1f}"]


def write_clip(path: Path, size: tuple[int, int]) -> Path:
    """Write a video of built-in frames, which are enlarged and played to and fro."""
    with open_writer(path, size, Fraction(25)) as writer:
        for frame in to_and_fro(make_frames(270, 480), FRAMES):
            writer.write(cv2.resize(frame, size[::-1], interpolation=cv2.INTER_CUBIC))
    return path


if __name__ == "__main__":
    main()

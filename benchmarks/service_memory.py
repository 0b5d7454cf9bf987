"""Peak memory of a worker that mattes one video, and two at a time: the table of docs/service.md.

The videos are built-in footage, enlarged. The model is already compiled for their size.

    python benchmarks/service_memory.py runs/w8a8/w8a8/model.onnx
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from clips import measure_process, read_footage, write_clip
from common import make_parser, markdown, publish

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
        clip = write_clip(Path(folder, "clip.mp4"), read_footage([])[0], size, FRAMES)
        worker, cache = [sys.executable, "-c", WORKER, model, str(clip)], Path(folder, "cache")
        measure_process([*worker, f"{folder}/first.mp4"], cache)  # compiles the model
        one = measure_process([*worker, f"{folder}/alone.mp4"], cache)
        two = measure_process([*worker, f"{folder}/a.mp4", f"{folder}/b.mp4"], cache)
    return [f"{size[1]}×{size[0]}", f"{one.peak_gb:.1f}", f"{two.peak_gb:.1f}"]


if __name__ == "__main__":
    main()

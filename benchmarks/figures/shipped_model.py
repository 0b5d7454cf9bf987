"""The README's picture: a loop of a real video, cut out by float and by the shipped 8-bit file.

    python -m benchmarks.figures.shipped_model --root DATA

DATA is the folder of `ptq4vm data`. The fit is seed 0 of the study, and runs unless it is finished.
Of the held-out camera clips, the picture shows the one with the median difference to float. The
licenses of all these clips allow that, given the printed credit.
"""

import csv
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from statistics import median_high
from tempfile import TemporaryDirectory

import numpy as np
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from PIL import Image

from benchmarks import common
from benchmarks.common import CONSOLE, make_parser
from benchmarks.study.fits import Run, finish
from benchmarks.study.scores import DIFFERENCE, NETWORK, NoiseScorer, SceneScores
from ptq4vm import export, load_model
from ptq4vm.data.sources import public
from ptq4vm.data.sources.base import HELD_OUT_FOLDER
from ptq4vm.matting import open_model
from ptq4vm.matting.runtimes.model import Backend
from ptq4vm.pipeline.report.stills import ERROR_MAX, composite
from ptq4vm.video import Frame, open_frames

RUN = Run("biq_w8a8", 0)
SCORED_FRAMES = 8
"""As in the study, so that both scripts share their scores."""
SHOWN_FRAMES = 40
FRAME_MILLISECONDS = 60


def main() -> None:
    """Run the fit, choose the clip and write the picture."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="folder of the data")
    parser.add_argument("--output", type=Path, default=Path("runs/study"), help="as in the study")
    args, options = parser.parse_known_args()

    held_out = args.root / HELD_OUT_FOLDER
    scorer = NoiseScorer(held_out, args.output / "scores/held_out", SCORED_FRAMES)
    model = finish(RUN, args.root, args.output, options)
    files = camera_clips()
    name = Path(median_clip(scorer.score(str(RUN), model, DIFFERENCE), files))

    frames = np.stack(list(islice(open_frames(held_out / name.name), SHOWN_FRAMES)))
    of_float, float_alpha = cut_out(open_model(load_model(NETWORK)), frames)
    with TemporaryDirectory() as folder:
        exported = export(load_model(model), path=Path(folder, "model.onnx"))
        of_file, alpha = cut_out(open_model(exported.path), frames)
    panels = {"video": frames, "float": of_float, "8-bit file": of_file}
    pictures = list(draw_frames(panels, np.abs(alpha / 255 - float_alpha / 255)))

    path = common.DOCUMENTS / "images/shipped_model.webp"
    path.parent.mkdir(exist_ok=True)
    pictures[0].save(path, save_all=True, append_images=pictures[1:], duration=FRAME_MILLISECONDS)
    file = files[name.stem]
    CONSOLE.print(f"Written to {path}. Credit: {file.url()}, {file.licence}", soft_wrap=True)


def camera_clips() -> dict[str, public.PublicFile]:
    """Return the public files that were recorded by a camera, by name."""
    with public.LIST.open(encoding="utf-8", newline="") as table:
        files = [public.PublicFile(**row) for row in csv.DictReader(table, delimiter="\t")]
    return {file.name: file for file in files if file.origin == "camera"}


def median_clip(scores: SceneScores, files: Mapping[str, object]) -> str:
    """Return the clip with the median score, among the clips in ``files``."""
    _, clip = median_high((scores[clip], clip) for clip in scores if Path(clip).stem in files)
    return clip


def cut_out(model: Backend, frames: Frame) -> tuple[Frame, Frame]:
    """Return a model's composites over green, (T, H, W, 3), and its alpha, (T, H, W)."""
    matte, state = model.open(frames.shape[1:3]), None
    composites, alphas = [], []
    for frame in frames:
        foreground, alpha, state = matte(frame, state)
        composites.append(composite(foreground, alpha))
        alphas.append(alpha)
    return np.stack(composites), np.stack(alphas)


def draw_frames(panels: Mapping[str, Frame], errors: np.ndarray) -> Iterator[Image.Image]:
    """Yield a picture of each frame: the panels, and then the heat map of the errors."""
    count, height, width = errors.shape
    figure = Figure(figsize=(10, 2.3 * height / width + 0.4), layout="constrained")
    canvas = FigureCanvasAgg(figure)
    *pictures, heat_map = figure.subplots(1, len(panels) + 1)
    shown = []
    for axes, (title, frames) in zip(pictures, panels.items(), strict=True):
        shown.append((axes.imshow(frames[0]), frames))
        axes.set_title(title)
    shown.append((heat_map.imshow(errors[0], cmap="inferno", vmin=0, vmax=ERROR_MAX), errors))
    heat_map.set_title("difference in alpha")
    for axes in figure.axes:
        axes.axis("off")
    figure.colorbar(heat_map.images[0], extend="max", shrink=0.9)
    canvas.draw()
    figure.set_layout_engine("none")  # or the panels would move from frame to frame

    for time in range(count):
        for image, frames in shown:
            image.set_data(frames[time])
        canvas.draw()
        yield Image.fromarray(np.array(canvas.buffer_rgba())[..., :3])


if __name__ == "__main__":
    main()

"""The pictures of the docs: mattes for the README, and the curves of two fits.

    python -m benchmarks.figures.pictures --model runs/biq_w8a8
    python -m benchmarks.figures.pictures --fits runs/csv/version_0 runs/csv/version_1

The mattes are of the built-in test person, a photograph in the public domain. The curves are of
fit/biq_w4a4.yaml and fit/gac_ofa_w4a4.yaml, run with logger/csv.yaml.
"""

import csv
from collections import defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from matplotlib.figure import Figure
from skimage import data

from benchmarks import common
from benchmarks.common import make_parser
from ptq4vm import export, load_model
from ptq4vm.matting import open_model
from ptq4vm.matting.runtimes.model import Backend
from ptq4vm.pipeline.report.stills import ERROR_MAX, composite
from ptq4vm.video import Frame

FRAMES = 8
"""Times that the models see the photograph, so that their states settle."""
TO_FLOAT = ("val/mad_to_float", "val/dtssd_to_float")
PANELS = {
    "Our BIQ: difference and flicker": ("biq", TO_FLOAT),
    "GAC after QDrop: difference and flicker": ("gac", TO_FLOAT),
    "Our BIQ: loss": ("biq", ("retrain/first/loss", "retrain/deep/loss", "retrain/last/loss")),
    "GAC after QDrop: loss": ("gac", ("gac/loss", "gac/teacher", "gac/feature")),
}
"""The fit and the logged names of each panel, by its title."""
_SMOOTHED = 16
"""Steps over which a loss is averaged."""


def main() -> None:
    """Draw the pictures for which the command line has the sources."""
    parser = make_parser(__doc__)
    parser.add_argument("--model", type=Path, help="folder of a W8A8 fit of RVM")
    parser.add_argument("--fits", type=Path, nargs=2, help="log folders of BIQ and GAC")
    args = parser.parse_args()
    if not (args.model or args.fits):
        parser.error("Give --model or --fits.")
    folder = common.DOCUMENTS / "images"
    folder.mkdir(exist_ok=True)
    if args.model:
        draw_mattes(args.model).savefig(folder / "matting.png", dpi=90)
    if args.fits:
        draw_curves(*args.fits).savefig(folder / "curves.png", dpi=90)


def draw_mattes(model: Path) -> Figure:
    """Draw a frame, its composites by float and by the exported model, and their difference."""
    frame = data.astronaut()[:384]
    float_foreground, float_alpha = matte(open_model(load_model("rvm_mobilenetv3")), frame)
    with TemporaryDirectory() as folder:
        exported = export(load_model(model), path=Path(folder, "model.onnx"))
        foreground, alpha = matte(open_model(exported.path), frame)
    panels = {
        "source": frame,
        "float": composite(float_foreground, float_alpha),
        "8-bit file": composite(foreground, alpha),
    }

    figure = Figure(figsize=(11, 2.3), layout="constrained")
    *pictures, heat_map = figure.subplots(1, len(panels) + 1)
    for axes, (title, pixels) in zip(pictures, panels.items(), strict=True):
        axes.imshow(pixels)
        axes.set_title(title)
    difference = np.abs(alpha / 255 - float_alpha / 255)
    image = heat_map.imshow(difference, cmap="inferno", vmin=0, vmax=ERROR_MAX)
    heat_map.set_title("difference in alpha")
    for axes in figure.axes:
        axes.axis("off")
    figure.colorbar(image, extend="max", shrink=0.9)
    return figure


def matte(model: Backend, frame: Frame) -> tuple[Frame, Frame]:
    """Return foreground and alpha of a still frame, once the model's state has settled."""
    run, state = model.open(frame.shape[:2]), None
    for _ in range(FRAMES):
        foreground, alpha, state = run(frame, state)
    return foreground, alpha


def read_curves(folder: Path) -> dict[str, list[tuple[int, float]]]:
    """Return the steps and values that the newest fit in a folder has logged, by name."""
    curves = defaultdict(list)
    with max(folder.rglob("metrics.csv"), key=lambda path: path.stat().st_mtime).open() as file:
        for row in csv.DictReader(file):
            for name in filter(row.get, row):
                curves[name].append((int(row["step"]), float(row[name])))
    return curves


def draw_curves(biq: Path, gac: Path) -> Figure:
    """Draw the matting metrics and the losses of both fits."""
    curves = {"biq": read_curves(biq), "gac": read_curves(gac)}
    figure = Figure(figsize=(10, 5.5), layout="constrained")
    for axes, (title, (fit, names)) in zip(figure.subplots(2, 2).flat, PANELS.items(), strict=True):
        is_loss = title.endswith("loss")
        for name in filter(curves[fit].get, names):
            steps, values = np.array(curves[fit][name]).T
            if is_loss and len(values) > _SMOOTHED:
                values = np.convolve(values, np.ones(_SMOOTHED) / _SMOOTHED, "valid")
                steps = steps[_SMOOTHED - 1 :]
            axes.plot(steps, values, "-" if is_loss else "o-", label=name)
        axes.set(title=title, xlabel="step", yscale="log" if is_loss else "linear")
        axes.legend(fontsize=8)
    return figure


if __name__ == "__main__":
    main()

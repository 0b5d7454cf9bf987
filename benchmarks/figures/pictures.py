"""The pictures of the docs: mattes for the first page, and the curves of two fits.

    python -m benchmarks.figures.pictures --runs runs/w8a8 runs/w4a4
    python -m benchmarks.figures.pictures --fits runs/csv/version_0 runs/csv/version_1

The mattes are of the built-in test person, a photograph in the public domain. The curves are of
fit/biq_w4a4.yaml and fit/gac_ofa_w4a4.yaml, run with logger/csv.yaml.
"""

import csv
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from matplotlib.figure import Figure
from skimage import data

from benchmarks import common
from benchmarks.common import make_parser
from ptq4vm import load_model
from ptq4vm.deploy.levels import to_tensor
from ptq4vm.settings.frames import auto_downsample_ratio

FRAMES = 8
"""Times that the models see the photograph, so that their states settle."""
GREEN = torch.tensor([0.13, 0.55, 0.33]).view(3, 1, 1)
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
    parser.add_argument("--runs", type=Path, nargs="*", default=[], help="run folders of RVM")
    parser.add_argument("--fits", type=Path, nargs=2, help="log folders of BIQ and GAC")
    args = parser.parse_args()
    if not (args.runs or args.fits):
        parser.error("Give --runs or --fits.")
    folder = common.DOCUMENTS / "images"
    folder.mkdir(exist_ok=True)
    if args.runs:
        draw_mattes(args.runs).savefig(folder / "matting.png", dpi=90)
    if args.fits:
        draw_curves(*args.fits).savefig(folder / "curves.png", dpi=90)


@torch.no_grad()
def draw_mattes(runs: Sequence[Path]) -> Figure:
    """Draw a frame, and for the float model and each run its alpha and its composite."""
    src = to_tensor(data.astronaut()[:384], "cpu").expand(FRAMES, -1, -1, -1)
    height, width = src.shape[2:]
    models = [load_model("rvm_mobilenetv3"), *map(load_model, runs)]
    columns = len(models) + 1
    figure = Figure(figsize=(2.6 * columns, 5.2 * height / width + 0.4), layout="constrained")
    (source, *mattes), (_, *composites) = figure.subplots(2, columns)
    source.imshow(src[-1].permute(1, 2, 0))
    source.set_title("source")
    for model, matte, composite in zip(models, mattes, composites, strict=True):
        model.downsample_ratio = auto_downsample_ratio(height, width)
        output = model.unroll(src[None])
        fgr, pha = output.fgr[0, -1], output.pha[0, -1]
        matte.imshow(pha[0], cmap="gray", vmin=0, vmax=1)
        matte.set_title("float" if model.qconfig is None else model.qconfig.bits)
        composite.imshow(GREEN.lerp(fgr, pha).permute(1, 2, 0))
    for axes in figure.axes:
        axes.axis("off")
    return figure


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

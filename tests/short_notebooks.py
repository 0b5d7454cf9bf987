"""Short versions of the notebooks: the tiny network for RVM, small frames and single steps."""

import re
from pathlib import Path

import nbformat
import tiny
from jobs import SMALL

import ptq4vm
from ptq4vm.data.sources import builtin
from ptq4vm.matting.runtimes import cache
from ptq4vm.models import registry
from ptq4vm.quantizers import observers

SMALLER = {
    r"SIZE = \(\d+, \d+\)": "SIZE = (32, 48)",
    r"height=\d+": "height=32",
    r"width=\d+": "width=48",
    r"num_sequences=\d+": "num_sequences=2",
    r"(num_frames|train_steps) = .*": r"\1 = 4",
    r"decoder\.decode1\.conv\.0": "gate.0",
}
REPLACED_CELLS = {
    "download": "",
    "weights": "torch.manual_seed(0)\n"
    "net = ISNet(down=[(8, 4, 8, 2), (8, 4, 16, 0)], up=[(24, 4, 8, 2)])",
}
"""Sources by tag, for a small IS-Net with random weights."""


def code_cells(notebook):
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def read_short(path, full=False):
    """Return the short version of a notebook. Its first cell patches the process that runs it."""
    notebook = nbformat.read(path, as_version=4)
    for cell in code_cells(notebook):
        cell.source = cell.source.replace("FULL = False", f"FULL = {full}")
        for pattern, new in SMALLER.items():
            cell.source = re.sub(pattern, new, cell.source)
        for tag in cell.metadata.get("tags", ()):
            cell.source = REPLACED_CELLS.get(tag, cell.source)
    patches = "import short_notebooks\nshort_notebooks.shorten_fits()"
    if not path.name.startswith("05"):  # which borrows RVM's encoder
        patches += "\nshort_notebooks.replace_rvm()"
    notebook.cells.insert(0, nbformat.v4.new_code_cell(patches))
    return notebook


def shorten_fits():
    observers._STEPS = 5
    builtin.WARMUP_FRAMES = 1
    short = {f"data.{name}": value for name, value in SMALL.items()} | {"data.steps_per_epoch": 1}
    load_fit = ptq4vm.load_fit
    ptq4vm.load_fit = lambda config, options: load_fit(config, options | short)
    datamodule = ptq4vm.VideoMattingDataModule
    ptq4vm.VideoMattingDataModule = lambda *root, **given: datamodule(*root, **SMALL | given)


def replace_rvm():
    weights = tiny.save_weights(Path("tiny.safetensors").resolve())
    registry._FACTORIES["rvm_mobilenetv3"] = tiny.TinyMatting
    registry.fetch_weights = lambda *_, **__: weights
    cache._PUBLISHED = ()

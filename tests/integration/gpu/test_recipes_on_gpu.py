"""Tests of all shipped recipes, shortened to a step, on one pretended GPU."""

from importlib import import_module
from pathlib import Path

import pytest
import tiny
import torch
from jobs import SMALL, execute, flags, stress
from pretend_device import pretend_gpus
from torchvision.models.optical_flow import raft_small

from benchmarks.common import read_recipe
from ptq4vm.reporting.results import ResultRow

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
CONFIGS = Path(__file__).parents[3] / "lightning_configs"
REPEATED = {
    "full", "quick", "w4a4", "w4a8", "w6a6", "w8a8",
    "brecq", "brecq_gac_ofa", "qdrop", "qdrop_gac", "qdrop_gac_ofa",
}  # fmt: skip
"""Recipes whose phases others have too: with other bits or lengths, or among more rows."""

OTHERS = ("base", "fast", "slim")
"""Files that the tiny network can't run: the base of others, and those in test_slim.py."""
GAC = "gac_ofa_w4a4"
FITS = sorted(
    path.stem for path in CONFIGS.glob("fit/*.yaml") if not path.stem.startswith(("gac", *OTHERS))
)


class _Done(Exception):
    """Every network of a run is made; the table comes with it."""


def _unscored(run, path, title, network, qconfig=None, plan=""):
    return ResultRow("", "", "", {}, method=path.stem, plan=plan)


def _end(result, *_):
    raise _Done(result.rows)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Return a folder with weights. Ranges are searched quickly, and no network is scored."""
    folder = tmp_path_factory.mktemp("recipes")
    tiny.save_weights(folder / "tiny.safetensors")
    torch.save(raft_small(weights=None).state_dict(), folder / "raft_large.pth")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ptq4vm.quantizers.observers._STEPS", 2)
        fetch = "ptq4vm.phases.fitting.phase_state.fetch_weights"
        patch.setattr(fetch, lambda name: folder / f"{name}.pth")
        patch.setattr("ptq4vm.pipeline.run.steps.Run.score", _unscored)
        # By import_module, since the package has a function of this name.
        patch.setattr(import_module("ptq4vm.pipeline.quantize"), "write_table", _end)
        yield folder


def data(folder, **more):
    settings = {**SMALL, "num_sequences": 1, "source": "Builtin", "cache_dir": folder / "cache"}
    return flags("data.", **{**settings, **more})


@pytest.mark.parametrize(
    "path",
    [
        pytest.param(path, marks=pytest.mark.stress if path.stem in REPEATED else ())
        for room in ("quantize", "paper")
        for path in sorted((CONFIGS / room).glob("*.yaml"))
        if path.stem not in OTHERS
    ],
    ids=lambda path: f"{path.parent.stem}-{path.stem}",
)
def test_the_phases_of_a_recipe_run_through(path, folder, tmp_path):
    recipe = read_recipe(path)
    line = f"quantize --config {path} --bits=[{recipe['bits'][-1]}] --scale=1/20000 --network=tiny "
    line += f"--weights={folder}/tiny.safetensors --output={tmp_path}/run --trainer.accelerator=gpu"
    with pretend_gpus(), pytest.raises(_Done) as done:
        execute(line, *data(folder, evaluation="null", num_workers=0, settle=2))
    (table,) = done.value.args
    assert [row.method for row in table[1:]] == [*recipe["rows"]]


@pytest.mark.parametrize("names", [["qdrop_w4a4", GAC], stress([*FITS, GAC])], ids="-".join)
def test_fits_run_through(names, folder, tmp_path):
    """Global calibration begins with the network of the fit before."""
    for name in names:
        output = tmp_path / f"{name}.safetensors"
        line = f"fit --config {CONFIGS}/fit/{name}.yaml --model.init_args.output={output} "
        line += f"--model.init_args.weights={folder}/tiny.safetensors --trainer.accelerator=gpu "
        line += f"--trainer.default_root_dir={tmp_path}/{name} --trainer.logger=false "
        line += "--trainer.enable_progress_bar=false "
        if name == GAC:
            start = tmp_path / f"{names[-2]}.safetensors"
            line += f"--model.init_args.checkpoint={start} --trainer.max_epochs=1"
        else:
            line += "--model.init_args.network=tiny"
        with pretend_gpus():
            assert execute(line, *data(folder, steps_per_epoch=1)) == 0
        assert output.is_file()

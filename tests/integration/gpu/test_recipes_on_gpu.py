"""Tests of all shipped recipes, shortened to a step, on one pretended GPU."""

from pathlib import Path

import pytest
import tiny
from jobs import SMALL, execute, flags, stress
from pretend_device import pretend_gpus

from ptq4vm.pipeline.recipes.rows import read_recipe
from ptq4vm.recipes import find_recipe, list_recipes
from ptq4vm.results.run_index import read_finished_run

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
CONFIGS = Path(__file__).parents[3] / "lightning_configs"
OTHERS = ("fast", "slim")
"""Files that the tiny network can't run; test_slim.py has them."""
GAC = "gac_ofa_w4a4"
FITS = sorted(
    path.stem for path in CONFIGS.glob("fit/*.yaml") if not path.stem.startswith(("gac", *OTHERS))
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Return a folder with weights. Ranges are searched quickly."""
    folder = tmp_path_factory.mktemp("recipes")
    tiny.save_weights(folder / "tiny.safetensors")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ptq4vm.quantizers.observers._STEPS", 2)
        yield folder


def data(folder, **more):
    settings = {**SMALL, "num_sequences": 1, "source": "Builtin", "cache_dir": folder / "cache"}
    return flags("data.", **{**settings, **more})


@pytest.mark.usefixtures("_no_report")
@pytest.mark.parametrize(
    "name",
    [x if x in ("w8a8", "nearest") else stress(x) for x in list_recipes() if x not in OTHERS],
)
def test_the_rows_of_a_recipe_run_through(name, folder, tmp_path):
    line = f"quantize tiny --recipe {name} --data builtin --output {tmp_path}/run"
    line += f" --model.weights {folder}/tiny.safetensors --trainer.accelerator gpu"
    with pretend_gpus():
        assert execute(line, *data(folder, settle=2, steps_per_epoch=1)) == 0
    fits = read_finished_run(tmp_path / "run").fits
    recipe = read_recipe(find_recipe(name))
    assert [row for _, row in fits] == [*recipe.rows] * (len(recipe.bits) or 1)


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

"""The Python of docs/experiments.md and docs/recipes.md, with the tiny network on small clips."""

import re
from functools import partial
from pathlib import Path

import layouts
import pytest
from jobs import SMALL

import ptq4vm
from ptq4vm import load_fit, load_model
from ptq4vm.results.run_folder import read_run

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges", "_tiny_for_rvm"),
]
DOCS = Path(__file__).parents[3] / "docs"


@pytest.fixture(autouse=True)
def _small_clips(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    Path("clips").mkdir()
    for seed in range(2):
        layouts.write_all(Path(f"clips/{seed}.avi"), layouts.shot(seed, 6))
    settings = {**SMALL, "settle": 1, "steps_per_epoch": 2}
    small = partial(ptq4vm.VideoMattingDataModule, **settings)
    monkeypatch.setattr(ptq4vm, "VideoMattingDataModule", small)
    short = {f"data.{name}": value for name, value in settings.items()}
    monkeypatch.setattr(ptq4vm, "load_fit", lambda file, given: load_fit(file, given | short))


def run_example(page, heading):
    """Run the first Python below a heading, and return its variables."""
    section = (DOCS / page).read_text(encoding="utf-8").partition(heading)[2]
    names = {}
    exec(re.search(r"```python\n(.*?)```", section, re.DOTALL)[1], names)
    return names


def test_the_8_bit_model_is_fitted_and_released():
    model = run_example("experiments.md", "## In Python")["model"]
    assert model.qconfig.bits == "W8A8"

    result = run_example("recipes.md", "## Files for a release")["result"]
    assert result.folder.resolve() == Path("runs/biq_w8a8/lightning_logs/version_0").resolve()
    assert result.passed is not None
    for name in ("model.onnx", "verdict.json", "report.html"):
        assert (result.folder / name).is_file()


def test_gac_follows_the_qdrop_of_a_file():
    run_example("experiments.md", "### With the files of the command")
    for name, phase in (("qdrop_w4a4", "block_reconstruction"), ("gac_ofa_w4a4", "gac")):
        folder = Path("runs", name, "lightning_logs/version_0")
        assert load_model(folder).qconfig.bits == "W4A4"
        assert read_run(folder).record["made"]["phase"] == phase

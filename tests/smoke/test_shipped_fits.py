"""The full fits, the demo and the README's Python, with the tiny network on the smallest clips."""

import csv
import re
import sys
from functools import partial
from pathlib import Path

import layouts
import pytest
import tiny
from forked import Forked, program, ranks
from jobs import SMALL, end_wandb, execute, flags, skip_report
from tiny_parts import use_tiny_parts
from wandb_runs import read_history

import ptq4vm
from ptq4vm.graph import load_model, read_header
from ptq4vm.quantizers import observers
from ptq4vm.results.run_folder import read_run

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
ROOT = Path(__file__).parents[2]
SHORT = {f"data.{name}": value for name, value in SMALL.items()}
SHORT |= {"data.settle": 1, "data.steps_per_epoch": 2, "trainer.accelerator": "cpu"}
TINY = {"model.network": "tiny", "model.weights": "tiny.pth"}
PIPELINES = [
    ("W8A8", ["fit/biq_w8a8", "fit/gac_w8a8"]),
    ("W4A8", ["fit/biq_w4a8"]),
    ("W4A4", ["fit/biq_w4a4"]),
    ("W4A4", ["fit/qdrop_w4a4", "fit/gac_ofa_w4a4"]),
    ("W4A4", ["fit/brecq_w4a4"]),
    ("W4A4", ["demo/biq", "demo/gac"]),
]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    tiny.save_weights(Path("tiny.pth"))


def options(name):
    return [f"--config={name}.yaml", *flags(**SHORT if "gac" in name else SHORT | TINY)]


def last_fit():
    record = max(Path("runs").rglob("run.json"), key=lambda path: path.stat().st_mtime_ns)
    run = read_run(record.parent)
    assert run.record["finished"]
    return run


def test_every_file_is_run():
    folders = [ROOT / "lightning_configs" / name for name in ("fit", "demo")]
    files = {f"{folder.name}/{path.stem}" for folder in folders for path in folder.glob("*.yaml")}
    tested = {name for _, names in PIPELINES for name in names}
    assert files == tested | {"fit/slim"}  # which test_main_commands.py runs


@pytest.mark.parametrize(("bits", "names"), PIPELINES, ids=[names[0] for _, names in PIPELINES])
def test_a_fit_writes_a_scored_model_that_the_next_one_starts_from(bits, names):
    start = None
    for name in names:
        assert execute("fit", *options(name)) == 0
        run = last_fit()
        assert load_model(run.folder).qconfig.bits == bits
        assert run.rows[-1].noise_ratio > 0
        assert (run.record["start"] or {}).get("model") == start
        start = run.record["model"]


def test_a_fit_logs_to_a_wandb_that_has_no_anonymous(monkeypatch):
    import wandb

    init = wandb.init

    def without_anonymous(**arguments):
        assert "anonymous" not in arguments
        return init(**arguments)

    monkeypatch.setattr(wandb, "init", without_anonymous)
    monkeypatch.delenv("WANDB_MODE", raising=False)
    try:
        assert execute("fit", *options("fit/biq_w8a8"), "--config=logger/wandb.yaml") == 0
    finally:
        end_wandb()
    logged = {}
    for row in read_history(Path("runs/wandb")):
        logged |= row
    assert logged["result/noise_ratio"] == pytest.approx(last_fit().rows[-1].noise_ratio)
    assert logged["val/mad_to_float"] > 0


def retrain(*words):
    use_tiny_parts()
    observers._STEPS = 5
    return program(tiny.__file__, "fit", *words)


def test_two_ranks_retrain():
    words = [*options("fit/biq_w4a4"), "--model.retrain_factor=1", "--trainer.devices=2"]
    job = Forked(ranks, 2, retrain, *words, folder=Path.cwd())
    _, errors = job.communicate()
    assert job.returncode == 0, errors
    run = last_fit()
    assert run.settings["fit"]["processes"] == 2
    assert read_header(Path(run.record["model"]))["made"]["retrained_blocks"]


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_the_python_of_the_readme_writes_three_models(monkeypatch):
    Path("clips").mkdir()
    for seed in range(2):
        layouts.write_all(Path(f"clips/{seed}.avi"), layouts.shot(seed, 6))
    small = partial(ptq4vm.VideoMattingDataModule, **SMALL, settle=1, steps_per_epoch=2)
    monkeypatch.setattr(ptq4vm, "VideoMattingDataModule", small)
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (script,) = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
    exec(script, {})
    fits = [
        (Path("lightning_logs/version_0"), "block_reconstruction", "W8A8"),
        (Path("lightning_logs/version_1"), "gac", "W8A8"),
    ]
    for folder, phase, bits in fits:
        assert load_model(folder).qconfig.bits == bits
        assert read_run(folder).record["made"]["phase"] == phase
        for name in ("run.json", "metrics.json", "noise.json", "checkpoints/last.ckpt"):
            assert (folder / name).is_file()


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_the_new_loss_of_the_docs_is_learned_and_compared(cache, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    page = (ROOT / "docs" / "experiments.md").read_text(encoding="utf-8")
    section = page.partition("## Try your own idea")[2]
    Path("edge_gac.py").write_text(re.search(r"```python\n(.*?)```", section, re.DOTALL)[1])
    Path("edge.yaml").write_text(re.search(r"```yaml\n(.*?)```", section, re.DOTALL)[1])
    short = flags("data.", **SMALL, steps_per_epoch=2, cache_dir=cache)
    assert execute("fit --config fit/qdrop_w4a4.yaml", *short) == 0
    assert (
        execute("fit --config edge.yaml --config logger/csv.yaml --trainer.max_epochs 2", *short)
        == 0
    )
    (curves,) = Path("runs/csv/version_0").glob("metrics.csv")
    assert "gac/edge" in curves.read_text()

    Path("seeds.yaml").write_text(re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)[1])
    short += ["--network=tiny", f"--model.weights={tiny.save_weights(Path('tiny.pth'))}"]
    study = re.search(r"ptq4vm quantize --data clips/ (.*)", section)[1]
    skip_report(monkeypatch.setattr)
    assert execute(f"quantize {study}", *short) == 0
    assert execute(re.search(r"ptq4vm (compare .*)", section)[1]) == 0
    assert "edge" in Path("table.tex").read_text()
    rows = csv.DictReader(Path("table.csv").read_text().splitlines())
    assert [(row["method"], row["seeds"]) for row in rows][1:] == [
        ("qdrop", "3"),
        ("gac", "3"),
        ("edge", "3"),
    ]

"""Each row of `quantize` is an ordinary fit, with the options of the recipe and of the user."""

import json
import sys
from functools import partial
from pathlib import Path

import lightning.pytorch as L
import pytest
import torch
import yaml
from forked import Forked
from jobs import QUIET, ROWS, SMALL, quantize, refused, skip_report, write_recipe
from safetensors.torch import load_file

from ptq4vm import GACModule, VideoMattingDataModule
from ptq4vm.data.prepared import PreparedData
from ptq4vm.graph import read_header
from ptq4vm.pipeline import QuantizeResult

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("command", "_no_report"),
]
OWN_PHASE = """
from ptq4vm import GACModule

class Frozen(GACModule):
    def losses(self, *args):
        return {name: 0 * term for name, term in super().losses(*args).items()}
"""


def assert_same_tensors(first, second):
    torch.testing.assert_close(load_file(first), load_file(second), rtol=0, atol=0)


def fit_of(row):
    return QuantizeResult(Path("run")).run.fits["W8A8", row]


def config_of(row):
    return yaml.safe_load((fit_of(row).folder / "config.yaml").read_text())


def test_each_of_the_bits_gets_the_tensors_of_its_fit(command):
    assert command("quantize --bits [W8A8,w4a4] --output run --data.steps_per_epoch 2") == 0
    for bits in ("w8a8", "w4a4"):
        line = f"fit --config fit/biq_{bits}.yaml --model.output {bits}.safetensors"
        assert command(line, "--data.steps_per_epoch=2") == 0
        assert_same_tensors(f"run/{bits}/quantized.safetensors", f"{bits}.safetensors")
    run = QuantizeResult(Path("run")).run
    assert [(row.name, row.plan) for row in run.rows[1:]] == [("biq", "W8A8"), ("biq", "W4A4")]


def test_a_row_of_gac_is_the_module_after_the_same_start():
    make_data = partial(VideoMattingDataModule, **SMALL, steps_per_epoch=2)
    rows = {"biq": ROWS["biq"], "gac": {"config": "fit/gac_ofa_w4a4.yaml", "start": "biq"}}
    options = {"model.keep_better_start": False}
    result = quantize(make_data(), "run", "tiny", "tiny.pth", rows, options)
    start = fit_of("biq").folder / "quantized.safetensors"
    phase = GACModule(start, output="gac.safetensors", keep_better_start=False)
    L.Trainer(**QUIET).fit(phase, make_data())
    assert_same_tensors(result.checkpoints["W8A8"], "gac.safetensors")
    with pytest.raises(AssertionError):
        assert_same_tensors(start, "gac.safetensors")


def test_a_worse_row_of_gac_is_not_the_result(command, capsys):
    assert (
        command(
            "quantize --output run --model.lr 0.1 --data.steps_per_epoch 2 --recipe",
            write_recipe(Path("a")),
        )
        == 0
    )
    assert_same_tensors("run/w8a8/quantized.safetensors", fit_of("biq").checkpoint("W8A8"))
    assert "the model is the start" in capsys.readouterr().out


def test_options_go_to_their_rows_and_files_override_those_of_a_row(command):
    own = {"data.settle": 1, "data": {"colored_light": 0.5}, "data.global_batch_size": 2}
    rows = {
        "biq": {**ROWS["biq"], "options": own | {"model.drop_prob": 0.25}},
        "gac": {**ROWS["gac"], "options": own | {"trainer.max_epochs": 1, "model.lr": 1e-5}},
    }
    Path("mine.yaml").write_text("data: {colored_light: 0.25}")
    line = "quantize --output run --model.scale_inputs false --model.init_args.window=2"
    line += " --model.scale_lr 1e-4 --data.batch_size 1 --config mine.yaml --recipe"
    assert command(line, write_recipe(Path("rows.yaml"), rows)) == 0
    biq, gac = (config_of(row)["model"]["init_args"] for row in rows)
    assert (biq["scale_inputs"], biq["scale_lr"], biq["drop_prob"]) == (False, 1e-4, 0.25)
    assert (gac["window"], gac["scale_lr"], gac["lr"]) == (2, 1e-4, 1e-5)
    expected = {"settle": 1, "colored_light": 0.25, "global_batch_size": None}
    for row in rows:
        assert expected.items() <= config_of(row)["data"].items()


def test_the_batches_of_a_datamodule_are_used():
    data = VideoMattingDataModule(**SMALL, batch_size=2, steps_per_epoch=7)
    quantize(data, "run", "tiny", "tiny.pth", recipe="quick")
    fit = fit_of("biq")
    assert (fit.settings["fit"]["batch_size"], fit.settings["fit"]["steps_per_epoch"]) == (2, 7)
    assert "data.num_sequences" not in fit.record["chosen"]


def test_rows_share_their_clips(command, monkeypatch):
    folders, build = set(), PreparedData.build

    def note(prepared, *arguments):
        build(prepared, *arguments)
        folders.add(prepared.calibration_set.folder)

    monkeypatch.setattr(PreparedData, "build", note)
    line = "quantize --output run --bits W4A4 --data.steps_per_epoch 1 --recipe"
    assert command(line, write_recipe(Path("rows.yaml"))) == 0
    assert len(folders) == 1


def quantize_in_forks():
    torch.cuda._is_in_bad_fork = lambda: False  # this process is a fork, and a notebook is none
    skip_report()
    options = {"trainer.devices": 2, "trainer.strategy": "ddp_notebook"}
    for _ in range(2):
        quantize(VideoMattingDataModule(**SMALL), "run", "tiny", "tiny.pth", ROWS, options)


def test_a_notebook_forks_for_each_row():
    job = Forked(quantize_in_forks, folder=Path.cwd())
    _, errors = job.communicate()
    assert job.returncode == 0, errors
    assert [fit_of(row).settings["fit"]["processes"] for row in ROWS] == [2, 2]
    assert errors.count("was finished before") == 2


def test_a_row_runs_a_phase_next_to_the_recipe_and_is_reused_until_an_edit(
    command, capsys, monkeypatch
):
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("study").mkdir()
    Path("study/frozen_phase.py").write_text(OWN_PHASE)
    Path("study/frozen.yaml").write_text("model: {class_path: frozen_phase.Frozen}")
    write_recipe(Path("study/rows.yaml"), {**ROWS, "gac": ROWS["gac"] | {"config": "frozen.yaml"}})
    assert command("quantize --recipe study/rows.yaml --output run") == 0
    assert config_of("gac")["model"]["class_path"] == "frozen_phase.Frozen"
    capsys.readouterr()
    assert command("quantize --recipe study/rows.yaml --output run") == 0
    assert capsys.readouterr().err.count("was finished before") == 2
    Path("study/frozen_phase.py").write_text(OWN_PHASE + "# edited")
    assert command("quantize --recipe study/rows.yaml --output run") == 2
    assert "has changed" in " ".join(capsys.readouterr().err.split())


def test_auto_gives_layers_their_own_bits_for_the_operations_of_w4a4(command, monkeypatch):
    line = "quantize --bits [auto] --output run --model.qconfig.layer_bits.gate W6A6"
    assert command(line) == 0
    bits = read_header("run/auto/quantized.safetensors")["layers"]
    assert (bits["encoder.0"], bits["gate.0"], bits["head"]) == ("W8A8", "W6A6", "W8A8")
    assert bits["candidate.0"] in ("W3A4", "W4A4")  # the other layer has taken the rest
    layers = json.loads(Path("run/auto/sensitivity.json").read_text())["layers"]
    assert [set(layer["errors"]) for layer in layers] == [{"W3A4", "W4A4", "W4A8", "W8A8"}] * 4

    monkeypatch.setattr("ptq4vm.pipeline.sensitivity.quantize_network", None)
    monkeypatch.setattr("ptq4vm.pipeline.recipes.run_fits.run_phase", None)
    assert command(line) == 0


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("base: w8a8", "Unknown key base"),
        ("rows: {}", "no rows"),
        ("rows: {a: {config: missing.yaml}}", "missing.yaml"),
        ("rows: {a: {config: fit/biq_w8a8.yaml, title: A}}", "Unknown key title"),
        ("rows: {a: {config: fit/biq_w8a8.yaml, options: {model.lr: 1}}}", "lr"),
        ("rows: {../a: {config: fit/biq_w8a8.yaml}}", "names a folder"),
        ("rows: {on: {config: fit/biq_w8a8.yaml}}", "names a folder"),
        ("rows: {a: {config: fit/gac_ofa_w4a4.yaml, start: b}}", "no earlier row"),
        ("rows: {a: {config: quantize/w8a8.yaml}}", "--recipe"),
        ("rows: {a: {config: logger/csv.yaml}}", "names no phase"),
        ("rows: {a: {config: fit/slim.yaml}}", "float model"),
        ("rows: {a: {config: fit/biq_w8a8.yaml}, b: {config: fit/biq_w4a8.yaml}}", "same bits"),
        ("rows: [", "mine.yaml"),
        ("rows: {a: 2027-13-45}", "mine.yaml"),
        ("rows: {a: {config: fit/biq_w8a8.yaml, options: {data.height: null}}}", "height"),
        ("rows: {a: {config: fit/biq_w8a8.yaml, options: {data.seed: null}}}", "seed"),
    ],
)
def test_a_wrong_recipe_is_refused(capsys, text, told):
    Path("mine.yaml").write_text(text)
    assert told in refused(capsys, "quantize --recipe mine.yaml")
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("--block_steps 2", "--block_steps"),
        ("--model.lr 0.1", "lr"),
        ("--bits [W8A8,w8a8]", "each once"),
        ("--target nowhere", "nowhere"),
        ("--data missing", "missing"),
        ("--size 32x48", "export"),
        ("--ckpt_path last", "resumes by itself"),
        ("--model.output a.safetensors", "--output"),
        ("--trainer.fast_dev_run true", "fast_dev_run"),
        ("--trainer.precision bf16-mixed", "bf16-mixed"),
    ],
)
def test_a_wrong_option_is_refused_and_leaves_no_folder(command, capsys, options, told):
    assert command(f"quantize {options}") == 2
    assert told in capsys.readouterr().err
    assert not Path("runs").exists()

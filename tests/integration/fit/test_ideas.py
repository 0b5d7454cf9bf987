"""Tests of classes in files next to a configuration: each of five ideas, as a researcher has it."""

import csv
import re
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import tiny
import yaml
from jobs import SMALL, execute, refused

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
IDEAS = Path(__file__).parents[2] / "data" / "ideas"


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Return a folder with the five files, whose modules are forgotten after the test."""
    folder = tmp_path / "project"
    shutil.copytree(IDEAS, folder)
    tiny.save_weights(folder / "tiny.safetensors")
    (folder / "arrays").mkdir()
    for number in range(2):
        frames = np.random.default_rng(number).integers(0, 256, (3, 40, 60, 3), np.uint8)
        np.save(folder / "arrays" / f"{number}.npy", frames)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.chdir(tmp_path)  # not the folder of the files
    return folder


def write(project, name, model, cache, **trainer):
    """Write a configuration beside the files; return its path."""
    path = project / f"{name}.yaml"
    data = {**SMALL, "root": str(project), "source": "my_source.Arrays", "cache_dir": str(cache)}
    logger = {"class_path": "CSVLogger", "init_args": {"save_dir": name, "version": 0}}
    common = {"accelerator": "cpu", "log_every_n_steps": 1, "logger": logger}
    common |= {"default_root_dir": name, "limit_val_batches": 0, "enable_progress_bar": False}
    settings = {"model": model, "data": data, "trainer": {**common, **trainer}}
    path.write_text(yaml.safe_dump(settings))
    return path


def curves(name):
    """Return the names of all curves of a fit."""
    (table,) = Path(name).rglob("metrics.csv")
    return set(next(csv.reader(table.read_text().splitlines())))


def own_biq(project, cache):
    init_args = {
        "network": "tiny",
        "weights": str(project / "tiny.safetensors"),
        "cosine_weight": 0.5,
        "rounding": {"class_path": "my_rounding.SigmoidRounding", "init_args": {"margin": 0.1}},
        "qconfig": {"bits": "W4A4", "range_method": "my_range.SigmaRange"},
    }
    model = {"class_path": "my_losses.CosineBIQ", "init_args": init_args}
    return write(project, "biq", model, cache, callbacks=[{"class_path": "my_callback.LayerWatch"}])


def test_five_ideas_without_a_fork(project, cache, capsys):
    biq = own_biq(project, cache)
    assert execute(f"fit --config {biq}") == 0
    assert curves("biq") >= {"biq/rec", "biq/round", "biq/cosine", "watch/codes"}

    (quantized,) = Path("biq").rglob("quantized.safetensors")
    (checkpoint,) = Path("biq").rglob("*.ckpt")
    expected = load_model(quantized).state_dict()
    opened = load_model(checkpoint).state_dict()
    assert all(opened[name].equal(value) for name, value in expected.items())

    line = f"fit --config {biq} --trainer.default_root_dir again --ckpt_path {checkpoint}"
    message = refused(capsys, line, "--model.init_args.cosine_weight=2")
    assert "cosine_weight: 0.5 there, 2.0 now" in message
    message = refused(capsys, line, "--model.init_args.rounding.init_args.margin=0.2")
    assert "margin: None there, 0.2 now" in message

    init_args = {"checkpoint": "biq", "weights": str(project / "tiny.safetensors")}
    model = {"class_path": "my_losses.EdgeGAC", "init_args": {**init_args, "edge_weight": 2.0}}
    gac = write(project, "gac", model, cache, max_epochs=1)
    assert execute(f"fit --config {gac}") == 0
    assert curves("gac") >= {"gac/loss", "gac/edge", "gac/teacher"}

    # Nothing is imported because a checkpoint, which may come from anyone, says so.
    del sys.modules["my_rounding"], sys.modules["my_range"]
    with pytest.raises(PTQ4VMError, match=r"my_rounding\.SigmoidRounding"):
        load_model(checkpoint)
    load_model(quantized)
    assert sys.modules.keys().isdisjoint({"my_rounding", "my_range"})


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("import nothing_there", r"No module named 'nothing_there' .*broken.py, line 1"),
        ("x = (", "was never closed .*broken.py, line 1"),
        ("x = 1\ny = 1 / 0", "ZeroDivisionError: division by zero .*broken.py, line 2"),
        ("x = 1", "'broken' has no attribute 'Mine'"),
    ],
)
@pytest.mark.parametrize("place", ["model", "rounding", "callback"])
def test_mistakes_in_own_files_are_told_as_python_tells_them(
    project, cache, capsys, code, reason, place
):
    (project / "broken.py").write_text(code)
    model = {"class_path": "BlockReconstructionModule", "init_args": {"network": "tiny"}}
    trainer = {}
    if place == "model":
        model["class_path"] = "broken.Mine"
    elif place == "rounding":
        model["init_args"]["rounding"] = "broken.Mine"
    else:
        trainer["callbacks"] = [{"class_path": "broken.Mine"}]
    path = write(project, "broken", model, cache, **trainer)
    message = refused(capsys, f"fit --config {path}")
    assert re.search(reason, message), message

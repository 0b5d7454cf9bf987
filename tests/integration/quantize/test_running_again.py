"""What `quantize` does in a folder that has a run, or files of the user."""

import errno
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import lightning.pytorch as L
import pytest
import torch
from jobs import ROWS, SMALL, contents, execute, quantize, refused, write_recipe
from layouts import shot, write_all
from safetensors.torch import load_file

from ptq4vm import GACModule, VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline import QuantizeResult
from ptq4vm.pipeline.recipes.row_loader import RowLoader

pytestmark = [pytest.mark.filterwarnings("ignore::UserWarning"), pytest.mark.usefixtures("command")]


def list_runs():
    return sorted(path.name for path in Path("runs").iterdir())


def write_clip(path, seed):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    write_all(Path(path), shot(seed, 4))


@pytest.mark.posix
@pytest.mark.usefixtures("_no_report")
def test_only_clips_of_the_same_content_have_the_same_run(command, monkeypatch):
    for seed, name in enumerate(("clips/a", "clips/held_out/b", "store/monday/c")):
        write_clip(f"{name}.avi", seed)
    Path("clips/linked").symlink_to(Path("store").absolute())
    assert command("quantize --data clips") == 0
    shutil.move("clips", "moved")
    assert command("quantize --data moved") == 0
    assert list_runs() == ["w8a8"]

    write_clip("store/monday/d.avi", 3)
    assert command("quantize --data moved") == 0
    assert "monday/d.avi" in next(Path("runs/w8a8_2").rglob("data.csv")).read_text()

    write_clip("moved/held_out/b.avi", 4)
    loads, load = [], RowLoader.load
    monkeypatch.setattr(RowLoader, "load", lambda *args: loads.append(args[2]) or load(*args))
    assert command("quantize --data moved") == 0
    assert list_runs() == ["w8a8", "w8a8_2", "w8a8_3"]
    assert [root.parts[1] for root in loads] == ["w8a8", "w8a8_3"]


@pytest.mark.usefixtures("_no_report")
@pytest.mark.parametrize("is_folder", [False, True])
def test_the_seed_of_lightning_is_followed(is_folder):
    options = {f"data.{name}": value for name, value in SMALL.items() if is_folder}
    for seed in (1, 2):
        L.seed_everything(seed)
        data = None if is_folder else VideoMattingDataModule(**SMALL)
        settings = quantize(data, None, "tiny", "tiny.pth", options=options).run.settings
        assert settings["data"]["seed"] == seed


@pytest.mark.usefixtures("_no_report")
def test_the_seed_of_a_row_overrides_that_of_lightning():
    rows = {"seeded": {**ROWS["biq"], "options": {"seed_everything": 3}}, "plain": ROWS["biq"]}
    options = {f"data.{name}": value for name, value in SMALL.items()}
    L.seed_everything(1)
    run = quantize(None, "run", "tiny", "tiny.pth", rows, options).run
    assert [fit.record["seed"] for fit in run.fits.values()] == [3, 1]


@pytest.mark.usefixtures("_no_report")
def test_the_leftovers_of_a_killed_fit_are_removed(command):
    assert command("quantize") == 0
    (record,) = Path("runs").rglob("run.json")
    lock = record.with_name(".quantized.safetensors.lock")
    part = record.parent / "checkpoints" / ".last.00000000-1-1.00000000.part.ckpt"
    for path in (lock, part):
        path.touch()
        os.utime(path, (0, 0))
    assert command("quantize") == 0
    assert not lock.exists()
    assert not part.exists()


@pytest.mark.usefixtures("_no_report")
def test_a_trial_is_not_reused(command, capsys):
    assert command("quantize --trainer.limit_train_batches 2") == 0
    assert command("quantize --output runs/w8a8") == 2
    assert "limit_train_batches" in capsys.readouterr().err
    assert command("quantize --output runs/w8a8 --bits W4A8") == 2
    assert "other rows or bits" in capsys.readouterr().err
    assert command("quantize") == 0
    assert list_runs() == ["w8a8", "w8a8_2"]


@pytest.mark.usefixtures("_no_report")
def test_a_stopped_run_has_no_model_and_resumes(command, monkeypatch, capsys):
    def interrupt(phase, _):
        if phase.current_epoch == 1:
            raise KeyboardInterrupt

    options = {"trainer.max_epochs": 2, "data.steps_per_epoch": 2, "model.keep_better_start": False}
    recipe = write_recipe(Path("rows.yaml"), ROWS | {"gac": ROWS["gac"] | {"options": options}})
    line = f"quantize --recipe {recipe} --output"
    with monkeypatch.context() as patch:
        patch.setattr(GACModule, "on_before_backward", interrupt)
        assert command(line, "run") == 130
    said = "".join(capsys.readouterr())
    assert "rerun the command to resume" in said
    assert "ckpt_path" not in said
    write_clip("clip.avi", 0)
    for use in ("export run", "export run/w8a8", "evaluate run --data clip.avi", "report run"):
        assert "finish" in refused(capsys, use)
    with pytest.raises(PTQ4VMError):
        GACModule("run")

    assert command(line, "run") == 0
    said = "".join(capsys.readouterr())
    assert "biq was finished before" in said
    assert "last.ckpt" in said
    assert command(line, "whole") == 0
    models = (load_file(f"{name}/w8a8/quantized.safetensors") for name in ("run", "whole"))
    torch.testing.assert_close(*models, rtol=0, atol=0)


def write_times(folder):
    return {path: path.stat().st_mtime_ns for path in folder.rglob("*.safetensors")}


def test_a_failed_export_is_an_error_and_is_tried_again(command, monkeypatch, capsys):
    monkeypatch.setattr("ptq4vm.pipeline.timing.measure_speed", lambda *_, **__: [])
    assert command("quantize --output run") == 0
    assert "--export true" in capsys.readouterr().out
    result = QuantizeResult(Path("run"))
    result.report.unlink()
    fitted = write_times(result.folder / "w8a8" / "biq")
    with monkeypatch.context() as patch:
        full = Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
        patch.setattr("ptq4vm.pipeline.release.export_for_matting", full)
        assert command("quantize --output run --export true") == 2
    assert result.report.is_file()
    assert not result.models

    assert command("quantize --output run --export true") == 0
    assert result.models["W8A8"].is_file()
    before, exported = contents(result.folder), result.models["W8A8"].stat().st_mtime_ns
    assert command("quantize --output run --export true") == 0
    assert contents(result.folder) == before
    assert result.models["W8A8"].stat().st_mtime_ns == exported
    assert write_times(result.folder / "w8a8" / "biq") == fitted != {}


@pytest.mark.parametrize(
    "name",
    [
        "fits.json",
        "report.html",
        "speed.json",
        "w32a32/model.onnx",
        "w8a8/quantized.safetensors",
        "w8a8/verdict.json",
    ],
)
def test_no_file_of_the_user_is_replaced(command, capsys, name):
    path = Path("mine", name)
    path.parent.mkdir(parents=True)
    path.write_text("{}")
    before = contents(Path("mine"))
    assert command("quantize --output mine --export true") == 2
    assert str(path) in capsys.readouterr().err
    assert contents(Path("mine")) == before


@pytest.mark.usefixtures("_no_report")
def test_a_run_may_be_among_the_clips(command):
    write_clip("clips/a.avi", 0)
    for _ in range(2):
        assert command("quantize --data clips --output clips/run") == 0
    assert execute("runs clips") == 0
    assert len(list(Path("clips").rglob("run.json"))) == 1

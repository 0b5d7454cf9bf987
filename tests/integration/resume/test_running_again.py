"""Tests of a second run: the same one, one with other settings, and one from stored settings."""

import json
import os
import shutil

import pytest
import tiny
from jobs import SMALL, execute, flags, refused, write_clips

from ptq4vm.pipeline import quantize
from ptq4vm.pipeline.run.steps import Run


@pytest.fixture
def folder(tmp_path, monkeypatch, cache, _forked_benchmarks):
    """Work in a folder with weights, and with clips that were there long before."""
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.safetensors")
    for name in ("home", "office"):
        write_clips(tmp_path / name)
    return tmp_path


def arguments(root="home", **settings):
    """Return the arguments of a small run without an output folder."""
    data = {**SMALL, "root": root, "evaluation": "judged", **settings}
    source = {"class_path": "EvaluationTree", "init_args": {"composites": "clips"}}
    job = {"network": "tiny", "weights": "tiny.safetensors", "block_steps": 1,
           "rows": '{"biq": {"title": "BIQ"}}', "trainer.accelerator": "cpu", "size": "32x48",
           "data.source": json.dumps(source)}  # fmt: skip
    return [*flags(**job), *flags("data.", **data)]


@pytest.mark.usefixtures("_coarse_ranges")
def test_a_finished_run_answers_at_once_and_another_gets_its_own_folder(
    folder, capsys, monkeypatch
):
    first = arguments()
    assert execute("quantize", *first) == 0
    report = folder / "runs" / "w8a8" / "report.html"
    assert "times as fast as float" in capsys.readouterr().out

    with monkeypatch.context() as patch:
        patch.setattr(Run, "launch", None)
        assert execute("quantize", *first) == 0
        output = capsys.readouterr().out
        assert "finished on" in output
        assert str(report.relative_to(folder)) in output
        stored = report.with_name("settings.json")
        assert execute("quantize", "--config", stored) == 0
        assert "finished on" in capsys.readouterr().out

    assert execute("quantize", *arguments("office")) == 0  # the same frames, elsewhere
    assert "finished on" in capsys.readouterr().out
    assert execute("quantize", *arguments(seed=1)) == 0
    assert "runs/w8a8_2" in capsys.readouterr().out
    assert (folder / "runs" / "w8a8_2" / "report.html").is_file()
    assert execute("quantize", *arguments(seed=1), "--output", "runs/w8a8") == 2
    assert "data.seed: 0 there, 1 now" in " ".join(capsys.readouterr().err.split())


@pytest.mark.usefixtures("_no_report")
def test_a_callback_that_changes_the_model_makes_another_run(folder, capsys):
    callback = "--trainer.callbacks+=lightning.pytorch.callbacks.GradientAccumulationScheduler"
    twice = [callback, "--trainer.callbacks.scheduling={0: 2}"]
    assert execute("quantize", *arguments(), *twice, "--output=run") == 0
    assert execute("quantize", *arguments(), *twice, "--output=run") == 0
    for other in ([], [callback, "--trainer.callbacks.scheduling={0: 3}"]):
        message = refused(capsys, "quantize --output=run", *arguments(), *other)
        assert "GradientAccumulationScheduler" in message


def test_changed_clips_are_noticed(folder, capsys):
    assert execute("quantize", *arguments()) == 0
    (frame,) = (folder / "home" / "clips").rglob("com/0000.png")
    shutil.copy(frame.with_name("0001.png"), frame)
    os.utime(frame, (1, 1))
    capsys.readouterr()
    assert execute("quantize", *arguments()) == 0
    assert "runs/w8a8_2" in capsys.readouterr().out


def test_a_folder_of_clips_and_a_recipe_are_enough_in_python(folder, capsys):
    for name in ("clips/set/one", "judged/set/two"):
        shutil.copytree(folder / "home" / name / "com", folder / "people" / name[-3:])
    recipe = folder / "mine.yaml"
    data = {"num_sequences": 2, "seq_length": 2, "height": 32, "width": 48, "eval_frames": 2}
    recipe.write_text(json.dumps({"base": "quick", "target": None, "block_steps": 1, "data": data}))
    result = quantize(
        "tiny", "people", weights="tiny.safetensors", recipe=str(recipe), size=(32, 48)
    )
    assert result.folder.name == "mine"
    assert result.rows[-1].name == "BIQ"
    assert result.report.is_file()
    assert f"--model {result.folder}" in str(result)
    output, errors = capsys.readouterr()
    for advertisement in ("litlogger", "GPU available", "litmodels"):
        assert advertisement not in output + errors

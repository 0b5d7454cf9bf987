"""Tests of runs that began with another version of their recipe."""

import json
import shutil
from contextlib import suppress

import pytest
import torch
import yaml
from jobs import decided, make_data, write_clips
from tiny import TinyMatting

from ptq4vm.cli import main
from ptq4vm.data import EvaluationTree, VideoMattingDataModule
from ptq4vm.pipeline import QuantizeSettings
from ptq4vm.pipeline.recipe import Recipe
from ptq4vm.pipeline.run.resume import describe_run
from ptq4vm.pipeline.run.settings import decide_run
from ptq4vm.settings.sources import read_sources

EARLIER = """
base: w4a4
rows:
  biq: {title: BIQ}
  ofa: {title: BIQ + GAC + OFA, start: biq}
block_steps: 100
block_reconstruction: {rounding: codes, drop_prob: 0.5, scale_lr: 1.0e-3, affine_lr: 1.0e-3,
  retrain_factor: null}
gac_epochs: 5
gac: {lr: 2.0e-3, feature_weight: 1.0, flow_weight: 0.05,
  vary: null, weight_lr: 1.0e-3, scale_bias: false, max_grad_norm: 1.0,
  fixed_blocks: null, average: 0.98}
data: {num_sequences: 192, framing: center}
"""
W4A4_EARLIER = """
base: base.yaml
bits: [W4A4]
qconfig: {weight_grid: affine}
block_steps: 300
block_reconstruction: {drop_prob: 0.0, scale_lr: 1.0e-2, affine_lr: 5.0e-3}
gac_epochs: 3
gac: {lr: 1.0e-3, feature_weight: 10.0}
data: {num_sequences: 384}
"""
W6A6_EARLIER = """
base: base.yaml
bits: [W6A6]
gac_epochs: 3
gac: {lr: 1.0e-3, weight_lr: 5.0e-4}
"""
W4A4_MIXED_EARLIER = """
base: base.yaml
bits: [auto]
qconfig: {weight_grid: affine}
gac_epochs: 1
"""
FULL_EARLIER = """
base: base.yaml
bits: [W8A8, W4A8, W4A4]
qconfig: {weight_grid: affine}
block_steps: 200
block_batch_size: 4
block_reconstruction: {rounding_lr: 0.02}
gac_epochs: 18
gac_batch_size: 2
data: {num_sequences: 320, height: 288, width: 512}
"""


def described(settings, data):
    return describe_run("tiny", "official", 1.0, settings, data)


def resumed_settings(folder, numbered, settings, data, sources=(), name="tiny"):
    network = TinyMatting()
    network.name = name
    given = Recipe(settings, data, folder, target=settings.target, sources=sources)
    job = decide_run(given, network, numbered)
    is_told = any(f"{folder} was started with" in note for note in job.notes)
    assert is_told == ((job.settings, job.data) != (settings, data))
    return job.settings, job.data


def store(folder, settings, data):
    """Write the settings of a run with the fingerprint of its clips; return them without it."""
    data.setup("fit")
    stored, content = described(settings, data), {"weights": "0", **data.content()}
    (folder / "settings.json").write_text(json.dumps(stored | {"content": content}))
    return stored


def begin(folder, earlier=EARLIER):
    """Write what a run of the earlier recipe leaves at its start; return its settings."""
    (folder / "earlier.yaml").write_text(earlier)
    recipe = decided(folder / "earlier.yaml")
    stored = store(folder, recipe.settings, recipe.data)
    start = {"time": "2026-12-23T05:53:50+00:00", "versions": {"ptq4vm": "0.9.0"}}
    (folder / "run.json").write_text(json.dumps({"starts": [start]}))
    return stored


@pytest.mark.parametrize("numbered", [False, True])
@pytest.mark.parametrize(
    ("recipe", "earlier"),
    [
        ("w4a4", EARLIER),
        ("w4a4", W4A4_EARLIER),
        ("w6a6", W6A6_EARLIER),
        ("w4a4_mixed", W4A4_MIXED_EARLIER),
        ("full", FULL_EARLIER),
    ],
)
def test_the_same_command_gets_the_settings_of_the_start(tmp_path, numbered, recipe, earlier):
    stored = begin(tmp_path, earlier)
    today = decided(recipe)
    assert described(today.settings, today.data) != stored
    settings, data = resumed_settings(tmp_path, numbered, today.settings, today.data)
    assert described(settings, data) == stored


@pytest.mark.parametrize(
    ("record", "recipe"),
    [
        ({}, "w6a6"),
        ({"stated": ["recipe.full"]}, "w4a4"),
        ({"stated": ["recipe.w4a4", "gac.lr"]}, "w4a4"),
    ],
)
def test_the_run_of_another_command_is_left_alone(tmp_path, record, recipe):
    begin(tmp_path)
    (tmp_path / "run.json").write_text(json.dumps(record))
    today = decided(recipe)
    same = resumed_settings(tmp_path, True, today.settings, today.data, today.sources)
    assert same == (today.settings, today.data)


def test_the_run_of_another_network_is_left_alone(tmp_path):
    begin(tmp_path)
    today = decided("w4a4")
    same = resumed_settings(tmp_path, True, today.settings, today.data, today.sources, "modnet")
    assert same == (today.settings, today.data)


@pytest.mark.parametrize("option", ["--gac.flow_weight=0", "--data.framing=whole"])
def test_a_typed_option_is_not_replaced(tmp_path, option):
    begin(tmp_path)
    today = decided("w4a4")
    data = today.data
    if "framing" in option:
        data = type(data)(**{**data.hparams, "framing": "whole"})
    same = resumed_settings(tmp_path, True, today.settings, data, read_sources([option]))
    assert same == (today.settings, data)


def test_a_run_keeps_its_framing_for_clips_that_have_moved_but_not_for_others(tmp_path):
    def data_of(root, **more):
        clips = {"source": EvaluationTree("clips"), "evaluation": "judged", **more}
        return make_data(tmp_path / "cache", root=tmp_path / root, **clips)

    write_clips(tmp_path / "here")
    settings = QuantizeSettings()
    store(tmp_path, settings, data_of("here", framing="center"))
    (tmp_path / "here").rename(tmp_path / "there")
    _, data = resumed_settings(tmp_path, True, settings, data_of("there"))
    assert data.hparams["framing"] == "center"
    for frame in (tmp_path / "there/judged/set/two/com").iterdir():
        shutil.copy(frame, tmp_path / "there/clips/set/one/com")
    assert (
        resumed_settings(tmp_path, True, settings, data_of("there"))[1].hparams["framing"] is None
    )


def test_a_datamodule_with_its_own_constructor_resumes(tmp_path):
    class MyData(VideoMattingDataModule):
        def __init__(self):
            super().__init__(num_sequences=3)

    settings, data = QuantizeSettings(), MyData()
    stored = store(tmp_path, settings, VideoMattingDataModule(num_sequences=3, framing="center"))
    _, resumed = resumed_settings(tmp_path, True, settings, data)
    assert isinstance(resumed, MyData)
    for name in ("code", "code_origin"):  # the run began without the subclass
        stored[name] = described(settings, data)[name]
    assert described(settings, resumed) == stored != described(settings, data)


@pytest.mark.parametrize(("saved", "framing"), [({}, None), ({"framing": None}, "whole")])
def test_the_datamodule_of_a_checkpoint_keeps_its_framing(tmp_path, saved, framing):
    others = VideoMattingDataModule().hparams
    saved = {name: value for name, value in others.items() if name != "framing"} | saved
    content = {"datamodule_hyper_parameters": saved, "pytorch-lightning_version": "2.6.0"}
    torch.save(content, tmp_path / "last.ckpt")
    data = VideoMattingDataModule.load_from_checkpoint(tmp_path / "last.ckpt")
    assert data.settings().get("framing") == framing  # center is stored as none


@pytest.mark.slow
def test_an_appended_source_joins_the_built_in_clips(capsys):
    line = "fit --config demo/biq.yaml --data.source+ Videos --data.root clips --print_config"
    with suppress(SystemExit):
        main(line.split())
    sources = yaml.safe_load(capsys.readouterr().out)["data"]["source"]
    assert [source["class_path"].rpartition(".")[2] for source in sources] == ["Builtin", "Videos"]


@pytest.mark.parametrize(
    ("recipe", "steps", "data"),
    [
        ("w8a8", 300, "settle: 12, num_sequences: 192, seq_length: 3, eval_frames: null"),
        ("quick", 8, "settle: 12, seq_length: 3, eval_frames: 12"),
        ("demo", 20, "settle: 12, num_sequences: 8, seq_length: 4"),
        ("w4a8", 300, "settle: 12, seq_length: 3, eval_frames: null"),
        ("fast", 60, "eval_frames: null"),
    ],
)
def test_a_run_without_the_solver_resumes_without_it(tmp_path, recipe, steps, data):
    earlier = f"""
base: {recipe}
block_steps: {steps}
block_reconstruction: {{rounding: codes, affine_lr: 1.0e-3}}
data: {{colored_light: 0.0, {data}}}
"""
    stored = begin(tmp_path, earlier)
    today = decided(recipe)
    assert described(*resumed_settings(tmp_path, True, today.settings, today.data)) == stored

"""Adaptation of a quantized network to one clip, and rows that take a checkpoint."""

import json

import numpy as np
import pytest
import tiny
import torch
from jobs import execute, make_data, quantize, refused

from ptq4vm.data import Videos
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model
from ptq4vm.metrics import mad
from ptq4vm.pipeline import Method
from ptq4vm.video.images import FolderWriter

NEAREST = Method("nearest", options={"learn_rounding": False, "learn_scales": False})


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("adapt")
    tiny.save_weights(folder / "tiny.safetensors")
    rng = np.random.default_rng(0)
    for clip, frames in (("walk", 9), ("wave", 9), ("short", 5)):
        picture = rng.integers(0, 255, (64, 96, 3), dtype=np.uint8)
        with FolderWriter(folder / "clips" / clip, (64, 96)) as images:
            for step in range(frames):
                images.write(np.roll(picture, 2 * step, 1))
    run(folder, folder / "before", {"nearest": NEAREST})
    return folder


def run(folder, output, rows):
    gac = {"truth_weight": 0.0, "teacher_weight": 1.0}
    settings = {"bits": ["W4A4"], "rows": rows, "gac": gac, "gac_epochs": 1}
    data = make_data(folder / "cache", framing="center")
    weights = str(folder / "tiny.safetensors")
    return quantize(data, output, "tiny", weights, trainer={"accelerator": "cpu"}, **settings)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.usefixtures("_forked_benchmarks")
def test_a_network_comes_closer_to_float_on_its_clip(folder, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    line = f"adapt {folder}/before {folder}/clips/walk --steps 20 --accelerator cpu"
    line += f" --weights {folder}/tiny.safetensors --output {tmp_path}/run"
    assert execute(line) == 0
    assert "quantized.safetensors (W4A4)" in capsys.readouterr().out
    rows = json.loads((tmp_path / "run" / "metrics.json").read_text())["rows"]
    assert [row["name"] for row in rows] == ["float", "before", "adapted to this clip"]
    assert rows[2]["fidelity"]["mad"] < 0.9 * rows[1]["fidelity"]["mad"]
    # The table's figures are those of the clip alone, frame after frame.
    clip = Videos(folder / "clips", ("walk",)).open().read(0, 0, 9).src[None]
    with torch.no_grad():
        float_alpha = load_model(folder / "tiny.safetensors", "tiny").unroll(clip).pha[0]
        alpha = load_model(tmp_path / "run", "tiny").unroll(clip).pha[0]
    distance = float(mad(alpha, float_alpha).mean())
    assert rows[2]["fidelity"]["mad"] == pytest.approx(distance, abs=0.05)

    assert execute(line) == 0  # finished: nothing is repeated
    assert "another --output" in refused(capsys, line.replace("walk", "wave"))


@pytest.mark.parametrize(
    ("model", "clip", "steps", "message"),
    [
        ("tiny.safetensors", "walk", "5", "tiny.safetensors"),
        ("before", "gone", "5", "gone"),
        ("before", "short", "5", "at most 5"),
        ("before", "walk", "0", "at least 1"),
    ],
)
def test_what_cannot_be_adapted_is_an_error(folder, tmp_path, capsys, model, clip, steps, message):
    line = f"adapt {folder}/{model} {folder}/clips/{clip} --steps {steps} --output {tmp_path}/run"
    assert message in refused(capsys, f"{line} --weights {folder}/tiny.safetensors")
    assert not (tmp_path / "run").exists()


@pytest.mark.usefixtures("_no_report")
def test_a_row_takes_a_checkpoint_as_it_is(folder, tmp_path):
    checkpoint = folder / "before" / "w4a4" / "nearest.safetensors"
    rows = {"taken": Method("taken", checkpoint=checkpoint), "gac": Method("GAC", start="taken")}
    result = run(folder, tmp_path / "run", rows)
    copy = tmp_path / "run" / "w4a4" / "taken.safetensors"
    assert copy.read_bytes() == checkpoint.read_bytes()
    assert result.rows[1].cost.minutes is None
    assert result.rows[2].cost.minutes > 0
    # The same file is taken again; another one is not.
    assert run(folder, tmp_path / "run", rows).rows == result.rows
    original = checkpoint.rename(tmp_path / "original.safetensors")
    try:
        (tmp_path / "run" / "w4a4" / "gac.safetensors").replace(checkpoint)
        with pytest.raises(PTQ4VMError, match=r"taken\.safetensors .*nearest\.safetensors"):
            run(folder, tmp_path / "run", rows)
    finally:
        original.replace(checkpoint)


def test_a_checkpoint_has_no_phase_and_this_runs_bits(folder, tmp_path):
    with pytest.raises(PTQ4VMError, match=r"no start, .*options, qconfig"):
        Method("both", start="biq", checkpoint=folder / "q.safetensors")
    rows = {"taken": Method("taken", checkpoint=folder / "tiny.safetensors")}
    with pytest.raises(PTQ4VMError, match="a quantized checkpoint"):
        run(folder, tmp_path / "run", rows)

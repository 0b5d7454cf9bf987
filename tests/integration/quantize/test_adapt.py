"""Adaptation of a quantized network to one clip."""

import numpy as np
import pytest
import tiny
import torch
from jobs import execute, make_data, quantize, refused

from ptq4vm.data import Videos
from ptq4vm.graph import load_model
from ptq4vm.metrics import mad
from ptq4vm.pipeline import QuantizeResult
from ptq4vm.video.images import FolderWriter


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
    data, weights = make_data(folder / "cache", framing="center"), folder / "tiny.safetensors"
    quantize(data, folder / "before", "tiny", weights, recipe="nearest", bits="W4A4")
    return folder


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.usefixtures("_forked_benchmarks")
def test_a_network_comes_closer_to_float_on_its_clip(folder, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    line = f"adapt {folder}/before {folder}/clips/walk --steps 20 --accelerator cpu"
    line += f" --weights {folder}/tiny.safetensors --output {tmp_path}/run"
    assert execute(line) == 0
    assert f"--model {tmp_path}/run " in capsys.readouterr().out
    result = QuantizeResult(tmp_path / "run")
    assert result.models["W4A4"].is_file()
    (fit,) = result.run.fits.values()
    before, after = fit.start.fidelity.mad, result.run.rows[-1].fidelity.mad
    assert after < 0.9 * before
    # The table's figures are those of the clip alone, frame after frame.
    clip = Videos(folder / "clips", ("walk",)).open().read(0, 0, 9).src[None]
    with torch.no_grad():
        float_alpha = load_model(folder / "tiny.safetensors", "tiny").unroll(clip).pha[0]
        alpha = load_model(tmp_path / "run", "tiny").unroll(clip).pha[0]
    distance = float(mad(alpha, float_alpha).mean())
    assert after == pytest.approx(distance, abs=0.05)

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

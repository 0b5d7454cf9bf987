"""Test of a network that follows a mask, from its module to the mattes of a video."""

import json
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch
from follower import STATES, Follower, write_squares
from jobs import ROWS, execute, make_data, quantize, refused

from ptq4vm.deploy import ExportedNetwork
from ptq4vm.graph import load_model
from ptq4vm.models import from_module, registry
from ptq4vm.pipeline import report_run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_coarse_ranges", "official_weights")]
SIZE = (64, 96)


@pytest.mark.stress
def test_a_mask_from_calibration_to_the_mattes(tmp_path, cache, monkeypatch, capsys):
    monkeypatch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    net = Follower().eval().requires_grad_(False)
    states = [torch.zeros(1, STATES, 32, 48)]
    network = from_module(net, SIZE, states, name="follower", mask="first")
    frames, masks = write_squares(tmp_path, 12)

    # Half of the sequences begin with the state after two frames, of which the first had the mask.
    data = make_data(cache, seq_length=3, settle=2, height=64, width=96, eval_frames=3)
    result = quantize(data, tmp_path / "run", network, rows=ROWS)
    frames_with_mask = []
    for number in range(2):
        masks_of_clip = data.calibration_set[number].src[:, 3]
        frames_with_mask.append((masks_of_clip.mean((1, 2)) > 0).tolist())
    assert sorted(frames_with_mask) == [[False, False, False], [True, False, False]]
    report, _ = report_run(result.folder, tmp_path / "again.html")
    assert report.is_file()

    assert execute("matte clip --model run --mask red/000.png --alpha alpha/") == 0
    state = states[0]
    mask = torch.from_numpy(masks["red"][0])[None, None] / 255
    differences = []
    for number, frame in enumerate(frames):
        src = torch.from_numpy(frame).permute(2, 0, 1)[None] / 255
        expected, state = net(src, mask, state)
        mask = torch.zeros_like(mask)  # only the first frame has one
        alpha = cv2.imread(f"alpha/{number:03d}.png", 0) / 255
        differences.append(np.abs(alpha - expected[0, 0].numpy()).mean())
    assert max(differences) < 0.01

    assert execute("export run --size 64x96 --out follower.onnx") == 0
    assert ExportedNetwork(tmp_path / "follower.onnx").mask == "first"
    assert load_model("run").mask == "first"

    (tmp_path / "tree" / "set" / "squares").mkdir(parents=True)
    (tmp_path / "red").rename("tree/set/squares/pha")
    assert "--weights" in refused(capsys, "evaluate run --data clip")
    (tmp_path / "clip").rename("tree/set/squares/com")
    assert execute("evaluate run --data tree --json scores.json") == 0
    scores = json.loads(Path("scores.json").read_text())
    assert scores["rows"][0]["metrics"]["mad"] < 20

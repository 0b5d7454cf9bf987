"""Tests of benchmarks/claims.py, with stand-ins for its runs."""

import json

import numpy as np
import pytest

from ptq4vm.video import open_frames, open_writer

GAINS = {"biq_gac": [0.5, 0.8], "biq_ofa": [0.5, 0.8]}
"""Error of some rows, by seed, relative to that of the others."""


def write_scores(row, error):
    row.parent.mkdir(parents=True, exist_ok=True)
    metrics = ("mad", "dtssd", "mad_to_float", "dtssd_to_float")
    clips = {clip: {name: [error * clip] * 2 for name in metrics} for clip in (1, 4)}
    row.with_suffix(".frames.json").write_text(json.dumps(clips))


@pytest.fixture
def videos(tmp_path):
    (tmp_path / "clips").mkdir()
    with open_writer(tmp_path / "clips" / "fade.mp4", (48, 64)) as writer:
        for level in range(0, 140, 20):
            writer.write(np.full((48, 64, 3), level, np.uint8))
    return tmp_path / "clips"


def test_rows_are_compared_within_each_seed(script, document, tmp_path, monkeypatch, videos):
    line = f"--root {tmp_path} --videos clips --others x --seeds 0 1 --output {tmp_path}/runs"
    claims = script("claims", line)
    configs = {}

    def quantize(config, output, jobs):
        configs[output.name] = config
        seed = config["data"]["seed"]
        write_scores(output / "float", 1.0)
        write_scores(tmp_path / "others" / "noise", 0.5)
        for name in config["rows"]:
            error = [2.0, 8.0][seed] * GAINS.get(name, [1, 1])[seed]
            write_scores(output / config["bits"][0].lower() / name, error)
            write_scores(tmp_path / "others" / f"{output.name}-{name}", error)
        return output

    monkeypatch.setattr("common.quantize", quantize)
    monkeypatch.setattr(claims, "score_others", lambda *_: tmp_path / "others")
    text = document("results.md", "ablation")
    claims.main()
    rows = {
        line.split(" | ")[0][2:]: line.split(" | ")[1:] for line in text.read_text().split("\n")
    }
    assert rows["BIQ"][::4] == ["4.00", "8.00"], "√(2 · 8), to float and to noise"
    # √(0.5 · 0.8) is 0.632, and Student's t of two seeds 12.7.
    assert rows["BIQ + GAC"][:2] == ["2.53", "-97 to +1153"]
    assert rows["BIQ + GAC + OFA"][:2] == ["2.53", "+0 to +0"], "against GAC alone"
    start = configs["motion-1"]["rows"]["biq"]["checkpoint"]
    assert start == str(tmp_path / "runs" / "ablation-1" / "w4a4" / "biq.safetensors")


def test_videos_are_sped_up(script, tmp_path, videos):
    script("claims").speed_up(videos, tmp_path / "hasty")
    (clip,) = (tmp_path / "hasty").iterdir()
    assert [frame.mean() for frame in open_frames(clip)] == pytest.approx([0, 60, 120], abs=3)

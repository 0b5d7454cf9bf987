"""Test of the benchmarks of live matting and of working sizes."""

import re
import shutil

import numpy as np
import pytest

from ptq4vm.video import open_writer


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_both_tables_are_written(script, document, tmp_path, monkeypatch, capsys):
    with open_writer(tmp_path / "truth/clip/com/", (48, 64)) as writer:
        for frame in np.random.default_rng(0).integers(0, 255, (3, 48, 64, 3), np.uint8):
            writer.write(frame)
    shutil.copytree(tmp_path / "truth/clip/com", tmp_path / "truth/clip/pha")
    page = document("results.md", "live")
    options = f"--videos {tmp_path}/truth/clip/com --truth {tmp_path}/truth --threads 1"
    speed = script("speed", f"--tables live working_size --seconds 3 {options}")
    monkeypatch.setattr(speed.real_time, "SIZE", (72, 128))
    monkeypatch.setattr(speed.real_time, "BACKGROUNDS", ["blur"])
    monkeypatch.setattr(speed.real_time, "SIDES", [128, 64])
    speed.main()
    assert re.search(r"\| blur \| \d+ \| \d+ \| \d+ \|", page.read_text())
    table = capsys.readouterr().out
    assert re.search(r"\| quantized, 128 \| \d+ \| [\d.]+ \| 0\.0 \| [\d.]+ \|", table), "the same"
    assert "| quantized, 64 |" in table

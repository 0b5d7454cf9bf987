"""Test of exported models in FFmpeg's own filter, by the command in docs/runtimes.md."""

import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
import tiny
import torch
from other_programs import from_conda_forge, run

from ptq4vm.deploy import ExportOptions, export
from ptq4vm.video import open_frames

PAGE = Path(__file__).parents[3] / "docs" / "runtimes.md"
HEIGHT, WIDTH = 64, 96
"""With small frames, FFmpeg's first run is on memory that isn't black: see `fit_ffmpeg`."""


def has_openvino(ffmpeg):
    """Return whether an FFmpeg has the filter with OpenVINO."""
    command = [ffmpeg, "-hide_banner", "-h", "filter=dnn_processing"]
    return b"openvino" in subprocess.run(command, capture_output=True).stdout


@pytest.fixture
def ffmpeg(tmp_path):
    """Return the user's FFmpeg, or that of conda-forge if it lacks OpenVINO."""
    installed = shutil.which("ffmpeg")
    if installed and has_openvino(installed):
        yield installed
        return
    folder = from_conda_forge("ffmpeg", tmp_path / "ffmpeg")
    yield folder / "bin" / "ffmpeg"
    shutil.rmtree(folder)  # 0.6 GB


@pytest.mark.slow
@pytest.mark.stress
def test_ffmpeg_mattes(ffmpeg, tmp_path):
    torch.manual_seed(0)
    network = tiny.TinyMatting().eval()
    model = tmp_path / "matte.xml"
    export(network, HEIGHT, WIDTH, model, ExportOptions(stateful=True))
    clip = tmp_path / "clip.mkv"
    source = f"testsrc2=size={WIDTH}x{HEIGHT}:duration=0.2"
    run(ffmpeg, "-f", "lavfi", "-i", source, "-pix_fmt", "bgr0", "-c:v", "ffv1", clip)

    (filters,) = re.findall(r'"(\S+dnn_processing\S+)"', PAGE.read_text())
    filters = re.sub(r"scale=\d+:\d+", f"scale={WIDTH}:{HEIGHT}", filters)
    command = [ffmpeg, "-i", clip, "-vf", filters, "-f", "rawvideo", "-pix_fmt", "gray", "-"]
    pixels = run(*command, cwd=tmp_path)
    alphas = np.frombuffer(pixels, np.uint8).reshape(-1, HEIGHT, WIDTH)

    frames = np.stack([frame.copy() for frame in open_frames(clip)])
    src = torch.from_numpy(frames).permute(0, 3, 1, 2)[None] / 255
    with torch.no_grad():
        expected = network.unroll(src).pha[0, :, 0].numpy()
    assert len(alphas) == 5
    np.testing.assert_allclose(alphas / 255, expected, rtol=0, atol=1.01 / 255)
    assert expected.std() > 0.01

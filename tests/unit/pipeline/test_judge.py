"""Scores of exported models on held-out clips."""

import cv2
import numpy as np
import pytest
import tiny
import torch
from networks import export_every_size

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.matting import open_model
from ptq4vm.phases.matting_module import add_noise
from ptq4vm.phases.recording.camera_noise import mean_ratio
from ptq4vm.phases.recording.verdict import ClipScore
from ptq4vm.pipeline.judge import judge


@pytest.mark.slow
def test_the_verdict_is_that_of_a_plain_loop(tmp_path):
    frames = np.random.default_rng(0).integers(0, 256, (8, 40, 32, 3), np.uint8) // 8 + 100
    for name in ("a", "b"):
        (tmp_path / "clips" / name).mkdir(parents=True)
        for number, frame in enumerate(frames + (name == "a")):
            cv2.imwrite(str(tmp_path / "clips" / name / f"{number}.png"), frame[..., ::-1])
    torch.manual_seed(0)
    teacher, other = tiny.TinyMatting().eval(), tiny.TinyMatting().eval()
    teacher.head.weight.data *= 8  # so that noise changes alpha by whole grey levels
    files = [export_every_size(network, tmp_path / name / "model.onnx") for name, network in
             (("float", teacher), ("other", other))]  # fmt: skip
    data = VideoMattingDataModule(tmp_path / "clips", cache_dir=tmp_path / "cache")
    data.setup("test")
    data.evaluation_set.source.own_sizes = False
    (verdict,), (played,) = judge([open_model(files[1])], teacher, data, files[0])

    src = torch.from_numpy(frames).permute(0, 3, 1, 2)[None] / 255
    with torch.no_grad():
        runs = [(teacher, src), (teacher, add_noise(src, 0)), (other, src)]
        target, noisy, alpha = ((net.unroll(x).pha[0] * 255).round() for net, x in runs)

    def errors(alpha):
        error = alpha - target
        return torch.stack([error.abs().mean(), error.diff(dim=0).flatten(1).norm(dim=1).mean()])

    (clip,) = verdict.clips
    assert (clip.name, clip.frames, clip.size) == ("clips/b", 8, (40, 32))
    assert str(verdict.coverage) == "clips: 1 clip, 8 frames, 32×40, downsample ratio 1"
    assert abs(played.quantized[verdict.file].mean() - alpha.mean() / 255) < 0.005
    expected = (errors(alpha) / errors(noisy)).tolist()
    assert [clip.difference, clip.flicker] == pytest.approx(expected, rel=0.01)


def test_the_mean_is_geometric_and_skips_clips_without_people():
    clips = [ClipScore(str(x), 2, (4, 4), x, None) for x in (0.5, None, 8.0)]
    assert mean_ratio(clip.difference for clip in clips) == pytest.approx(2.0)
    assert mean_ratio(clip.flicker for clip in clips) is None

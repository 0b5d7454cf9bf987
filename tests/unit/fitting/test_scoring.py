import numpy as np
import pytest
import torch
from torch import Generator

from ptq4vm.errors import PTQ4VMError
from ptq4vm.fitting.matting_module import FloatMattes, NoisyFrames
from ptq4vm.metrics import dtssd, mad
from ptq4vm.models.base import MattingModel
from ptq4vm.phases import MattingModule
from ptq4vm.types import MattingClip


class Grey(MattingModel):
    """Network whose alpha is the mean of RGB."""

    name = "grey"

    def blocks(self):
        return ()

    def initial_state(self, src):
        return ()

    def forward_values(self, src, state):
        return {"fgr": src, "pha": src.mean(1, keepdim=True)}, ()


def test_float_mattes_that_clips_bring_are_scored_as_the_float_network_is():
    torch.manual_seed(0)
    src, pha = torch.rand(1, 5, 3, 8, 9), torch.rand(1, 5, 1, 8, 9)
    network = Grey()
    computed = MattingModule(network)
    stored = FloatMattes(network)
    for start, stop in ((0, 3), (3, 5)):
        part = slice(start, stop)
        mattes = src[:, part].mean(2, keepdim=True)
        clip = MattingClip(src[:, part], pha=pha[:, part], float_pha=mattes, name="a", start=start)
        computed.test_step(clip, 0)
        stored.test_step(clip._replace(src=torch.zeros_like(clip.src)), 0)
    assert stored.per_frame == computed.per_frame
    assert stored.per_frame["a"]["mad_to_float"] == [0.0] * 5
    with pytest.raises(PTQ4VMError, match="add_references"):
        stored.test_step(clip._replace(float_pha=None), 0)


def test_camera_noise_is_two_grey_levels_and_the_same_in_any_chunks():
    frames = np.random.default_rng(0).integers(0, 256, (5, 3, 8, 9))
    src = torch.from_numpy(frames).float()[None] / 255
    scores = []
    for parts in ([(0, 5)], [(0, 2), (2, 5)]):
        module = NoisyFrames(Grey())
        for start, stop in parts:
            part = src[:, start:stop]
            mattes = part.mean(2, keepdim=True)
            module.test_step(MattingClip(part, mattes, name="a", start=start, float_pha=mattes), 0)
        scores.append(module.per_frame)
    assert scores[0] == scores[1]
    assert scores[0]["a"].pop("fog_to_float") == [0.0] * 5  # there is no background

    levels = []
    for frame in range(5):
        generator = Generator().manual_seed(frame)
        levels.append(torch.randint(-2, 3, (1, 3, 8, 9), generator=generator)[0].numpy())
    assert set(np.unique(levels)) == {-2, -1, 0, 1, 2}
    noisy = np.clip(frames + levels, 0, 255)
    change = noisy.mean(1) / 255 - frames.mean(1) / 255
    mad_to_float = 1e3 * np.abs(change).mean((1, 2))
    dtssd_to_float = 1e2 * np.sqrt((np.diff(change, axis=0) ** 2).mean((1, 2)))
    assert scores[0]["a"] == {
        "float_alpha": pytest.approx(frames.mean((1, 2, 3)) / 255, rel=1e-4),
        "mad_to_float": pytest.approx(mad_to_float, rel=1e-4),
        "dtssd_to_float": pytest.approx([0, *dtssd_to_float], rel=1e-4),
    }


def test_frames_without_an_annotation_are_left_out():
    torch.manual_seed(0)
    src, pha = torch.rand(7, 3, 8, 9), torch.rand(7, 1, 8, 9)
    annotated = [1, 2, 6]
    sparse = torch.full_like(pha, torch.nan)
    sparse[annotated] = pha[annotated]
    module = MattingModule(Grey())
    for start, stop in ((0, 2), (2, 3), (3, 5), (5, 7)):
        part = slice(start, stop)
        clip = MattingClip(src[None, part], pha=sparse[None, part], name="a", start=start)
        module.test_step(clip, 0)
    preds = src.mean(1, keepdim=True)[annotated]
    expected_mad = mad(preds, pha[annotated])
    expected_dtssd = dtssd(preds, pha[annotated])  # from one annotated frame to the next
    assert module.per_frame["a"]["mad"] == pytest.approx(expected_mad.tolist())
    assert module.per_frame["a"]["dtssd"] == pytest.approx(expected_dtssd.tolist())
    mean = module._metrics_of(0, "truth").compute()["mad"]
    assert mean == pytest.approx(float(expected_mad.mean()))


def test_values_of_each_frame_are_kept_across_chunks():
    torch.manual_seed(0)
    module = MattingModule(Grey())
    clips = {
        name: (torch.rand(5, 3, 8, 9), torch.rand(5, 1, 8, 9), torch.rand(5, 1, 8, 9))
        for name in ("a", "b")
    }
    for name, (src, pha, float_pha) in clips.items():
        for start, stop in ((0, 3), (3, 5)):
            part = slice(start, stop)
            clip = MattingClip(
                src[None, part],
                pha=pha[None, part] if name == "a" else None,
                float_pha=float_pha[None, part],
                name=name,
                start=start,
            )
            module.test_step(clip, 0)
    assert list(module.per_frame["b"]) == ["dtssd_to_float", "fog_to_float", "mad_to_float"]
    for name, (src, pha, float_pha) in clips.items():
        preds = src.mean(1, keepdim=True)
        scores = module.per_frame[name]
        for suffix, target in (("", pha), ("_to_float", float_pha)):
            if f"mad{suffix}" in scores:
                assert scores[f"mad{suffix}"] == pytest.approx(mad(preds, target).tolist())
                assert scores[f"dtssd{suffix}"] == pytest.approx(dtssd(preds, target).tolist())
    assert set(module.per_frame["a"]) == {
        "mad",
        "mse",
        "grad",
        "conn",
        "dtssd",
        *module.per_frame["b"],
    }

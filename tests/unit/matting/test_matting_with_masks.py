"""Tests of models that take a mask, against the plain loop over frames."""

import cv2
import numpy as np
import pytest
import torch
from follower import STATES, Follower, Refiner, write_squares

from ptq4vm.deploy import ExportedNetwork, export_onnx
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting import (
    MatteOutputs,
    MatteSettings,
    clip,
    matte,
    matte_clips,
    matte_video,
    runner,
)
from ptq4vm.models import from_module, registry

pytestmark = pytest.mark.slow
FRAMES = 30
SIZE = (64, 96)


@pytest.fixture(scope="module")
def squares(tmp_path_factory):
    folder = tmp_path_factory.mktemp("squares")
    return folder, *write_squares(folder, FRAMES)


@pytest.fixture(scope="module")
def networks():
    torch.manual_seed(0)
    follower, refiner = Follower().eval(), Refiner().eval()
    states = [torch.zeros(1, STATES, 32, 48)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))
        return {
            "first": from_module(follower, SIZE, states, name="follower", mask="first"),
            "each": from_module(refiner, SIZE, name="refiner", mask="each"),
        }


@torch.no_grad()
def loop(network, frames, masks):
    """Return the levels of alpha by the network's own module, without ptq4vm."""
    net = {"first": Follower, "each": Refiner}[network.mask]().eval()
    net.load_state_dict(network.net.state_dict())
    height, width = frames.shape[1:3]
    states, alphas = [], []
    if network.mask == "first":
        states = [torch.zeros(1, STATES, height // 2, width // 2)]
    for number, (frame, mask) in enumerate(zip(frames, masks, strict=True)):
        src = torch.from_numpy(frame).permute(2, 0, 1)[None] / 255
        mask_input = torch.from_numpy(mask)[None, None] / 255
        if network.mask == "first" and number > 0:
            mask_input = torch.zeros_like(mask_input)
        result = net(src, mask_input, *states)
        pha, *states = result if isinstance(result, tuple) else (result,)
        alphas.append(255 * pha[0, 0].numpy())
    return np.stack(alphas)


def levels(folder):
    return np.stack([cv2.imread(str(path), 0) for path in sorted(folder.glob("*.png"))])


@pytest.mark.parametrize("runtime", ["openvino", "pytorch"])
@pytest.mark.parametrize("color", ["red", "blue"])
def test_the_person_in_the_mask_is_followed(runtime, color, squares, networks, tmp_path):
    folder, frames, masks = squares
    first = folder / color / "000.png"
    matte_video(networks["first"], folder / "clip", tmp_path / "a/", runtime=runtime, mask=first)
    alphas = levels(tmp_path / "a")
    np.testing.assert_allclose(alphas, loop(networks["first"], frames, masks[color]), atol=1)
    assert np.abs(alphas - masks[color].astype(float)).mean() < 0.02 * 255


@pytest.mark.parametrize("runtime", ["openvino", "pytorch"])
def test_a_long_video_resumes_with_the_state_of_its_finished_parts(
    runtime, squares, networks, tmp_path, monkeypatch
):
    folder, frames, masks = squares
    monkeypatch.setattr(clip, "PART", 8)
    monkeypatch.setattr(runner, "LEAD", 2)

    def stop(done, total):
        if done == 20:
            raise KeyboardInterrupt

    outputs = [(folder / "clip", MatteOutputs(tmp_path / "a/"))]
    settings = MatteSettings(runtime=runtime, mask=folder / "red" / "000.png", threads=2)
    with pytest.raises(KeyboardInterrupt):
        matte_clips(networks["first"], outputs, settings, stop)
    assert len(list(tmp_path.glob(".*/*.npz"))) == 2  # older states are removed
    counts = []
    matte_clips(networks["first"], outputs, settings, lambda done, _: counts.append(done))
    assert counts[0] == 17
    expected = loop(networks["first"], frames, masks["red"])
    np.testing.assert_allclose(levels(tmp_path / "a"), expected, atol=1)
    assert not list(tmp_path.glob(".*"))
    another_mask = MatteSettings(runtime=runtime, mask=folder / "blue" / "000.png", threads=2)
    (result,) = matte_clips(networks["first"], outputs, another_mask)
    assert result.report.frames == FRAMES  # matted again, not resumed


@pytest.mark.parametrize("use", ["first", "each"])
def test_frames_of_another_size_than_the_example(use, networks, tmp_path):
    frames, masks = write_squares(tmp_path, 3, size=(72, 130))
    mask = tmp_path / "red" / "000.png" if use == "first" else tmp_path / "red"
    matte_video(networks[use], tmp_path / "clip", tmp_path / "a/", runtime="openvino", mask=mask)
    expected = loop(networks[use], frames, masks["red"])
    np.testing.assert_allclose(levels(tmp_path / "a"), expected, atol=1)


def test_states_that_keep_their_size(squares, tmp_path, monkeypatch):
    folder, _, masks = squares
    monkeypatch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))
    follower = Follower().eval()
    states = [torch.zeros(1, STATES, 24, 40)]
    network = from_module(follower, (48, 80), states, name="own", own_size=True, mask="first")
    first = folder / "blue" / "000.png"
    for runtime in ("openvino", "pytorch"):
        matte_video(network, folder / "clip", tmp_path / runtime, runtime=runtime, mask=first)
    alphas = levels(tmp_path / "openvino")
    np.testing.assert_allclose(alphas, levels(tmp_path / "pytorch"), atol=1)
    assert np.abs(alphas - masks["blue"].astype(float)).mean() < 0.05 * 255


def test_a_cut_gives_a_warning_and_keeps_the_mask(squares, networks, tmp_path):
    folder, frames, masks = squares
    shots = np.concatenate([frames[:6], frames[6:16, ::-1] // 4])
    (tmp_path / "shots").mkdir()
    for number, frame in enumerate(shots):
        cv2.imwrite(str(tmp_path / "shots" / f"{number:03d}.png"), frame[..., ::-1])
    first = folder / "red" / "000.png"
    with pytest.warns(UserWarning, match="cut at frame 6"):
        report = matte_video(
            networks["first"], tmp_path / "shots", tmp_path / "a/", runtime="pytorch", mask=first
        )
    assert report.cuts == ()
    expected = loop(networks["first"], shots, masks["red"][:16])
    np.testing.assert_allclose(levels(tmp_path / "a"), expected, atol=1)


def test_masks_of_each_frame(squares, networks, tmp_path, monkeypatch):
    folder, frames, masks = squares
    monkeypatch.setattr(clip, "PART", 8)
    halves = tmp_path / "halves"
    halves.mkdir()
    for number, mask in enumerate(masks["red"]):
        cv2.imwrite(str(halves / f"{number:03d}.png"), mask[::2, ::2])
    expected = loop(networks["each"], frames, masks["red"])
    for place, tolerance in ((folder / "red", 1), (halves, 4)):
        matte_video(networks["each"], folder / "clip", tmp_path / "a/", mask=place)
        difference = np.abs(levels(tmp_path / "a") - expected)
        assert np.median(difference) <= 1
        assert difference.mean() < tolerance


def test_the_exported_model_has_the_mask(networks, tmp_path):
    exported = ExportedNetwork(export_onnx(networks["first"], *SIZE, tmp_path / "first.onnx"))
    assert exported.mask == "first"
    assert exported.description["format_version"] == 4
    src = torch.rand(1, 4, *SIZE)
    output = exported.forward_frame(src, exported.initial_state(src))
    expected = networks["first"].forward_frame(src, networks["first"].initial_state(src))
    torch.testing.assert_close(output.pha, expected.pha, rtol=0, atol=1e-5)
    assert torch.equal(output.fgr, src[:, :3])


def picture(path, mask):
    cv2.imwrite(str(path), mask)
    return path


def test_wrong_masks_are_told_before_the_first_frame(squares, networks, tmp_path):
    folder, _, masks = squares
    video, out = folder / "clip", tmp_path / "a/"
    red = masks["red"][0]

    def refused(use, mask, match):
        model = networks[use] if use else "rvm_mobilenetv3"
        with pytest.raises(PTQ4VMError, match=match):
            matte_video(model, video, out, mask=mask)
        assert not out.exists()

    refused("first", None, "--mask first.png")
    refused("each", None, "--mask masks.mp4")
    refused("first", tmp_path / "missing.png", r"missing\.png")
    refused("first", folder / "red", "red has 30")
    refused("first", picture(tmp_path / "wide.png", red[:20]), r"wide\.png has 96x20")
    refused("first", picture(tmp_path / "black.png", 0 * red), r"black\.png .* 0 of 255")
    refused("each", folder / "red" / "000.png", r"000\.png has 1 for the 30 frames")
    refused(None, folder / "red" / "000.png", "takes no mask")
    with pytest.raises(PTQ4VMError, match="red is an input"):
        matte_video(networks["each"], video, folder / "red", mask=folder / "red")
    with pytest.raises(PTQ4VMError, match="mask"):
        next(matte(networks["first"], iter([np.zeros((*SIZE, 3), np.uint8)])))
    clips = [(video, MatteOutputs(out)), (video, MatteOutputs(tmp_path / "b/"))]
    settings = MatteSettings(mask=folder / "red" / "000.png")
    with pytest.raises(PTQ4VMError, match="single clip"):
        matte_clips(networks["first"], clips, settings)

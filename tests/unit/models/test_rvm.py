"""Tests of RVM by itself, and against the authors' ONNX export in ONNX Runtime."""

import copy

import numpy as np
import onnxruntime
import pytest
import torch
from skimage import data
from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import partition, trace
from ptq4vm.graph.blocks import owns
from ptq4vm.models import RobustVideoMatting, create_model

FEATURES = {"mobilenetv3": (16, 24, 40, 960), "resnet50": (64, 256, 512, 2048)}
STATES = {"mobilenetv3": (16, 20, 40, 64), "resnet50": (16, 32, 64, 128)}
FAST = "fast_guided_filter"
PARAMETERS = {"mobilenetv3": 3_748_633, "resnet50": 26_890_461}


def calibrated(*args, **kwargs) -> RobustVideoMatting:
    """Create a random network with BatchNorm statistics estimated on noise."""
    torch.manual_seed(0)
    network = RobustVideoMatting(*args, **kwargs)
    with torch.no_grad():
        network.train()(torch.rand(2, 1, 3, 64, 64))
    return network.eval().requires_grad_(False)


@pytest.fixture(scope="module", params=FEATURES)
def network(request):
    return calibrated(request.param)


@pytest.mark.parametrize("size", [(64, 96), (45, 71), (33, 50), (17, 17)])
@pytest.mark.parametrize("ratio", [1.0, 0.5, 0.37])
@pytest.mark.slow
def test_shapes_at_any_size(network, size, ratio):
    network.downsample_ratio = ratio
    src = torch.rand(2, 3, *size)
    state = network.initial_state(src)
    values, new_state = network.forward_values(src, state)
    assert values["fgr"].shape == (2, 3, *size)
    assert values["pha"].shape == values["pha_unclamped"].shape == (2, 1, *size)
    assert [tensor.shape for tensor in state] == [tensor.shape for tensor in new_state]
    assert tuple(tensor.shape[1] for tensor in state) == STATES[network.variant]
    assert not any(tensor.any() for tensor in state)
    assert all(tensor.isfinite().all() for tensor in values.values())


@pytest.mark.parametrize("ratio", [0.29, 0.3, 0.125, 0.57, 0.7, 1 / 3])
def test_state_follows_the_rounding_of_the_resize(ratio):
    network = RobustVideoMatting(downsample_ratio=ratio)
    for side in range(32, 512):
        small = network.downsample(torch.zeros(1, 1, side, 9))
        assert network._small_size(torch.zeros(1, 1, side, 9)) == small.shape[-2:]


def test_encoder(network):
    network.downsample_ratio = 1.0
    count = sum(parameter.numel() for parameter in network.parameters())
    assert count == PARAMETERS[network.variant]
    src = torch.rand(1, 3, 64, 96).contiguous(memory_format=torch.channels_last)
    values, _ = network.forward_values(src, network.initial_state(src))
    for level, channels in enumerate(FEATURES[network.variant], start=1):
        assert values[f"f{level}"].shape == (1, channels, 64 >> level, 96 >> level)
    backbone = network.backbone
    x = network._normalize(src)
    if network.variant == "mobilenetv3":
        x = backbone.features(x)
    else:
        x = backbone.relu(backbone.bn1(backbone.conv1(x)))
        x = nn.functional.max_pool2d(x, 3, 2, 1)
        for layer in (backbone.layer1, backbone.layer2, backbone.layer3, backbone.layer4):
            x = layer(x)
    assert torch.equal(values["f4"], x)


@pytest.mark.parametrize("refiner", ["deep_guided_filter", FAST])
def test_refiners_work_at_the_frames_size(refiner):
    network = calibrated(refiner=refiner, downsample_ratio=0.5)
    src = torch.rand(1, 3, 47, 65)
    values, _ = network.forward_values(src, network.initial_state(src))
    assert values["pha_small"].shape == (1, 1, 23, 32)
    assert values["pha_unclamped"].shape == (1, 1, 47, 65)
    assert values["residual"].shape == (1, 3, 47, 65)


def test_fast_refiner_reproduces_a_matte_that_is_linear_in_the_image():
    src = torch.rand(1, 3, 48, 64)
    small = nn.functional.interpolate(src, scale_factor=0.5, mode="bilinear")
    small_residual = 0.5 * small
    small_pha = small.mean(1, keepdim=True)
    refiner = RobustVideoMatting(refiner=FAST).refiner
    residual, pha = refiner(src, small, small_residual, small_pha, torch.zeros(1))
    expected_residual = 0.5 * src
    expected_pha = src.mean(1, keepdim=True)
    inner = (..., slice(4, -4), slice(4, -4))
    torch.testing.assert_close(residual[inner], expected_residual[inner], atol=2e-2, rtol=0)
    torch.testing.assert_close(pha[inner], expected_pha[inner], atol=2e-2, rtol=0)


@pytest.mark.parametrize("ratio", [1.0, 0.5])
@pytest.mark.slow
def test_blocks(network, ratio):
    network = copy.deepcopy(network)
    network.downsample_ratio = ratio
    blocks = {block.name: block for block in partition(network)}
    states = {name: block.state for name, block in blocks.items() if block.state is not None}
    assert states == {"decode4": 3, "decode3": 2, "decode2": 1, "decode1": 0}
    assert list(blocks)[-1] == "compose"
    assert ("refiner" in blocks) == (ratio < 1)
    for layer in trace(network, torch.rand(1, 3, 32, 32)):
        assert sum(owns(block, layer.name) for block in blocks.values()) == 1


def test_replaced_layers_of_a_copy_are_used():
    network = calibrated()
    src = torch.rand(1, 1, 3, 32, 32)
    before = network(src).pha
    changed = copy.deepcopy(network)
    changed.project_mat.conv = nn.Conv2d(16, 4, 1)
    with torch.no_grad():
        assert not torch.equal(changed(src).pha, before)
    assert torch.equal(network(src).pha, before)


def test_inputs_are_left_alone_and_gradients_flow():
    network = calibrated(downsample_ratio=0.5).requires_grad_(True)
    src = torch.rand(1, 3, 32, 48)
    state = tuple(torch.rand_like(tensor) for tensor in network.initial_state(src))
    inputs = (src, *state)
    copies = [tensor.clone() for tensor in inputs]
    for tensor in inputs:
        tensor.requires_grad_()
    values, _ = network.forward_values(src, state)
    (values["pha_unclamped"].sum() + values["fgr"].sum()).backward()
    for tensor, before in zip(inputs, copies, strict=True):
        assert torch.equal(tensor, before)
        assert tensor.grad is not None
        assert tensor.grad.isfinite().all()
    unused = {name for name, parameter in network.named_parameters() if parameter.grad is None}
    assert unused == {"project_seg.conv.weight", "project_seg.conv.bias"}


def test_unroll_in_two_parts_equals_one():
    network = calibrated()
    src = torch.rand(1, 4, 3, 32, 32)
    whole = network(src)
    first = network(src[:, :2])
    second = network(src[:, 2:], first.state)
    torch.testing.assert_close(torch.cat([first.pha, second.pha], 1), whole.pha)


@pytest.mark.parametrize("ratio", [0, -0.5, 1.5, float("nan"), True, "0.5"])
def test_bad_ratio(ratio):
    with pytest.raises(PTQ4VMError, match=r"downsample_ratio in \(0, 1\]"):
        RobustVideoMatting(downsample_ratio=ratio)


def test_bad_choices_and_frames_that_vanish():
    with pytest.raises(PTQ4VMError, match=r"variant .*mobilenetv3.*'vgg'"):
        RobustVideoMatting(variant="vgg")
    with pytest.raises(PTQ4VMError, match=r"refiner .*fast_guided_filter.*'none'"):
        RobustVideoMatting(refiner="none")
    network = RobustVideoMatting(downsample_ratio=0.01)
    with pytest.raises(PTQ4VMError, match="at least one pixel"):
        network.initial_state(torch.zeros(1, 3, 64, 64))


@pytest.fixture(scope="module")
def frames():
    """Create five frames of a moving person, (5, 3, 270, 333): odd size, not a multiple of 16."""
    picture = data.astronaut()[:270].transpose(2, 0, 1).astype(np.float32) / 255
    return np.stack([picture[:, :, 7 * t : 7 * t + 333] for t in range(5)])


def test_official_export_over_five_frames(official_weights, frames):
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(official_weights, options)
    network = create_model("rvm_mobilenetv3", official_weights, downsample_ratio=0.5)
    official_state = [np.zeros((1, 1, 1, 1), np.float32)] * 4
    state = network.initial_state(torch.from_numpy(frames[:1]))
    for frame in frames:
        inputs = dict(zip(("r1i", "r2i", "r3i", "r4i"), official_state, strict=True))
        inputs["src"] = frame[None]
        inputs["downsample_ratio"] = np.array([0.5], np.float32)
        official_fgr, official_pha, *official_state = session.run(None, inputs)
        fgr, pha, state = network.forward_frame(torch.from_numpy(frame[None]), state)
        np.testing.assert_allclose(fgr, official_fgr, rtol=0, atol=1e-4)
        np.testing.assert_allclose(pha, official_pha, rtol=0, atol=1e-4)
        for tensor, official_tensor in zip(state, official_state, strict=True):
            np.testing.assert_allclose(tensor, official_tensor, rtol=0, atol=1e-3)
    assert 0.1 < float(pha.mean()) < 0.9, "a matte of a person, not an empty one"


def test_official_weights_without_the_learned_refiner(official_weights, frames):
    deep = create_model("rvm_mobilenetv3", official_weights, downsample_ratio=0.5)
    fast = create_model(deep.name, official_weights, downsample_ratio=0.5, refiner=FAST)
    src = torch.from_numpy(frames[:1])[None]
    difference = deep(src).pha - fast(src).pha
    assert float(difference.abs().mean()) < 0.02

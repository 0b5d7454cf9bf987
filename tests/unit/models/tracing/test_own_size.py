"""Tests of networks that work at one frame size and are given frames of any size."""

import pytest
import torch
from torch import nn
from torch.nn.functional import interpolate
from windows import WindowMatting

from ptq4vm.graph import (
    load_quantized,
    partition,
    quantize_network,
    quantized_layers,
    save_quantized,
)
from ptq4vm.models import from_module
from ptq4vm.quantizers import QConfig, activation_quantizers, observing

pytestmark = pytest.mark.slow

SIZE = (40, 56)


class FixedPositions(nn.Module):
    """Network with an embedding for each of its pixels, and a recurrent state."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(4, 4, 1)
        self.positions = nn.Parameter(torch.randn(1, 4, *SIZE))

    def forward(self, src, state):
        x = self.conv(torch.cat([src, state], 1)) + self.positions
        fgr = x[:, :3].sigmoid()
        pha = x[:, 3:].sigmoid()
        state = x[:, 3:].tanh()
        return fgr, pha, state


def resized(x, size=SIZE):
    return interpolate(x, size, mode="bilinear")


@pytest.fixture(scope="module")
def windows():
    torch.manual_seed(0)
    net = WindowMatting().eval()
    return net, from_module(net, SIZE, name="windows", own_size=True)


@pytest.mark.parametrize("size", [SIZE, (80, 64), (24, 30)])
@torch.no_grad()
@pytest.mark.slow
def test_frames_of_any_size(windows, size):
    net, network = windows
    src = torch.rand(2, 3, *size)
    output = network.forward_frame(src, ())
    torch.testing.assert_close(output.pha, resized(net(resized(src)), size))
    assert output.fgr is not None


def test_all_layers_are_quantized(windows):
    _, network = windows
    partition(network)
    layers = quantized_layers(quantize_network(network, QConfig()))
    names = ("embed", "windows.qkv", "windows.proj", "deformable.places", "head")
    assert list(layers) == [f"net.{name}" for name in names]


@pytest.mark.slow
def test_an_encoder_that_runs_twice_is_divided():
    network = from_module(WindowMatting(), SIZE, name="twice", own_size=True, max_layers=2)
    layers = [block.modules for block in network.blocks() if block.modules]
    assert layers == [
        ("net.embed",),
        ("net.windows.qkv", "net.windows.proj"),
        ("net.deformable.places", "net.head"),
    ]


@torch.no_grad()
def test_states_keep_their_size():
    net = FixedPositions().eval()
    network = from_module(net, SIZE, [torch.zeros(1, 1, *SIZE)], name="positions", own_size=True)
    frames = torch.rand(3, 2, 3, 64, 48)
    expected_state = torch.zeros(2, 1, *SIZE)
    state = network.initial_state(frames[0])
    for frame in frames:
        small_fgr, small_pha, expected_state = net(resized(frame), expected_state)
        fgr, pha, state = network.forward_frame(frame, state)
        torch.testing.assert_close(fgr, resized(small_fgr, (64, 48)))
        torch.testing.assert_close(pha, resized(small_pha, (64, 48)))
        torch.testing.assert_close(state[0], expected_state)


@torch.no_grad()
@pytest.mark.slow
def test_a_checkpoint_of_a_small_trace_loads_into_a_larger_one(tmp_path):
    torch.manual_seed(0)
    net = WindowMatting().eval()
    qconfig = QConfig(range_method="minmax")
    small = quantize_network(from_module(net, SIZE, name="sized", own_size=True), qconfig)
    src = torch.rand(2, 3, 80, 112)
    with observing(activation_quantizers(small)):
        small.forward_frame(src, ())
    for layer in quantized_layers(small).values():
        layer.fix_()
    save_quantized(small, qconfig, tmp_path / "small.safetensors", {})
    large = from_module(net, (80, 112), name="sized", own_size=True)
    with pytest.warns(UserWarning, match=r"works at \(80, 112\)"):
        loaded, _ = load_quantized(tmp_path / "small.safetensors")
    assert loaded.example_size == (80, 112)
    pha = large.forward_frame(src, ()).pha
    assert (loaded.forward_frame(src, ()).pha - pha).std() < 0.1 * pha.std()


class Loop(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 1, 1)

    def forward(self, src):
        return torch.cat([self.conv(src[index, None]) for index in range(src.shape[0])])


@pytest.mark.parametrize("own_size", [False, True])
@pytest.mark.slow
def test_a_loop_over_the_batch_is_traced_for_one_frame(own_size):
    """As in BEN2."""
    net = Loop()
    network = from_module(net, SIZE, name="loop", own_size=own_size)
    for batch in (1, 3):
        src = torch.rand(batch, 3, *SIZE)
        torch.testing.assert_close(network.forward_frame(src, ()).pha, net(src))

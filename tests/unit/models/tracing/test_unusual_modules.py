"""Converted models, overridden methods, and weights with several readers."""

import copy
from multiprocessing.reduction import ForkingPickler

import numpy as np
import pytest
import torch
from networks import calibrated
from safetensors.torch import save_file
from torch import fx, nn
from torch.nn import functional as F

from ptq4vm.deploy.layers.folded_scales import fold_input_scales_
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import fold_batch_norm_, quantize_network, quantized_layers
from ptq4vm.models import create_model, from_module
from ptq4vm.models.weights import weights_checksum
from ptq4vm.quantizers import QConfig, disable_quantization
from ptq4vm.quantizers.saturation import largest_pair

SIZE = (32, 48)


def around(*modules):
    return nn.Sequential(nn.Conv2d(3, 4, 1), *modules, nn.Conv2d(4, 1, 1), nn.Sigmoid()).eval()


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


@torch.no_grad()
def assert_same_alpha(network, net, tolerance=1e-5):
    src = torch.rand(2, 3, *SIZE)
    expected = torch.cat([net(frame) for frame in src.split(1)])
    torch.testing.assert_close(network.forward_frame(src, ()).pha, expected, atol=tolerance, rtol=0)


@pytest.mark.parametrize("wrap", [lambda net: net, nn.Sequential])
def test_a_graph_module_can_be_copied(wrap):
    net = wrap(fx.symbolic_trace(around(nn.Upsample(scale_factor=1.0))))
    assert_same_alpha(copy.deepcopy(from_module(net, SIZE, name="graph")), net)


def test_an_empty_buffer_from_numpy_has_a_checksum():
    first, second = nn.Module(), nn.Module()
    first.register_buffer("roi", torch.from_numpy(np.zeros(0, np.float32)))
    second.register_buffer("roi", torch.zeros(0))
    assert weights_checksum(first) == weights_checksum(second)


class Converted(nn.Module):
    """Reads its settings from buffers, and takes one frame at a time."""

    def __init__(self):
        super().__init__()
        buffers = {
            "shape": [1, 4, *SIZE],
            "scales": [1.0, 2.0],
            "end": 48,
            "axes": [2],
            "gain": 2.0,
        }
        for name, values in buffers.items():
            self.register_buffer(name, torch.tensor(values))

    def forward(self, x):
        x = F.interpolate(x, scale_factor=self.scales.tolist())[..., : self.end]
        x = x.flip(int(self.axes.cpu().numpy()[0])) * self.gain
        return x if (self.shape == 0).any() else x.reshape(torch.Size(self.shape))


@pytest.mark.slow
def test_only_buffers_that_python_reads_become_constants(tmp_path):
    net, path = around(Converted()), tmp_path / "weights.safetensors"
    assert_same_alpha(from_module(net, SIZE, own_size=True, name="converted"), net)
    net[1].gain += 1
    save_file(net.state_dict(), path)
    assert_same_alpha(create_model("converted", path), net)
    net[1].axes += 1
    save_file(net.state_dict(), path)
    with pytest.raises(PTQ4VMError, match=r"1\.axes"):
        create_model("converted", path)


class Branches(nn.Module):
    def forward(self, x):
        return x if x.mean() > 0 else -x


@pytest.mark.parametrize("own_size", [False, True])
def test_own_size_is_advised_unless_it_was_given(own_size):
    with pytest.raises(PTQ4VMError, match=r"x\.mean") as error:
        from_module(around(Branches()), SIZE, own_size=own_size)
    assert ("own_size" in str(error.value)) != own_size


class Frozen(nn.Sequential):
    def train(self, mode=True):
        super().train(mode)
        self[1].weight.requires_grad = False  # of a BatchNorm, which is folded


def test_train_may_return_nothing_and_use_any_layer():
    net = Frozen(*around(nn.BatchNorm2d(4)))
    assert_same_alpha(fold_batch_norm_(from_module(net, SIZE)).eval(), net)


def test_sending_to_a_spawned_process_is_refused():
    with pytest.raises(PTQ4VMError, match="strategy ddp"):
        ForkingPickler.dumps([from_module(around(), SIZE)])


def test_a_layer_may_have_a_single_input():
    assert largest_pair(torch.tensor([[-128.0], [5.0]])).tolist() == [128, 5]
    net = around(nn.Conv2d(4, 1, 1), nn.Conv2d(1, 4, 1))
    network = calibrated(from_module(net, SIZE), QConfig(weight_range="safe"), SIZE)
    assert_same_alpha(network, net, tolerance=0.02)


class Reread(nn.Module):
    """Has a second branch, which is a function of the module and its input."""

    def __init__(self, branch, norm=nn.LayerNorm):
        super().__init__()
        self.conv, self.batch_norm = nn.Conv2d(4, 4, 1), nn.BatchNorm2d(4)
        self.norm, self.linear, self.tied = norm(4), nn.Linear(4, 4), nn.Conv2d(4, 4, 1)
        self.batch_norm.weight.data *= 3
        self.branch = branch

    def forward(self, x):
        y = self.batch_norm(self.conv(x))
        tokens = self.linear(self.norm(y.movedim(1, 3)))
        return y + tokens.movedim(3, 1) + self.tied(self.branch(self, x))


BRANCHES = {
    "none": lambda net, x: x,
    "tied": lambda net, x: x,
    "conv": lambda net, x: F.conv2d(x, net.conv.weight),
    "batch_norm": lambda net, x: x * net.batch_norm.weight[:, None, None],
    "norm": lambda net, x: x * net.norm.weight[:, None, None],
}


@pytest.mark.filterwarnings("ignore:.*stay in float")
@pytest.mark.parametrize("norm", [nn.LayerNorm, nn.RMSNorm])
@pytest.mark.parametrize("name", BRANCHES)
def test_folding_and_scaling_leave_other_readers_their_weights(name, norm):
    net = around(Reread(BRANCHES[name], norm))
    if name == "tied":
        net[1].tied.weight = net[1].conv.weight
    network = quantize_network(from_module(net, SIZE), QConfig(range_method="minmax"))
    layers = quantized_layers(network)
    for layer in layers.values():
        layer.scale_input_(torch.rand_like(layer.input_scale) + 0.1, layer.input_shift)
    with disable_quantization(layers.values()):
        fold_input_scales_(network)
        assert_same_alpha(network, net)
    assert layers["net.1.linear"].scales_input == (name == "norm")
    assert ("net.1.conv" in layers) == (name != "conv")

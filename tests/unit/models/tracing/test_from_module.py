"""Tests of the blocks that are cut out of any network, against the network itself."""

import copy
import threading

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torchvision.models.resnet import BasicBlock
from torchvision.ops import SqueezeExcitation

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import partition, run_blocks
from ptq4vm.models import create_model, from_module, registry
from ptq4vm.models.rvm_layers import ConvGRU

SIZE = (32, 48)


class Video(nn.Module):
    """Encoder, residual unit, squeeze-and-excitation and two recurrent states."""

    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(3, 8, 3, 2, 1), nn.BatchNorm2d(8), nn.ReLU())
        self.residual = BasicBlock(8, 8)
        depthwise = nn.Conv2d(8, 8, 3, padding=1, groups=8)
        self.excitation = nn.Sequential(depthwise, SqueezeExcitation(8, 2))
        self.deep, self.shallow = ConvGRU(8), ConvGRU(8)
        self.down = nn.Conv2d(8, 8, 3, 2, 1)
        self.head = nn.Conv2d(8, 4, 3, padding=1)

    def forward(self, src, h1, h2):
        x = self.excitation(self.residual(self.stem(src)))
        h2 = self.deep(self.down(x), h2)
        h1 = self.shallow(x + F.interpolate(h2, x.shape[2:], mode="bilinear"), h1)
        y = self.head(F.interpolate(x + h1, src.shape[2:], mode="bilinear"))
        return (src + y[:, :3]).clamp(0, 1), y[:, 3:].clamp(0, 1), h1, h2


STATES = (torch.zeros(1, 8, 16, 24), torch.zeros(1, 8, 8, 12))


@pytest.fixture
def net():
    net = Video()
    for module in net.modules():
        if isinstance(module, nn.BatchNorm2d):
            module.running_mean.normal_()
            module.running_var.uniform_(0.5, 2)
    return net.eval()


def frames_of(*shape):
    """Return random frames, (T, B, 3, H, W), in the memory format in which blocks get them."""
    return [x.contiguous(memory_format=torch.channels_last) for x in torch.rand(*shape, 3, *SIZE)]


def pha_of(network, frame):
    return network.forward_frame(frame, network.initial_state(frame)).pha


@pytest.mark.parametrize("max_layers", [1, 2, 5, 99])
@torch.no_grad()
@pytest.mark.slow
def test_blocks_reproduce_the_network(net, max_layers):
    before = copy.deepcopy(net.state_dict())
    network = from_module(net.train(), SIZE, STATES, name="video", max_layers=max_layers)
    assert net.training
    assert all(torch.equal(before[name], value) for name, value in net.state_dict().items())
    net.eval()
    assert not any(parameter.requires_grad for parameter in network.parameters())
    partition(network)
    frames = frames_of(4, 2)
    expected_state = [state.repeat(2, 1, 1, 1) for state in STATES]
    state = network.initial_state(frames[0])
    for frame in frames:
        expected_fgr, expected_pha, *expected_state = net(frame, *expected_state)
        fgr, pha, state = network.forward_frame(frame, state)
        assert torch.equal(fgr, expected_fgr)
        assert torch.equal(pha, expected_pha)
    src = torch.stack(frames, 1)
    values, _ = run_blocks(network.blocks(), {"src": src}, network.initial_state(frames[0]))
    torch.testing.assert_close(values["pha"][:, -1], expected_pha)
    assert {"pha_unclamped", "fgr"} <= values.keys()


@pytest.mark.slow
def test_units_stay_whole(net):
    network = from_module(net, SIZE, STATES, name="video", max_layers=3)
    blocks = network.blocks()
    block_of = {layer: block.name for block in blocks for layer in block.modules}
    assert block_of["net.residual.conv1"] == block_of["net.residual.conv2"]
    assert block_of["net.excitation.0"] == block_of["net.excitation.1.fc2"]
    assert block_of["net.deep.ih.0"] == block_of["net.deep.hh.0"]
    assert block_of["net.shallow.ih.0"] == block_of["net.shallow.hh.0"]
    assert [block.state for block in blocks if block.state is not None] == [0, 1]
    assert max(len(block.modules) for block in blocks) <= 3


@pytest.mark.slow
def test_other_sizes_of_frame(net):
    network = from_module(net, SIZE, STATES, name="video")
    frame = torch.rand(1, 3, 30, 50).contiguous(memory_format=torch.channels_last)
    states = (torch.zeros(1, 8, 15, 25), torch.zeros(1, 8, 8, 13))
    with torch.no_grad():
        _, expected_pha, *_ = net(frame, *states)
        assert torch.equal(network.unroll(frame[None]).pha[0], expected_pha)


def test_a_size_that_the_trace_does_not_cover_is_refused():
    class Fixed(nn.Module):
        def __init__(self):
            super().__init__()
            self.conv = nn.Conv2d(3, 1, 1)
            self.bias = nn.Parameter(torch.zeros(1, 1, *SIZE))

        def forward(self, src):
            return (self.conv(src) + self.bias).sigmoid()

    network = from_module(Fixed(), SIZE, name="fixed")
    with pytest.raises(PTQ4VMError, match=r"32 x 48.* 64 x 48"):
        network.unroll(torch.rand(1, 1, 3, 64, 48))


@pytest.mark.slow
def test_networks_that_are_registered(net):
    network = from_module(net, SIZE, STATES, name="video")
    created = create_model("video")
    (frame,) = frames_of(1, 1)
    with torch.no_grad():
        created.net.head.bias += 1.0
        changed_pha = pha_of(created, frame)
        assert not torch.equal(changed_pha, pha_of(network, frame))
        network.net.head.bias += 1.0
        assert torch.equal(changed_pha, pha_of(network, frame))
    from_module(net, SIZE, STATES, name="video")  # replaces it
    with pytest.raises(PTQ4VMError, match="modnet"):
        from_module(net, SIZE, STATES, name="modnet")


class WithBackground(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(6, 1, 1)

    def forward(self, src, bgr):
        return self.conv(torch.cat([src, bgr], 1)).sigmoid()


class Locked(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 1, 1)
        self.lock = threading.Lock()

    def forward(self, src):
        return self.conv(src).sigmoid()


class Branching(nn.Conv2d):
    def forward(self, src):
        x = super().forward(src)
        return x if x.sum() > 0 else -x


def plain():
    return nn.Conv2d(3, 1, 1)


REFUSED = {
    "grey": (lambda: nn.Conv2d(1, 1, 1), {}, "grey frames.*Other inputs"),
    "four channels": (lambda: nn.Conv2d(4, 1, 1), {}, "4 channels.*Other inputs"),
    "background": (WithBackground, {}, r"forward\(src, bgr\).*Other inputs"),
    "TorchScript": (torch.jit.ScriptModule, {}, "TorchScript.*load_state_dict"),
    "lock": (Locked, {}, "deepcopy .*TypeError"),
    "MattingModel": (lambda: create_model("modnet"), {}, "has its blocks already"),
    "branches": (
        lambda: Branching(3, 1, 1), {}, r"test_from_module\.py, line \d+: return x if .*own_size"
    ),
    "two maps": (lambda: nn.Conv2d(3, 2, 1), {}, r"pha .*\(1, 2, 32, 48\).*outputs"),
    "outputs": (plain, {"outputs": lambda out: out["out"]}, "outputs .*a Tensor"),
    "text": (plain, {"outputs": lambda _: "no"}, "got str.*outputs"),
    "three": (plain, {"outputs": lambda x: (x, x, x)}, "got 3 values"),
    "frame": (plain, {"inputs": torch.rand(3, 32, 48)}, r"\(1, 3, H, W\), got \(3, 32"),
    "no width": (plain, {"inputs": (32, 0)}, "example frame or its height"),
    "state": (plain, {"states": (STATES[0] + 1,)}, "states of zeros"),
    "max_layers 0": (plain, {"max_layers": 0}, "max_layers of at least 1"),
    "max_layers -1": (plain, {"max_layers": -1}, "max_layers of at least 1"),
    "max_layers 2.5": (plain, {"max_layers": 2.5}, "max_layers of at least 1"),
}  # fmt: skip


@pytest.mark.filterwarnings("ignore:Using a non-tuple sequence")
@pytest.mark.parametrize(("make", "options", "message"), REFUSED.values(), ids=REFUSED)
def test_what_is_refused(make, options, message, capsys):
    with pytest.raises(PTQ4VMError, match=message):
        from_module(make(), **{"inputs": SIZE, "name": "refused", **options})
    assert "def forward" not in capsys.readouterr().err  # torch's graph, which may have pages
    assert "refused" not in registry._FACTORIES


class OwnStates(nn.Module):
    """Makes its state for the first frame, as the class of RVM's authors does."""

    def __init__(self):
        super().__init__()
        self.encode = nn.Conv2d(3, 4, 3, 2, 1)
        self.remember = nn.Conv2d(8, 4, 3, padding=1)
        self.decode = nn.Conv2d(4, 4, 1)

    def forward(self, src, state=None, downsample_ratio=1):
        x = self.encode(src).relu()
        state = torch.zeros_like(x) if state is None else state
        state = self.remember(torch.cat([x, state], 1)).tanh()
        mattes = nn.functional.interpolate(self.decode(state), src.shape[2:], mode="bilinear")
        fgr, pha = mattes.sigmoid().split([3, 1], 1)
        return [fgr, pha, state]


def test_a_network_that_makes_its_states_needs_no_others():
    net = OwnStates()
    network = from_module(net, SIZE, name="own_states")
    expected_state, state = None, network.initial_state(torch.rand(1, 3, *SIZE))
    for frame in torch.rand(3, 1, 3, *SIZE):
        fgr, pha, expected_state = net(frame, expected_state)
        output = network.forward_frame(frame, state)
        state = output.state
        torch.testing.assert_close(output.pha, pha)
        torch.testing.assert_close(output.fgr, fgr)
    torch.testing.assert_close(state, (expected_state,))

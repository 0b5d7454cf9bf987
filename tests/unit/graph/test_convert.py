import copy
from functools import partial

import onnx
import pytest
import torch
from onnx import helper, numpy_helper
from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import (
    block_layers,
    fold_batch_norm_,
    network_cost,
    partition,
    quantize_network,
    quantized_layers,
    run_block,
    run_blocks,
    trace,
)
from ptq4vm.models import Block, MattingModel, create_model
from ptq4vm.quantizers import NoRounding, QConfig, activation_quantizers, observing
from ptq4vm.settings.targets import TARGETS

NAME = "rvm_mobilenetv3"


def randomized(name=NAME, **arguments):
    """Create a network with random BatchNorm statistics."""
    torch.manual_seed(0)
    network = create_model(name, **arguments)
    for module in network.modules():
        if isinstance(module, nn.BatchNorm2d):
            module.running_mean.uniform_(-0.1, 0.1)
            module.running_var.uniform_(0.5, 1.5)
    return network


@pytest.mark.parametrize(
    ("name", "ratio"),
    [
        ("rvm_mobilenetv3", 1.0),
        ("rvm_mobilenetv3", 0.5),
        pytest.param("rvm_resnet50", 1.0, marks=pytest.mark.slow),
    ],
)
def test_folding_batch_norm_changes_nothing(name, ratio):
    # In float64, rounding errors are negligible.
    network = randomized(name, downsample_ratio=ratio).double()
    folded = fold_batch_norm_(copy.deepcopy(network))
    assert not any(isinstance(module, nn.BatchNorm2d) for module in folded.modules())
    src = torch.rand(1, 2, 3, 96, 64, dtype=torch.float64)
    with torch.no_grad():
        torch.testing.assert_close(folded.unroll(src), network.unroll(src), rtol=1e-9, atol=1e-9)


def test_depthwise_layers_may_have_a_grid_for_each_channel():
    qconfig = QConfig(depthwise_granularity="per_channel", range_method="minmax")
    network = quantize_network(randomized(), qconfig)
    for layer in quantized_layers(network).values():
        channels = layer.geometry.groups if layer.geometry.groups > 1 else 1
        assert layer.input_quantizer.scale.numel() == channels
    with pytest.raises(PTQ4VMError, match="placement deploy"):
        QConfig(placement="paper", depthwise_granularity="per_channel")


@pytest.mark.parametrize(("name", "count"), [("rvm_mobilenetv3", 78), ("rvm_resnet50", 69)])
def test_every_executed_layer_is_quantized_and_lies_in_one_block(name, count, monkeypatch):
    network = quantize_network(randomized(name), QConfig("W4A8", range_method="minmax"))
    layers = quantized_layers(network)
    assert layers.keys() == {layer.name for layer in trace(network, torch.rand(1, 3, 64, 64))}
    assert not any(name.startswith(("refiner", "project_seg")) for name in layers)
    # The first and last layer in the order of execution, not of definition.
    first = "backbone.conv1" if "resnet" in name else "backbone.features.0.0"
    wide = {name for name, layer in layers.items() if layer.weight_quantizer.spec.bits == 8}
    assert wide == {first, "project_mat.conv"}
    blocks = partition(network)
    owned = [block_layers(network, block) for block in blocks]
    assert sum(map(len, owned)) == len(layers) == count
    for names in owned:  # The gates of a GRU stay together.
        gates = {name.rsplit(".", 2)[1] for name in names if ".gru." in name}
        assert gates in (set(), {"ih", "hh"})
    without_aspp = tuple(block for block in blocks if block.name != "aspp")
    monkeypatch.setattr(network, "blocks", lambda: without_aspp)
    with pytest.raises(PTQ4VMError, match="aspp"):
        partition(network)


def test_two_values_of_one_name_are_refused(monkeypatch):
    network = randomized()
    polish = Block("polish", ("pha",), ("pha",), lambda pha: (pha.square(),))
    blocks = (*network.blocks(), polish)
    monkeypatch.setattr(network, "blocks", lambda: blocks)
    with pytest.raises(PTQ4VMError, match="'pha' for several"):
        partition(network)


def test_blocks_that_differ_from_the_forward_are_refused(monkeypatch):
    network = randomized()
    forward_frame = network.forward_frame

    def return_red_as_alpha(src, state):
        return forward_frame(src, state)._replace(pha=src[:, :1])

    monkeypatch.setattr(network, "forward_frame", return_red_as_alpha)
    with pytest.raises(PTQ4VMError, match="forward_frame"):
        partition(network)


@pytest.mark.parametrize("ratio", [1.0, 0.5])
def test_block_by_block_is_the_time_loop(ratio):
    network = randomized()
    network.downsample_ratio = ratio
    src = torch.rand(2, 3, 3, 66, 70)
    with torch.no_grad():
        state = tuple(torch.rand_like(x) for x in network.initial_state(src[:, 0]))
        values, state_sequences = run_blocks(network.blocks(), {"src": src}, state)
        for t in range(3):
            expected, state = network.forward_values(src[:, t], state)
            assert values.keys() == expected.keys()
            for name, value in expected.items():
                torch.testing.assert_close(values[name][:, t], value, rtol=0, atol=1e-4)
            for sequence, expected_state in zip(state_sequences, state, strict=True):
                torch.testing.assert_close(sequence[:, t], expected_state, rtol=0, atol=1e-5)


def test_paper_placement_quantizes_what_leaves_the_activation_function():
    qconfig = QConfig("W4A4", placement="paper", activation_grid="symmetric")
    network = quantize_network(randomized(), qconfig)
    layer = quantized_layers(network)["aspp.aspp1.0"]
    assert layer.input_quantizer is None
    assert isinstance(layer.activation, nn.ReLU)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"layer_bits": {"nowhere": "W8A8"}}, "nowhere"),
        ({"ignored_modules": ("nowhere",)}, "nowhere"),
        ({"ignored_modules": ("backbone", "aspp", "decoder", "project_mat")}, "ignored_modules"),
    ],
)
def test_names_that_do_not_fit_the_network_are_refused(change, message):
    with pytest.raises(PTQ4VMError, match=message):
        quantize_network(randomized(), QConfig(**change))


def test_small_layers_keep_8_bit_weights():
    qconfig = QConfig("W4A8", range_method="minmax", small_layers=0.05)
    network = quantize_network(randomized(), qconfig)
    layers = quantized_layers(network)
    counts = {name: layer.weight.numel() for name, layer in layers.items() if "_seg" not in name}
    wide = [name for name in counts if layers[name].weight_quantizer.spec.bits == 8]
    assert len(wide) == 41  # with the first and the last one
    sizes = [counts.pop(name) for name in wide]
    assert max(sizes) <= min(counts.values())
    assert sum(sizes) <= 0.0502 * (sum(sizes) + sum(counts.values()))
    assert quantize_network(randomized(), network.qconfig).qconfig == network.qconfig


def test_a_block_with_state_needs_one():
    block = Block("gru", ("x",), ("y",), lambda x, h: (x, h), state=0)
    with pytest.raises(PTQ4VMError, match="state"):
        run_block(block, [torch.rand(1, 2, 3)])


@pytest.mark.parametrize(
    # With placement paper, each ReLU is fused except the one after a residual addition.
    ("name", "placement"),
    [("rvm_resnet50", "paper"), ("rvm_mobilenetv3", "full")],
)
def test_without_quantizers_it_computes_the_float_network(name, placement):
    network = randomized(name)
    quantized = quantize_network(network, QConfig(placement=placement, range_method="minmax"))
    for layer in quantized_layers(quantized).values():
        layer.weight_quantizer.rounding = NoRounding()
        for quantizer in layer.activation_quantizers:
            quantizer.enabled = False
    src = torch.rand(1, 2, 3, 64, 64)
    with torch.no_grad():
        expected = network.unroll(src)
        output = quantized.unroll(src)
    torch.testing.assert_close(output.pha, expected.pha, rtol=1e-3, atol=1e-4)
    torch.testing.assert_close(output.state, expected.state, rtol=1e-3, atol=1e-4)


def test_full_placement_quantizes_each_tensor_once():
    network = quantize_network(randomized(), QConfig(placement="full"))
    layers = quantized_layers(network)
    relu = layers["backbone.features.2.block.0.0"]  # which feeds the depthwise convolution
    assert isinstance(relu.activation, nn.ReLU)
    assert relu.output_quantizer.spec.grid == "unsigned"
    assert layers["backbone.features.2.block.1.0"].input_quantizer is None
    swish = layers["backbone.features.7.block.0.0"]  # Hardswish is not fused: two grids
    assert swish.activation is None
    assert swish.output_quantizer.spec.grid == "affine"
    assert layers["backbone.features.7.block.1.0"].input_quantizer is not None
    assert layers["backbone.features.0.0"].output_quantizer is None, "its channels differ too much"
    assert layers["project_mat.conv"].output_quantizer is None, "alpha is not quantized"
    assert layers["aspp.aspp2.1"].output_quantizer is None, "nor is a gate"


def test_cost_of_the_float_network_matches_the_paper():
    cost = network_cost(create_model("rvm_mobilenetv3"), 288, 512)
    assert cost.macs == pytest.approx(4.5, abs=0.1)
    assert cost.bit_operations == pytest.approx(cost.macs * 1024)
    assert cost.effective_flops == pytest.approx(cost.macs)
    assert cost.size_mb == pytest.approx(14.9, abs=0.2)


def test_a_target_sets_what_it_executes():
    qconfig = QConfig("W4A8")
    fitted = {name: target.fit(qconfig) for name, target in TARGETS.items()}
    by_channel = QConfig("W4A8", depthwise_granularity="per_channel", weight_range="safe")
    assert fitted["openvino"] == TARGETS["openvino"].fit(by_channel) == by_channel
    by_tensor = partial(QConfig, "W4A8", depthwise_granularity="per_tensor")
    assert fitted["onnxruntime"] == fitted["litert"] == fitted["executorch"] == by_channel
    with_outputs = TARGETS["onnxruntime"].fit(QConfig("W4A8", placement="full"))
    assert with_outputs == by_tensor(placement="full", weight_range="safe")
    assert fitted["tensorrt"] == by_tensor(activation_grid="symmetric", weight_range="full")
    with pytest.raises(PTQ4VMError, match="depthwise_granularity"):
        TARGETS["tensorrt"].fit(by_channel)


class Tokens(MattingModel):
    """Network of a patch embedding, an inner module on tokens, and a head."""

    name = "tokens"

    def __init__(self, inner, flat=False):
        super().__init__()
        self.embed = nn.Conv2d(3, 8, 8, stride=8)
        self.inner = inner
        self.head = nn.Conv2d(8, 1, 1)
        self.flat = flat

    def initial_state(self, src):
        return ()

    def blocks(self):
        embed = Block("embed", ("src",), ("x",), self._embed, ("embed",))
        return embed, Block("mix", ("x", "src"), ("fgr", "pha"), self._mix, ("inner", "head"))

    def _embed(self, src):
        x = self.embed(src)
        return (x.flatten(2) if self.flat else x,)

    def _mix(self, x, src):
        x = self.inner(x.flatten(2).transpose(1, 2)).transpose(1, 2)
        x = self.head(x.unflatten(2, [side // 8 for side in src.shape[2:]])).sigmoid()
        return src, nn.functional.interpolate(x, src.shape[2:])


class SelfAttention(nn.MultiheadAttention):
    def forward(self, x):
        return super().forward(x, x, x)[0]


def test_linear_layers_are_quantized_and_counted():
    network = Tokens(nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 8))).eval()
    quantized = quantize_network(network, QConfig("W4A8", range_method="minmax"))
    layers = quantized_layers(quantized).items()
    bits = {name: layer.weight_quantizer.spec.bits for name, layer in layers}
    assert bits == {"embed": 8, "inner.0": 4, "inner.2": 4, "head": 8}
    traced = {layer.name: layer for layer in trace(network, torch.rand(1, 3, 64, 96))}
    tokens = 8 * 12
    assert {name: layer.macs // tokens for name, layer in traced.items()} == {
        "embed": 8 * 192, "inner.0": 8 * 16, "inner.2": 8 * 16, "head": 8,
    }  # fmt: skip
    assert traced["inner.0"].activation == "inner.1"
    assert traced["inner.2"].source == "inner.0"
    assert not any(layer.pooled for layer in traced.values())
    cost = network_cost(quantized, 64, 96)
    w8a8_macs = tokens * 8 * 193
    w4a8_macs = tokens * 2 * 8 * 16
    assert cost.bit_operations == pytest.approx(1e-9 * (8 * 8 * w8a8_macs + 4 * 8 * w4a8_macs))
    # A quarter of the MACs at W8A8, a sixth at W4A8.
    assert cost.effective_flops == pytest.approx(1e-9 * (w8a8_macs / 4 + w4a8_macs / 6))
    assert len(partition(quantized)) == 2


def test_what_cannot_be_seen_or_stored_is_refused():
    network = Tokens(SelfAttention(8, 2, batch_first=True)).eval()
    with pytest.raises(PTQ4VMError, match=r"nn.MultiheadAttention in 'inner'"):
        quantize_network(network, QConfig())
    qconfig = QConfig(range_method="minmax", ignored_modules=("inner",))
    assert set(quantized_layers(quantize_network(network, qconfig))) == {"embed", "head"}
    with pytest.raises(PTQ4VMError, match=r"x \(1, 8, 64\)"):
        partition(Tokens(nn.Linear(8, 8), flat=True).eval())


class OtherConvolutions(nn.Module):
    """Convolutions of one token, (B, N, 8)."""

    def __init__(self):
        super().__init__()
        self.line = nn.Conv1d(8, 8, 1)
        self.volume = nn.Conv3d(1, 1, 1)
        self.up = nn.ConvTranspose2d(8, 8, 1)

    def forward(self, x):
        x = self.line(x.transpose(1, 2))
        x = self.volume(x[:, None, None])[:, 0]
        return self.up(x.movedim(2, 1))[:, :, 0].transpose(1, 2)


def test_layers_that_stay_float_are_named_unless_they_are_ignored(recwarn):
    network = Tokens(OtherConvolutions()).eval()
    quantize_network(network, QConfig(ignored_modules=("inner",)))
    assert not recwarn.list
    names = r"inner\.line \(Conv1d\), inner\.volume \(Conv3d\), inner\.up \(ConvTranspose2d\)"
    with pytest.warns(UserWarning, match=f"float.*{names}"):
        quantized = quantize_network(network, QConfig())
    assert set(quantized_layers(quantized)) == {"embed", "head"}


# ---- weights as .pth with BatchNorm, and as ONNX with it folded ----------------------------------


def write_official_layout(network, path):
    """Write an ONNX file in the layout of RVM's official export.

    It contains the convolutions in order with BatchNorm folded; the loader reads nothing else.
    """
    folded = fold_batch_norm_(copy.deepcopy(network))
    nodes = []
    tensors = []
    for name, conv in folded.named_modules():
        if isinstance(conv, nn.Conv2d) and not name.startswith("project_seg"):
            inputs = ["src"]
            for part, parameter in (("weight", conv.weight), ("bias", conv.bias)):
                if parameter is not None:
                    tensor_name = f"{len(nodes)}_{part}"
                    inputs.append(tensor_name)
                    tensors.append(numpy_helper.from_array(parameter.detach().numpy(), tensor_name))
            nodes.append(helper.make_node("Conv", inputs, [f"{len(nodes)}"]))
    graph = helper.make_graph(nodes, "rvm", [], [], tensors)
    onnx.save(helper.make_model(graph), path)


@pytest.fixture(scope="module")
def networks(tmp_path_factory):
    """Return the same network from either format."""
    network = randomized()
    for module in network.modules():
        if isinstance(module, nn.BatchNorm2d):
            module.weight.data.uniform_(0.05, 2.0)
            module.bias.data.uniform_(-0.1, 1.0)
    folder = tmp_path_factory.mktemp("weights")
    torch.save(network.state_dict(), folder / "rvm.pth")
    write_official_layout(network, folder / "rvm.onnx")
    return [create_model(NAME, weights=folder / name) for name in ("rvm.pth", "rvm.onnx")]


QCONFIGS = [
    TARGETS["openvino"].fit(QConfig("W8A8")),
    TARGETS["openvino"].fit(QConfig("W4A8", weight_grid="affine")),
    TARGETS["openvino"].fit(QConfig("W4A4", weight_grid="affine")),
    QConfig("W4A4"),
]


def scales_of(layer):
    quantizers = (layer.weight_quantizer, *layer.activation_quantizers)
    return torch.cat([quantizer.scale.flatten() for quantizer in quantizers])


@pytest.mark.usefixtures("_coarse_ranges")
@pytest.mark.parametrize("qconfig", QCONFIGS)
@pytest.mark.slow
def test_weights_of_both_formats_give_the_same_quantized_network(networks, qconfig):
    src = torch.rand(1, 2, 3, 32, 48, generator=torch.Generator().manual_seed(0))
    layers = []
    for network in networks:
        quantized = quantize_network(network, qconfig)
        with torch.no_grad(), observing(activation_quantizers(quantized)):
            quantized.unroll(src)
        layers.append(quantized_layers(quantized))
    pth_layers, onnx_layers = layers
    assert list(pth_layers) == list(onnx_layers)
    for name, pth_layer in pth_layers.items():
        onnx_layer = onnx_layers[name]
        pth_codes = pth_layer.weight_quantizer.codes(pth_layer.weight)
        onnx_codes = onnx_layer.weight_quantizer.codes(onnx_layer.weight)
        assert torch.equal(pth_codes, onnx_codes)
        # The ONNX weights are folded again, into an identity BatchNorm of variance 1 - eps. In
        # float32 its factor is within half an ulp of 1: codes are equal, scales within 1e-7.
        torch.testing.assert_close(scales_of(pth_layer), scales_of(onnx_layer), rtol=1e-6, atol=0)

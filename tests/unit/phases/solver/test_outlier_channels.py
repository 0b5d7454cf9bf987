"""A small transformer with outlier channels, as trained ones have: calibrated, stored, exported."""

import copy
import json

import onnx
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.deploy.layers.folded_scales import fold_input_scales_
from ptq4vm.graph import (
    load_quantized,
    partition,
    quantize_network,
    quantized_layers,
    read_header,
    save_quantized,
)
from ptq4vm.graph.loading import fold_learned_
from ptq4vm.models import from_module, registry, weights_checksum
from ptq4vm.phases.biq.method import ReconstructionSettings, reconstruct_block
from ptq4vm.quantizers import QConfig

SIZE, WIDTH = (32, 32), 16
QCONFIG = QConfig("W8A8", weight_range="safe")


class Outliers(nn.Module):
    def __init__(self):
        super().__init__()
        self.patches = nn.Conv2d(3, WIDTH, 4, 4)
        self.norm, self.kept = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.q, self.k, self.v, self.up, self.down = (nn.Linear(WIDTH, WIDTH) for _ in range(5))
        self.head = nn.Linear(WIDTH, 16)
        with torch.no_grad():
            for loud, readers in [(self.norm, "qkv"), (self.kept, ["up"]), (self.up, ["down"])]:
                loud.weight[:2] *= 40
                for name in readers:
                    getattr(self, name).weight[:, :2] /= 40

    def forward(self, src):
        x = self.patches(4 * src - 2).flatten(2).mT
        y = self.norm(x)
        x = x + (self.q(y) @ self.k(y).mT).softmax(2) @ self.v(y)
        y = self.kept(x)
        x = x + self.down(self.up(y).relu()) + y / 100
        return nn.functional.pixel_shuffle(self.head(x).mT.unflatten(2, (8, 8)), 4).sigmoid()


def scenes(count, seed):
    generator = torch.Generator().manual_seed(seed)
    return torch.rand(count, 1, 3, *SIZE, generator=generator)


@pytest.fixture(scope="module")
def floats():
    torch.manual_seed(0)
    yield from_module(Outliers(), SIZE, name="outliers", own_size=True, max_layers=9)
    del registry._FACTORIES["outliers"]


def calibrate(floats, count=8, qconfig=QCONFIG, **settings):
    network, src = quantize_network(floats, qconfig), scenes(count, seed=1)
    block, *_ = partition(network)
    with torch.no_grad():
        targets = [x[:, None] for x in floats.blocks()[0].forward(src[:, 0])]
    reconstruct_block(block, network, [src], targets, ReconstructionSettings(**settings), steps=0)
    fold_learned_(network)
    return network


@pytest.fixture(scope="module")
def solved(floats):
    return calibrate(floats, rounding="solved", scale_inputs=True)


@torch.no_grad()
def difference(network, other):
    src = scenes(16, seed=2)
    return float((network.unroll(src).pha - other.unroll(src).pha).abs().mean())


def test_solving_beats_nearest_on_new_scenes_and_more_of_them_do_no_harm(floats, solved):
    nearest = difference(calibrate(floats, learn_rounding=False), floats)
    assert difference(solved, floats) < nearest / 2
    assert difference(calibrate(floats, rounding="solved"), floats) < 1.05 * nearest
    more = calibrate(floats, count=48, rounding="solved", scale_inputs=True)
    assert difference(more, floats) < 1.05 * difference(solved, floats)


def test_scales_are_folded_only_where_nothing_else_reads_the_tensor(solved):
    def scaled(network):
        return {name for name, layer in quantized_layers(network).items() if layer.scales_input}

    folded = copy.deepcopy(solved)
    fold_input_scales_(folded)
    assert {"net.q", "net.k", "net.v", "net.up", "net.down"} <= scaled(solved)
    assert scaled(solved) - scaled(folded) == {"net.q", "net.k", "net.v", "net.down"}
    assert difference(folded, solved) < 1e-5


def test_folding_leaves_one_weight_scale_per_tensor(floats):
    qconfig = QConfig("W8A8", weight_granularity="per_tensor")
    network = calibrate(floats, qconfig=qconfig, rounding="solved", scale_inputs=True)
    fold_input_scales_(network)
    layers = quantized_layers(network)
    assert layers["net.down"].scales_input
    assert len(layers["net.up"].weight_quantizer.scale.unique()) == 1


def test_the_checkpoint_and_the_export_compute_the_same(solved, tmp_path):
    save_quantized(solved, QCONFIG, tmp_path / "q.safetensors", {})
    assert difference(load_quantized(tmp_path / "q.safetensors")[0], solved) < 1e-6
    path = export_onnx(solved, *SIZE, tmp_path / "q.onnx", ExportOptions("openvino"))
    assert sum(node.op_type == "QuantizeLinear" for node in onnx.load(path).graph.node) <= 7
    frame = scenes(1, seed=3)[0]
    alpha = ExportedNetwork(path).forward_frame(frame, ()).pha
    assert (alpha - solved.forward_frame(frame, ()).pha).abs().mean() < 2e-4


def test_a_checkpoint_of_format_2_has_no_scales_of_linear_layers(floats, tmp_path):
    network, path = calibrate(floats, learn_rounding=False), tmp_path / "q.safetensors"
    save_quantized(network, QCONFIG, path, {})
    header = json.dumps({**read_header(path), "format_version": 2})
    tensors = {
        name: value.clone()
        for name, value in load_file(path).items()
        if not name.endswith(("input_scale", "input_shift")) or "patches" in name
    }
    save_file(tensors, path, {"ptq4vm": header})
    assert weights_checksum(load_quantized(path)[0]) == weights_checksum(network)


def test_a_state_dict_without_scales_of_linear_layers_loads(floats, solved):
    network, other = calibrate(floats, rounding="solved"), copy.deepcopy(solved)
    scaling = ("input_scale", "input_shift")
    other.load_state_dict(
        {k: x for k, x in network.state_dict().items() if not k.endswith(scaling)}
    )
    assert difference(other, network) == 0

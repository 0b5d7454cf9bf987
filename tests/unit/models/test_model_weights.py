"""Tests of weights files: those that fit, wherever the weights lie in them, and the others."""

import copy
import warnings
from argparse import Namespace
from collections import defaultdict, deque
from datetime import date
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from lightning.pytorch.utilities import AttributeDict
from torch import nn
from torch.optim.swa_utils import AveragedModel
from weight_files import NAME, save

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import create_model, load_weights, weights_checksum

BIAS = "project_mat.conv.bias"


def make_network(value=0.0):
    network = nn.Sequential(nn.Conv2d(3, 2, 1), nn.Conv2d(2, 1, 1))
    for parameter in network.parameters():
        nn.init.constant_(parameter, value)
    return network


def stored(prefix="", value=2.0):
    return {f"{prefix}{key}": tensor for key, tensor in make_network(value).state_dict().items()}


def value_in(path):
    """Load a file and return the one value that all weights have."""
    network = make_network()
    load_weights(network, path)
    (value,) = nn.utils.parameters_to_vector(network.parameters()).unique().tolist()
    return value


CONTENTS = {
    **{prefix: stored(prefix) for prefix in ("", "module.", "_orig_mod.", "module._orig_mod.")},
    "AveragedModel": AveragedModel(make_network(2.0)).state_dict(),
    **{
        key: {"epoch": 3, "optimizer": {"state": {}}, key: stored(), "best": 0.5}
        for key in ("state_dict", "model", "model_state_dict")
    },
    "beside a loss": {
        "state_dict": stored("model.") | {"loss.weight": torch.ones(3)},
        "optimizer_states": [{"state": {0: {"exp_avg": torch.ones(3)}}}],
    },
    "equal sets": {"model": stored(), "ema": stored()},
    "Lightning's average": {"current_model_state": stored("", 1.0), "state_dict": stored()},
    "wrapped parts": {
        name.replace("0.", "0._orig_mod.").replace("1.", "1._checkpoint_wrapped_module.module."): x
        for name, x in stored().items()
    },
    "among objects": {
        "state_dict": stored(),
        "hyper_parameters": AttributeDict(root=Path("clips"), loss=nn.L1Loss(), act=nn.ReLU),
        "options": Namespace(root=Path("clips"), day=date(2026, 1, 1), make=partial(int, "1")),
        "best": np.mean([1.0, 2.0]),
        "history": defaultdict(list, loss=[np.ones(2)], last=deque([1.0], maxlen=3)),
    },
    "a whole module": {"model": make_network(2.0)},
    "deep": {"trainer": {"student": stored("module.net.")}, "epoch": 3},
}


@pytest.mark.parametrize("name", ["WEIGHTS.PTH", "weights.pth.tar", "weights.Pt", "weights.ckpt"])
@pytest.mark.parametrize("content", CONTENTS.values(), ids=CONTENTS)
def test_weights_are_found(tmp_path, content, name):
    torch.save(content, tmp_path / name)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert value_in(tmp_path / name) == 2.0


@pytest.mark.parametrize(
    ("content", "names"),
    [
        ({"ema": stored(), "state_dict": stored("", 1.0)}, "ema, state_dict"),
        ({"model": stored(), "state_dict": stored("", 1.0)}, "model, state_dict"),
        ({"model": stored(), "ema": Namespace(shadow=make_network(1.0))}, "model, ema.shadow"),
        (stored("online_model.", 1.0) | stored("ema_model."), "online_model, ema_model"),
    ],
)
def test_different_sets_of_weights_are_refused(tmp_path, content, names):
    torch.save(content, tmp_path / "weights.pth")
    with pytest.raises(PTQ4VMError, match=names):
        value_in(tmp_path / "weights.pth")


def test_options_that_refer_to_their_parents(tmp_path):
    options = Namespace()
    options.data = Namespace(parent=options)
    torch.save({"options": options, "model": stored()}, tmp_path / "weights.pth")
    assert value_in(tmp_path / "weights.pth") == 2.0


def test_safetensors(tmp_path):
    path = save(stored("module."), tmp_path / "weights.SAFETENSORS")
    assert value_in(path) == 2.0
    save(stored("a.", 1.0) | stored("b."), path)
    with pytest.raises(PTQ4VMError, match="a, b"):
        value_in(path)


def test_what_is_missing_behind_a_prefix_is_named(tmp_path):
    state = stored("module.")
    del state["module.1.bias"]
    path = save({"model": state, "step": torch.tensor(3)}, tmp_path / "weights.pth")
    with pytest.raises(PTQ4VMError, match=r"1 missing: 1\.bias\)"):
        value_in(path)
    state = stored()
    state["module.1.bias"] = state.pop("1.bias")
    save(state, path)
    with pytest.raises(PTQ4VMError, match=r"1 unexpected: module\.1\.bias"):
        value_in(path)


def test_a_prefix_of_the_networks_own_stays(tmp_path):
    saved = nn.ModuleDict({"model": nn.Linear(2, 2)})
    loaded = nn.ModuleDict({"model": nn.Linear(2, 2)})
    load_weights(loaded, save(saved.state_dict(), tmp_path / "weights.pth"))
    assert torch.equal(loaded["model"].weight, saved["model"].weight)


def test_checksum_sees_one_value(network):
    changed = copy.deepcopy(network)
    assert weights_checksum(changed) == weights_checksum(network)
    assert len(weights_checksum(network)) == 16
    changed.project_mat.conv.bias.data[0] += 1e-3
    assert weights_checksum(changed) != weights_checksum(network)


def test_onnx_fills_everything(official_weights):
    first, second = create_model(NAME, official_weights), create_model(NAME, official_weights)
    assert weights_checksum(first) == weights_checksum(second)
    norm = first.get_submodule("aspp.aspp1.1")
    x = torch.randn(1, 128, 2, 2)
    torch.testing.assert_close(norm(x), x + norm.bias.view(1, -1, 1, 1))
    assert not first.project_seg.conv.weight.any()


def test_weights_of_the_other_variant(network, official_weights, tmp_path):
    resnet = create_model("rvm_resnet50")
    before = weights_checksum(resnet)
    path = save(network.state_dict(), tmp_path / "mobilenet.pth")
    with pytest.raises(PTQ4VMError, match=r"missing: backbone\.conv1.*looks like rvm_mobilenetv3"):
        load_weights(resnet, path)
    with pytest.raises(PTQ4VMError, match=r"82 convolutions.* rvm_mobilenetv3"):
        load_weights(resnet, official_weights)
    assert weights_checksum(resnet) == before
    with pytest.raises(PTQ4VMError, match="looks like rvm_resnet50"):
        load_weights(network, save(resnet.state_dict(), tmp_path / "resnet.safetensors"))


def test_keys_and_shapes(network, blank, tmp_path):
    state = network.state_dict() | {"surplus": torch.zeros(1)}
    del state[BIAS]
    state["project_mat.conv.weight"] = torch.zeros(5, 16, 1, 1)
    with pytest.raises(PTQ4VMError) as caught:
        load_weights(blank, save(state, tmp_path / "weights.pth"))
    message = str(caught.value)
    assert f"1 missing: {BIAS}" in message
    assert "1 unexpected: surplus" in message
    assert "(5, 16, 1, 1)" in message
    assert "(4, 16, 1, 1)" in message
    assert "looks like" not in message


def test_refiners(network, tmp_path):
    path = save(network.state_dict(), tmp_path / "deep.pth")
    fast = create_model(NAME, path, refiner="fast_guided_filter")
    with pytest.raises(PTQ4VMError, match="fast_guided_filter"):
        create_model(NAME, save(fast.state_dict(), tmp_path / "fast.pth"))


@pytest.mark.parametrize(
    "content", [[torch.zeros(1)], {"epoch": 3, "weights": {"a": 1}}, {1: torch.zeros(1)}]
)
def test_no_state_dict(tmp_path, content):
    torch.save(content, tmp_path / "weights.pth")
    with pytest.raises(PTQ4VMError, match=r"weights\.pth"):
        value_in(tmp_path / "weights.pth")


TENSORS = {
    "sparse": (torch.ones(4).to_sparse(), "sparse"),
    "csr": (torch.eye(4).to_sparse_csr(), "sparse"),
    "nested": (torch.nested.nested_tensor([torch.zeros(2), torch.zeros(2)]), "nested"),
    "meta": (torch.empty(4, device="meta"), "meta device and has no values"),
    "quantized": (torch.quantize_per_tensor(torch.zeros(4), 0.1, 0, torch.qint8), "quantized"),
    **{
        str(dtype): (torch.zeros(4, dtype=dtype), f"{dtype}, expected")
        for dtype in (torch.complex64, torch.float8_e4m3fn, torch.bool, torch.int8)
    },
    "nan": (torch.tensor([0, float("nan"), 0, 0]), "1 NaN or infinite values in"),
    "large": (torch.full((4,), 1e300, dtype=torch.float64), "4 NaN or infinite values in"),
    "expanded": (torch.zeros(1).expand(1 << 40), "another shape"),
}


@pytest.mark.parametrize(("tensor", "message"), TENSORS.values(), ids=TENSORS)
@pytest.mark.slow
def test_tensors_that_are_no_plain_floats(network, blank, tmp_path, tensor, message):
    before = weights_checksum(blank)
    path = save(network.state_dict() | {BIAS: tensor}, tmp_path / "weights.pth")
    with pytest.raises(PTQ4VMError, match=message) as caught:
        load_weights(blank, path)
    # PyTorch 2.16 refuses nested tensors itself, and names no tensor.
    assert BIAS in str(caught.value) or "_rebuild_nested_tensor" in str(caught.value)
    assert weights_checksum(blank) == before


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_floats_of_other_widths(network, blank, tmp_path, dtype):
    bias = network.project_mat.conv.bias.detach().to(dtype)
    load_weights(blank, save(network.state_dict() | {BIAS: bias}, tmp_path / "weights.pth"))
    assert torch.equal(blank.project_mat.conv.bias, bias.float())


def test_path(tmp_path):
    with pytest.raises(PTQ4VMError, match=r"weights\.pth"):
        value_in(tmp_path / "weights.pth")
    (tmp_path / "weights.bin").write_bytes(b"")
    with pytest.raises(PTQ4VMError, match=r"\.safetensors or \.onnx"):
        value_in(tmp_path / "weights.bin")


class Masked(nn.Module):
    """As attention in windows, whose mask is a part of the state."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(2, 2)
        self.register_buffer("mask", torch.tensor([0, -torch.inf]))


@pytest.mark.parametrize("wrap", [dict, lambda state: [state, 7], lambda state: {"net": state}])
def test_whatever_pytorch_loads_is_loaded(tmp_path, wrap):
    trained = Masked()
    torch.save(wrap(trained.state_dict()), tmp_path / "pytorch_model.bin")
    blank = Masked()
    load_weights(blank, tmp_path / "pytorch_model.bin")
    assert torch.equal(blank.linear.weight, trained.linear.weight)


def with_integers(indices):
    network = nn.Sequential(nn.Conv2d(3, 2, 1), nn.BatchNorm2d(2))
    network.register_buffer("indices", torch.tensor(indices))
    network.register_buffer("mask", torch.tensor(indices) > 5)
    return network


@pytest.mark.parametrize("dtype", [None, torch.float32, torch.float16])
def test_counters_and_indices_may_have_become_floats(tmp_path, dtype):
    trained = with_integers([3, 700])
    trained[1].num_batches_tracked += 100_000  # infinite in float16
    state = {name: tensor.to(dtype) for name, tensor in trained.state_dict().items()}
    torch.save(state, tmp_path / "a.pth")
    network = with_integers([0, 0])
    load_weights(network, tmp_path / "a.pth")
    assert (network.indices.tolist(), network.mask.tolist()) == ([3, 700], [False, True])
    assert torch.equal(network[0].weight, state["0.weight"].float())


@pytest.mark.parametrize("indices", [torch.tensor([3, 3.5]), torch.tensor([3, 2049]).half()])
def test_indices_that_floats_have_changed_are_refused(tmp_path, indices):
    network = with_integers([0, 0])
    torch.save({**network.state_dict(), "indices": indices}, tmp_path / "a.pth")
    with pytest.raises(PTQ4VMError, match="another shape or type: indices"):
        load_weights(network, tmp_path / "a.pth")

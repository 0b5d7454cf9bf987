"""Tests of networks as people have them: normed, pruned, in half precision, for other inputs."""

import copy
import sys
import warnings
from collections import OrderedDict
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune, spectral_norm, weight_norm

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import (
    fold_batch_norm_,
    load_quantized,
    partition,
    quantize_network,
    quantized_layers,
    save_quantized,
)
from ptq4vm.models import Block, MattingModel, create_model, from_module, registry
from ptq4vm.quantizers import QConfig, activation_quantizers, observing

STORED = Path(__file__).parents[2] / "data" / "earlier"
sys.path.insert(0, str(STORED))

import users_network  # noqa: E402

SIZE = (32, 48)


def small_network(change=lambda layer: layer, channels=3):
    first = change(nn.Conv2d(channels, 8, 3, padding=1))
    return nn.Sequential(first, nn.ReLU(), nn.Conv2d(8, 1, 1), nn.Sigmoid())


def pruned(layer):
    return prune.l1_unstructured(layer, "weight", 0.5)


REPARAMETRIZED = {
    "weight_norm": weight_norm,
    "spectral_norm": spectral_norm,
    "pruned": pruned,
    "compiled": lambda layer: torch.compile(layer, backend="eager"),
    "parametrized_weight_norm": parametrizations.weight_norm,
    "parametrized_spectral_norm": parametrizations.spectral_norm,
    "orthogonal": parametrizations.orthogonal,
}


class InContexts(nn.Module):
    """Network with parts in contexts of their own, as training code leaves them."""

    def __init__(self, enabled):
        super().__init__()
        self.enabled = enabled
        self.body = nn.Conv2d(3, 8, 3, padding=1)
        self.head = nn.Conv2d(8, 1, 1)

    def forward(self, src):
        with torch.autocast("cpu", enabled=self.enabled):
            x = self.body(src).relu()
        x = x.float()
        with torch.enable_grad():
            x = 2 * x
        return self.head(x).sigmoid()


class SamePadding(nn.Conv2d):
    """Convolution that pads by itself and holds its norm, as libraries of networks have them."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.norm = nn.BatchNorm2d(self.out_channels)

    def forward(self, x):
        x = nn.functional.pad(x, (1, 1, 1, 1))
        x = nn.functional.conv2d(x, self.weight, self.bias, self.stride, 0, 1, self.groups)
        return self.norm(x).relu()


class NormAndActivation(nn.BatchNorm2d):
    """BatchNorm that holds its activation, as libraries of networks have it."""

    def __init__(self, channels):
        super().__init__(channels)
        self.act = nn.ReLU(inplace=True)

    def forward(self, x):
        state = self.running_mean, self.running_var, self.weight, self.bias
        return self.act(nn.functional.batch_norm(x, *state, self.training, eps=self.eps))


class Standardized(nn.Conv2d):
    def forward(self, x):
        weight = self.weight - self.weight.mean((1, 2, 3), keepdim=True)
        return self._conv_forward(x, weight, self.bias)


class OtherLayers(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = SamePadding(3, 8, 3, stride=2)
        self.deep = SamePadding(8, 8, 3, groups=4, bias=False)
        self.weight = nn.Parameter(torch.rand(1, 8))
        self.register_buffer("blur", torch.full((1, 1, 3, 3), 1 / 9))

    def forward(self, src):
        x = self.deep(self.first(src)).movedim(1, 3)
        x = nn.functional.linear(x, self.weight).movedim(3, 1)
        return nn.functional.conv2d(x, self.blur, padding=1).sigmoid()


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Conv2d(3, 16, 8, stride=8)
        self.encode = nn.TransformerEncoderLayer(16, 2, 32, batch_first=True)
        self.head = nn.Linear(16, 64)

    def forward(self, src):
        x = self.embed(src)
        tokens = self.head(self.encode(x.flatten(2).transpose(1, 2)))
        maps = tokens.transpose(1, 2).unflatten(2, x.shape[2:])
        return nn.functional.pixel_shuffle(maps, 8).sigmoid()


class Recurrent(nn.Module):
    """Network with a recurrent layer over the pixels, which returns two values."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 8, 16, 16)
        self.scan = nn.GRU(8, 256, batch_first=True)

    def forward(self, src):
        x = self.conv(src)
        y, _ = self.scan(x.flatten(2).transpose(1, 2))
        y = y.transpose(1, 2).unflatten(2, x.shape[2:])
        return nn.functional.pixel_shuffle(y, 16).sigmoid()


class Assigned(nn.Module):
    """Network that assigns to parts of a tensor, and calls a layer twice."""

    def __init__(self):
        super().__init__()
        self.first = nn.Conv2d(3, 4, 3, padding=1)
        self.conv = nn.Conv2d(4, 4, 3, padding=1)
        self.last = nn.Conv2d(4, 4, 3, padding=1)

    def forward(self, src):
        x = self.first(src)
        x[:, 2:] = 0.5 * x[:, 2:]
        x.mul_(2.0)
        x = self.conv(self.conv(x).relu())
        return {"pha": self.last(x)[:, :1].sigmoid()}


class Branch(nn.Module):
    def __init__(self, backbone):
        super().__init__()
        self.backbone = backbone
        self.head = nn.Conv2d(8, 1, 1)

    def forward(self, src):
        return self.head(self.backbone(src)).sigmoid()


class TwoNames(nn.Module):
    """Network that holds its backbone twice, as MODNet does."""

    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(nn.Conv2d(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU())
        self.branch = Branch(self.backbone)

    def forward(self, src):
        return self.branch(src)


class Pyramid(nn.Module):
    """Pools of several sizes, behind which rounding depends on the layout in memory."""

    def __init__(self):
        super().__init__()
        self.pools = nn.ModuleList(
            nn.Sequential(nn.AdaptiveAvgPool2d(size), nn.Conv2d(3, 16, 1), nn.ReLU(inplace=True))
            for size in (1, 2, 3, 6)
        )
        self.last = nn.Conv2d(67, 512, 1)
        self.head = nn.Conv2d(512, 1, 3, padding=1)

    def forward(self, src):
        resize = partial(nn.functional.interpolate, size=src.shape[2:], mode="bilinear")
        maps = [resize(pool(src)) for pool in self.pools]
        x = self.last(torch.cat([*maps, src], 1)).relu()
        return self.head(x).sigmoid()


def case(make, *layers, **options):
    return make, [f"net.{layer}" for layer in layers], options


NETWORKS = {
    **{
        name: case(partial(small_network, change), "0", "2")
        for name, change in REPARAMETRIZED.items()
    },
    **{
        str(dtype): case(partial(small_network().to, dtype), "0", "2")
        for dtype in (torch.float16, torch.bfloat16, torch.float64)
    },
    "DataParallel": case(lambda: nn.DataParallel(small_network()), "0", "2"),
    "net": case(lambda: nn.Sequential(OrderedDict(net=small_network())), "net.0", "net.2"),
    "contexts": case(lambda: InContexts(enabled=False), "body", "head"),
    "layers of other classes": case(
        OtherLayers,
        *("first.layer", "deep.layer", "layer"),
        outputs=lambda x: nn.functional.interpolate(x, scale_factor=2),
    ),
    "norm with its activation": case(
        lambda: nn.Sequential(*small_network()[:1], NormAndActivation(8), *small_network()[1:]),
        *("0", "3"),
    ),
    "attention": case(
        Transformer,
        *("embed", "encode.self_attn.layer", "encode.self_attn.out_proj.layer"),
        *("encode.linear1", "encode.linear2", "head"),
        max_layers=2,
    ),
    "recurrent": case(Recurrent, "conv"),
    "two names": case(TwoNames, "backbone.0", "branch.head"),
    "pyramid": case(Pyramid, *(f"pools.{number}.1" for number in range(4)), "last", "head"),
    "assigned": case(Assigned, "first", "conv", "last", max_layers=1),
}


@pytest.mark.parametrize(("make", "layers", "options"), NETWORKS.values(), ids=NETWORKS)
@pytest.mark.slow
def test_layers_are_found_and_load_the_weights_of_the_network(make, layers, options, tmp_path):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch's own, of the older kinds
        net = make()
    alpha_of = options.get("outputs", lambda out: out["pha"] if isinstance(out, dict) else out)
    names = net.state_dict().keys()
    dtype = next(net.parameters()).dtype
    # After this, a computed weight can't be copied.
    alpha_of(net(torch.rand(2, 3, *SIZE, dtype=dtype))).mean().backward()
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*stay in float")
        network = from_module(net, SIZE, name="changed", **options)
    assert [layer for block in partition(network) for layer in block.modules] == layers
    quantized = quantize_network(network, QConfig(range_method="minmax"))
    assert sorted(quantized_layers(quantized)) == sorted(layers)
    assert net.state_dict().keys() == names
    assert next(net.parameters()).dtype == dtype
    torch.save(net.state_dict(), tmp_path / "trained.pth")
    frame = torch.rand(1, 3, *SIZE)
    with torch.no_grad():
        expected_alpha = alpha_of(net.float().eval()(frame))
        torch.testing.assert_close(network.forward_frame(frame, ()).pha, expected_alpha)
        for parameter in registry._FACTORIES["changed"].args[0].parameters():
            parameter.zero_()
        loaded = create_model("changed", weights=tmp_path / "trained.pth")
        torch.testing.assert_close(loaded.forward_frame(frame, ()).pha, expected_alpha)


class Branches(nn.Module):
    """Two branches that read the same layer, of which one or both may be normed."""

    def __init__(self, branch1, branch2):
        super().__init__()
        self.first = nn.Conv2d(3, 8, 3, padding=1)
        self.branch1 = branch1
        self.branch2 = branch2
        self.last = nn.Conv2d(8, 1, 1)

    def forward(self, src):
        x = self.first(src)
        return self.last(self.branch1(x).relu() + self.branch2(x)).sigmoid()


def normed(*layers):
    return nn.Sequential(*layers, nn.Conv2d(8, 1, 1), nn.Sigmoid())


def conv(channels=3, **options):
    return nn.Conv2d(channels, 8, 3, padding=1, **options)


SHARED = nn.BatchNorm2d(8)
NORMED = {  # with the number of BatchNorms that can't be folded
    "behind a layer": (normed(conv(bias=False), nn.BatchNorm2d(8), nn.ReLU()), 0),
    "without factors": (normed(conv(), nn.BatchNorm2d(8, affine=False)), 0),
    "with its activation": (normed(conv(), NormAndActivation(8)), 0),
    "behind two layers": (normed(conv(), SHARED, nn.ReLU(), conv(8), SHARED), 0),
    "behind an activation": (normed(conv(), nn.ReLU(), nn.BatchNorm2d(8)), 1),
    "behind one in place": (normed(conv(), nn.ReLU(inplace=True), nn.BatchNorm2d(8)), 1),
    "before the first layer": (normed(nn.BatchNorm2d(3), conv()), 1),
    "in one branch": (Branches(nn.BatchNorm2d(8), nn.Identity()), 1),
    "in both branches": (Branches(nn.BatchNorm2d(8), nn.BatchNorm2d(8)), 2),
}


@pytest.mark.parametrize(("net", "unfolded"), NORMED.values(), ids=NORMED)
@pytest.mark.slow
def test_batch_norm_is_folded_where_that_changes_nothing(net, unfolded, tmp_path):
    frames = torch.rand(3, 1, 3, *SIZE)
    with torch.no_grad():
        net(frames[0].repeat(2, 1, 1, 1) ** 2)  # statistics unlike those of the start
        expected_alpha = net.eval()(frames[1])
        network = from_module(net, SIZE, name="normed")
        folded = fold_batch_norm_(copy.deepcopy(network))
        torch.testing.assert_close(folded.forward_frame(frames[1], ()).pha, expected_alpha)
        norms = [module for module in folded.modules() if "BatchNorm" in type(module).__name__]
        assert len(norms) == unfolded
        qconfig = QConfig(range_method="minmax", placement="full")  # takes activations over
        quantized = quantize_network(network, qconfig)
        with observing(activation_quantizers(quantized)):
            quantized.unroll(frames[:, 0][None])
    for layer in quantized_layers(quantized).values():
        layer.fix_()
    save_quantized(quantized, qconfig, tmp_path / "stored.safetensors", {})
    loaded, _ = load_quantized(tmp_path / "stored.safetensors")
    for quantized_network in (quantized, loaded):
        alpha = quantized_network.unroll(frames[1][None]).pha[0]
        assert float((alpha - expected_alpha).abs().max()) < 0.03


class ByHand(MattingModel):
    """Network whose author wrote the block, not :func:`from_module`."""

    name, example_size = "by_hand", SIZE

    def __init__(self, *layers):
        super().__init__()
        self.net = normed(*layers)

    def initial_state(self, src):
        return ()

    def blocks(self):
        return (Block("net", ("src",), ("fgr", "pha"), lambda x: (x, self.net(x)), ("net",)),)


class Named(nn.Conv2d):
    def forward(self, x):
        return super().forward(x)


@pytest.mark.parametrize(
    ("layers", "refused"),
    [
        ((conv(), NormAndActivation(8), conv(8)), ""),
        ((Standardized(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU()), "Standardized"),
        ((SamePadding(3, 8, 3),), "SamePadding"),
        ((Named(3, 8, 3, padding=1), nn.BatchNorm2d(8)), ""),
    ],
    ids=["norm", "weight", "padding", "same"],
)
def test_what_a_layer_of_a_subclass_does_is_not_lost(layers, refused):
    frames = torch.rand(2, 3, *SIZE)
    network = ByHand(*copy.deepcopy(layers))
    with torch.no_grad():
        network.net(frames**2)
        network.eval()
        folded = fold_batch_norm_(copy.deepcopy(network))
        torch.testing.assert_close(folded.net(frames), network.net(frames))
    if refused:
        with pytest.raises(PTQ4VMError, match=rf"'net\.0' .*{refused}"):
            quantize_network(network, QConfig())
    else:
        assert "net.0" in quantized_layers(quantize_network(network, QConfig()))


def test_autocast_to_fewer_bits_is_refused():
    with pytest.raises(PTQ4VMError, match=r"torch\.autocast with torch\.bfloat16"):
        from_module(InContexts(enabled=True), SIZE, name="refused")


def test_layers_that_stay_in_float_are_named():
    net = small_network(lambda _: Standardized(3, 8, 3, padding=1))
    with pytest.warns(UserWarning, match=r"1 convolutions .* stay in float.*: net\.0\. "):
        network = from_module(net, SIZE, name="standardized")
    assert network.blocks()[0].modules == ("net.2",)


def test_layers_that_a_stored_network_has_in_float_stay_so(tmp_path):
    users_network.make_network()
    network, qconfig = load_quantized(STORED / "users_network.safetensors")
    assert list(quantized_layers(network)) == ["net.0", "net.4", "net.6"]
    save_quantized(network, qconfig, tmp_path / "again.safetensors", {})
    saved_again, _ = load_quantized(tmp_path / "again.safetensors")
    stored_alpha = np.load(STORED / "users_network.npy")
    for loaded in (network, saved_again):
        alpha = loaded.unroll(users_network.FRAMES).pha[0, -1, 0]
        assert alpha.std() > 0.05
        np.testing.assert_allclose(alpha, stored_alpha, rtol=0, atol=1e-5)

"""Tests of the slim model: channels, crops, and its file."""

import copy
import json

import pytest
import tiny
import torch
from safetensors.torch import load_file, save_file
from torch import Generator

from ptq4vm.deploy import ExportOptions, export_onnx
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import fold_batch_norm_, load_model
from ptq4vm.graph.slim_checkpoint import SLIM_HEADER, describe_slim, save_slim
from ptq4vm.models import create_model
from ptq4vm.phases import SlimModule
from ptq4vm.phases.edge_crops import draw_crop
from ptq4vm.phases.optimizers import Muon
from ptq4vm.phases.slim import slimming
from ptq4vm.phases.slim.channels import choose_channels, input_moments
from ptq4vm.settings.slim import SlimSettings


@pytest.fixture(scope="module")
def original(official_weights):
    return fold_batch_norm_(create_model("rvm_mobilenetv3", official_weights))


@pytest.fixture(scope="module")
def slim(original):
    network = slimming.make_slim(original, SlimSettings())
    network.float_model = {"weights": "official", "checksum": "0"}
    return network


def values_of(network, src):
    return network.forward_values(src, network.initial_state(src))[0]


def test_the_encoder_loses_channels_and_computes_the_same(original, slim):
    src = torch.rand(1, 3, 48, 64, generator=Generator().manual_seed(0))
    expected, actual = values_of(original, src), values_of(slim, src)
    for name in ("f1", "f2", "f3", "f4", "hidden2"):
        torch.testing.assert_close(actual[name], expected[name], atol=1e-3, rtol=1e-4)
    assert slim.arguments["expansions"][:3] == [40, 56, 56]  # of 64, 72 and 72
    assert [len(state[0]) for state in slim.initial_state(src)] == [8, 20, 40, 64]


def test_channels_that_repeat_others_are_dropped_without_loss(original):
    original = copy.deepcopy(original)
    twice = torch.arange(8).repeat_interleave(2)
    for name in ("decoder.decode0.conv.0", "decoder.decode0.conv.3"):
        for tensor in original.get_submodule(name).parameters():
            tensor.copy_(tensor[twice])
    slim = slimming.make_slim(original, SlimSettings(widths=(80, 40, 32, 8)))
    values = values_of(original, torch.rand(4, 3, 48, 64, generator=Generator().manual_seed(0)))
    features = {name: value[:, None] for name, value in values.items()}
    with input_moments(slimming.learned_convolutions(original, slim.relearned)) as moments:
        expected = slimming.decode(original, slim.relearned, features)["pha"]
    choose_channels(slim, original, moments)
    actual = slimming.decode(slim, slim.relearned, features)["pha"]
    unrefined = slice(0, 4)
    assert (actual - expected)[unrefined].abs().mean() < 0.01 * expected.abs().mean()


@pytest.mark.parametrize("refiner", ["deep_guided_filter", "fast_guided_filter"])
def test_channels_that_nothing_reads_are_the_ones_that_are_dropped(refiner):
    torch.manual_seed(0)
    original = fold_batch_norm_(create_model("rvm_mobilenetv3", refiner=refiner).eval())
    gates, candidate = "decoder.decode1.gru.ih.0", "decoder.decode1.gru.hh.0"
    first, second = "decoder.decode0.conv.0", "decoder.decode0.conv.3"
    # For each group of 16 channels: the layers that read it, and its place in their inputs.
    groups = [[(first, 0)], [(gates, 0), (candidate, 0)], [(second, 0)], [("project_mat.conv", 0)]]
    groups.append([(gates, 16), (candidate, 16), (first, 16)])
    if refiner == "deep_guided_filter":
        groups[3].append(("refiner.conv.0", 8))
        groups += [[("refiner.conv.3", 0)], [("refiner.conv.6", 0)]]
    original.requires_grad_(False)
    for readers in groups:
        unread = torch.randperm(16)[:8]
        for name, place in readers:
            original.get_submodule(name).weight[:, place + unread] = 0
    slim = slimming.make_slim(original, SlimSettings())
    shapes = {"src": (3, 32, 32), "f1": (16, 16, 16), "hidden2": (40, 8, 8)}
    features = {name: 10 * torch.randn(2, 2, *shape) for name, shape in shapes.items()}
    with input_moments(slimming.learned_convolutions(original, slim.relearned)) as moments:
        expected = slimming.decode(original, slim.relearned, features)
    choose_channels(slim, original, moments)
    for name, actual in slimming.decode(slim, slim.relearned, features).items():
        for half, wanted in zip(actual.chunk(2), expected[name].chunk(2), strict=True):
            assert (half - wanted).abs().mean() < 0.01 * wanted.std()


def test_the_margin_counts_up_to_1_beyond_the_range_of_alpha():
    def margin(pha, target):
        fgr = torch.zeros(1, 1, 3, 1, 1)
        mattes = [{"pha": torch.full((1, 1, 1, 1, 1), x), "fgr": fgr} for x in (pha, target)]
        return slimming.loss_terms(*mattes, SlimSettings(margin_weight=1.0))["margin"]

    assert [margin(*pair) for pair in ((9.0, 1.5), (1.5, 9.0), (-9.0, 0.0), (0.0, -9.0))] == [
        0.5, 0.5, 1.0, 1.0,
    ]  # fmt: skip


def test_a_settled_decoder_continues_a_longer_clip(original):
    values = values_of(original, torch.rand(3, 3, 32, 32, generator=Generator().manual_seed(0)))
    features = {name: values[name][None] for name in ("src", "f1", "hidden2")}
    longer = {name: feature[:, [1, 2, 1, 0, 1, 2]] for name, feature in features.items()}
    names = ("decode1", "decode0", "project_mat")
    settled = slimming.decode(original, names, features, settle=3)["pha"]
    expected = slimming.decode(original, names, longer)["pha"][:, 3:]
    torch.testing.assert_close(settled, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("size", [(96, 160), (75, 131), (20, 200)])
def test_crops_of_all_strides_show_the_same_place(size):
    rows, columns = torch.meshgrid(*map(torch.arange, size), indexing="ij")
    places = torch.stack([rows, columns])[None]
    features = {stride: places[..., ::stride, ::stride] for stride in (1, 2, 4, 8)}
    pha = torch.zeros(1, *size)
    pha[0, 15, 100] = 0.5
    generator = Generator().manual_seed(0)
    crops = [draw_crop(features, pha, 32, generator) for _ in range(20)]
    for crop in crops:
        assert crop[1].shape[-2:] == (min(32, size[0] // 16 * 16), 32)
        for stride in (2, 4, 8):
            assert torch.equal(crop[stride], crop[1][..., ::stride, ::stride])
    has_edge = [((crop[1][0, 0] == 15) & (crop[1][0, 1] == 100)).any() for crop in crops]
    assert sum(has_edge) >= 15  # by chance, about one


def test_a_frame_below_the_smallest_crop_is_taken_whole():
    features = {"src": torch.rand(1, 3, 9, 13), "f1": torch.rand(1, 16, 5, 7)}
    crop = draw_crop(features, torch.zeros(1, 9, 13), 32, Generator())
    torch.testing.assert_close(crop, features)


def test_a_slim_model_is_read_as_it_was_written(slim, tmp_path):
    path = tmp_path / "slim.safetensors"
    save_slim(slim, path)
    loaded = load_model(path)
    assert (loaded.arguments, loaded.float_model) == (slim.arguments, slim.float_model)
    torch.testing.assert_close(loaded.state_dict(), slim.state_dict(), atol=0, rtol=0)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"format_version": 2}, "later version"),
        ({"arguments": {"widths": [80, 40, 16, 10**9]}}, "widths"),
        ({"arguments": {"widths": [80, 40, 16, 8], "expansions": [8]}}, "expansions"),
        ({"arguments": {"widths": [80, 40, 16, 16]}}, "finite values"),
    ],
)
def test_a_damaged_slim_model_is_refused(slim, tmp_path, change, message):
    path = tmp_path / "slim.safetensors"
    save_slim(slim, path)
    header = json.dumps({**describe_slim(slim), **change})
    save_file(load_file(path), tmp_path / "damaged.safetensors", {SLIM_HEADER: header})
    with pytest.raises(PTQ4VMError, match=message):
        load_model(tmp_path / "damaged.safetensors")


def test_obs_is_refused_with_the_reason(slim, tmp_path):
    with pytest.raises(PTQ4VMError, match=r"OBS .* states"):
        export_onnx(slim, 192, 320, tmp_path / "obs.onnx", ExportOptions(layout="obs"))


def test_settings_that_make_nothing_slimmer_are_refused(original, tmp_path):
    with pytest.raises(PTQ4VMError, match=r"Only RVM .* not tiny"):
        SlimModule("tiny", str(tiny.save_weights(tmp_path / "tiny.pth")))
    for widths in ((80, 40, 32, 16), (80, 40, 15, 8), (96, 40, 16, 8)):
        with pytest.raises(PTQ4VMError, match="widths"):
            slimming.require_slimmable(original, SlimSettings(widths=widths))


def test_a_step_of_muon_follows_the_singular_vectors_of_the_gradient():
    gradient = torch.randn(8, 4, 3, 3, generator=Generator().manual_seed(0))
    gradient *= torch.logspace(0, 1, 8).view(8, 1, 1, 1)
    weight = torch.nn.Parameter(torch.zeros_like(gradient))
    weight.grad = gradient
    Muon([{"params": [weight], "lr": 0.1}]).step()
    left, _, right = torch.linalg.svd(gradient.flatten(1), full_matrices=False)
    expected = -0.1 * 6 * left @ right  # 6² values in a row
    assert (weight.flatten(1) - expected).norm() < 0.3 * expected.norm()

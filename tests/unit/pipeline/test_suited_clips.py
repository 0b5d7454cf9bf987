"""A recipe's clips suit the network, unless the user has chosen them."""

import pytest
from jobs import decided
from torch import nn

from ptq4vm.models import from_module, registry
from ptq4vm.pipeline.recipe import open_recipe


@pytest.fixture(scope="module")
def network():
    yield from_module(nn.Conv2d(3, 1, 1), (32, 32), own_size=True, name="sized")
    del registry._FACTORIES["sized"]


@pytest.mark.parametrize(
    ("side", "sequences", "scored"), [(224, 48, 8), (512, 32, 4), (2048, 8, 2)]
)
def test_large_networks_get_fewer_frames(network, monkeypatch, side, sequences, scored):
    monkeypatch.setattr(network, "own_size", (side, side))
    suited = decided("w8a8", network).data.hparams
    names = ("height", "width", "num_sequences", "eval_frames", "seq_length")
    assert [suited[name] for name in names] == [side, side, sequences, scored, 1]


@pytest.mark.parametrize(
    "text", ["base: w4a4\ndata: {width: 64}", "base: w8a8\nfollow_network: false"]
)
def test_stated_settings_and_the_frames_of_gac_stay(network, tmp_path, text):
    (path := tmp_path / "mine.yaml").write_text(text)
    assert decided(path, network).data.hparams == open_recipe(path, "builtin").data.hparams


def test_a_recurrent_network_of_any_size_keeps_the_recipe():
    assert decided("w8a8").data.hparams == open_recipe("w8a8", "builtin").data.hparams

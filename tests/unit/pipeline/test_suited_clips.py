"""A recipe's clips suit the network, unless the user has chosen them."""

import pytest
import tiny
from torch import nn

from ptq4vm.models import from_module, registry
from ptq4vm.pipeline.own_size import suited_settings
from ptq4vm.pipeline.recipe import open_clips


@pytest.fixture(scope="module")
def data():
    return open_clips("w8a8", "builtin")


@pytest.fixture(scope="module")
def network():
    yield from_module(nn.Conv2d(3, 1, 1), (32, 32), own_size=True, name="sized")
    del registry._FACTORIES["sized"]


@pytest.mark.parametrize(
    ("side", "sequences", "scored"), [(224, 48, 8), (512, 32, 4), (2048, 8, 2)]
)
def test_large_networks_get_fewer_frames(data, network, monkeypatch, side, sequences, scored):
    monkeypatch.setattr(network, "own_size", (side, side))
    suited = {**data.hparams, **suited_settings(data, network, (), has_gac=False)}
    names = ("height", "width", "num_sequences", "eval_frames", "seq_length")
    assert [suited[name] for name in names] == [side, side, sequences, scored, 1]


def test_stated_settings_and_the_frames_of_gac_stay(data, network):
    assert suited_settings(data, network, ["data.width"], has_gac=True) == {}
    assert suited_settings(data, network, ["data"], has_gac=False) == {}


def test_a_recurrent_network_of_any_size_keeps_the_recipe(data):
    assert suited_settings(data, tiny.TinyMatting(), (), has_gac=False) == {}

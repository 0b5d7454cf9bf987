"""A fit's clips suit the network, unless the user has chosen them."""

import pytest
import tiny
from torch import nn

from ptq4vm import BlockReconstructionModule, VideoMattingDataModule
from ptq4vm.models import from_module, registry


@pytest.fixture(scope="module")
def network():
    yield from_module(
        nn.Sequential(nn.Conv2d(3, 1, 1), nn.Sigmoid()), (32, 32), own_size=True, name="sized"
    )
    del registry._FACTORIES["sized"]


def choose(network, bits="W8A8", **stated):
    data = VideoMattingDataModule(**stated)
    BlockReconstructionModule(network, qconfig=bits).choose_data(data, None)
    return data


@pytest.mark.parametrize(
    ("side", "sequences", "scored"), [(224, 48, 8), (512, 32, 4), (2048, 8, 2)]
)
def test_large_networks_get_fewer_frames(network, monkeypatch, side, sequences, scored):
    monkeypatch.setattr(network, "own_size", (side, side))
    suited = choose(network).hparams
    names = ("height", "width", "num_sequences", "eval_frames", "seq_length")
    assert [suited[name] for name in names] == [side, side, sequences, scored, 1]


def test_stated_settings_and_the_frames_of_gac_stay(network):
    data = choose(network, "W4A4", width=64)
    assert (data.size, data.num_sequences, data.seq_length) == ((288, 64), 96, 2)


def test_a_recurrent_network_of_any_size_gets_the_usual_clips():
    data = choose(tiny.TinyMatting().eval())
    assert (data.size, data.num_sequences, data.seq_length) == ((144, 256), 48, 2)

"""A recipe's clips suit the network, unless the user has chosen them."""

import pytest
from jobs import decided
from torch import nn

from ptq4vm.models import from_module, registry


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


def clips_of(recipe, network=None):
    data = decided(recipe, network).data
    return data.size, data.num_sequences, data.seq_length


def test_stated_settings_and_the_frames_of_gac_stay(network, tmp_path):
    (path := tmp_path / "mine.yaml").write_text("base: w4a4\ndata: {width: 64}")
    assert clips_of(path, network) == ((288, 64), 96, 2)


def test_a_recurrent_network_of_any_size_gets_the_usual_clips():
    assert clips_of("w8a8") == ((144, 256), 48, 2)

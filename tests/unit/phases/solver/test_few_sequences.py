"""Input scales from a few similar sequences leave room for other scenes."""

import pytest
import torch
from torch import nn

from ptq4vm.phases.solver.input_scales import choose_input_scales
from ptq4vm.quantizers import QuantizedConv2d, QuantSpec


@pytest.mark.parametrize(("sequences", "enough", "room"), [
    (4, 16, 2), (8, 16, 2), (16, 16, 1), (4, 1, 1),
])  # fmt: skip
def test_a_quiet_channel_gets_room_to_grow(sequences, enough, room):
    torch.manual_seed(0)
    weights = QuantSpec(8, "symmetric", "per_channel", "minmax")
    inputs = QuantSpec(8, "affine", "per_tensor", "minmax")
    layer = QuantizedConv2d(nn.Conv2d(2, 2, 3, padding=1, groups=2), weights, inputs)
    layer.enough_sequences = enough
    x = torch.rand(1, 1, 8, 8) * torch.tensor([1.0, 0.1]).view(2, 1, 1)

    def run():
        for _ in range(sequences):
            layer(x)

    (chosen,) = choose_input_scales([layer], run, solved=True, sequences=sequences)
    assert chosen.scale.tolist() == pytest.approx([1.0, 0.1 * room])

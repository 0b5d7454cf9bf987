"""Tanh as a sigmoid. With AVX2, OpenVINO's own takes almost as long as the layer before it."""

from torch import Tensor, nn


class SigmoidTanh(nn.Module):
    """tanh(x) = 2 sigmoid(2 x) - 1."""

    def forward(self, x: Tensor) -> Tensor:  # noqa: D102
        return 2 * (2 * x).sigmoid() - 1


def replace_tanh_(network: nn.Module) -> None:
    """Replace each ``nn.Tanh`` by :class:`SigmoidTanh`."""
    for name, module in list(network.named_modules()):
        if type(module) is nn.Tanh:
            network.set_submodule(name, SigmoidTanh())

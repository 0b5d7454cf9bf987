"""Muon (Jordan et al., 2024) for convolutions: momentum, orthogonalized for each tensor.

The inputs of a convolution are strongly correlated, so a few directions dominate its gradient, and
Adam learns the others slowly. ``torch.optim.Muon`` takes only matrices.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

_MOMENTUM = 0.9
_ITERATIONS = 5
_QUINTIC = (3.4445, -4.775, 2.0315)
"""Published coefficients of the Newton-Schulz iteration: singular values end near 1."""


class Muon(torch.optim.Optimizer):
    """Optimizer whose steps have a root mean square of about each group's ``lr``."""

    def __init__(self, groups: Iterable[dict[str, Any]]) -> None:
        super().__init__(groups, defaults={})

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step; return the loss of the closure."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                momentum.lerp_(parameter.grad, 1 - _MOMENTUM)
                nesterov = parameter.grad.lerp(momentum, _MOMENTUM)
                rows = len(parameter) if parameter.dim() > 1 else 1
                direction = orthogonalize(nesterov.reshape(rows, -1))
                size = group["lr"] * max(direction.shape) ** 0.5
                parameter.sub_(direction.view(parameter.shape), alpha=size)
        return loss


def orthogonalize(matrix: Tensor) -> Tensor:
    """Return the matrix with its singular values near 1; those near 0 stay small."""
    if len(matrix) > matrix.shape[1]:  # the same result from a smaller square
        return orthogonalize(matrix.T).T.contiguous()
    linear, cubic, quintic = _QUINTIC
    x = matrix / (matrix.norm() + 1e-12)
    for _ in range(_ITERATIONS):
        square = x @ x.T
        x = linear * x + (cubic * square + quintic * square @ square) @ x
    return x

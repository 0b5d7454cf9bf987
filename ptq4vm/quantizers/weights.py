"""Weights: the grid, the rounding to it, and the integer codes."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn
from torch.nn.functional import hardtanh

from ptq4vm.quantizers.fast import rounding_regularizer
from ptq4vm.quantizers.functional import (
    choose_qparams,
    dequantize_tensor,
    inverse_rectified_sigmoid,
    quantize_tensor,
    rectified_sigmoid,
)
from ptq4vm.quantizers.observers import find_range
from ptq4vm.quantizers.saturation import LARGEST_PAIR, fit_pairs, largest_pair
from ptq4vm.settings.choices import Choice, find_class, require_choice
from ptq4vm.settings.phases import RoundingName
from ptq4vm.settings.qconfig import QuantSpec

_NEAR = 0.49
"""Largest distance of a new latent from its code."""
_NAMES = {"rounding.v": "rounding", "rounding.latent": "latent", "rounding.home": "home"}
"""Names of a rounding's tensors, and the names that checkpoints of a fit have for them."""
ROUNDING_TENSORS = tuple(f"weight_quantizer.{name}" for name in _NAMES.values())
"""Names of the tensors of built-in roundings in the state of a layer."""


class WeightGrid(NamedTuple):
    """The grid of a weight (out channels, ...): weight = scale (code - zero point)."""

    scale: Tensor
    """Positive, (out channels, 1, ...)."""
    zero_point: Tensor
    """Integers, shaped as ``scale``."""
    quant_min: int
    """Lowest code."""
    quant_max: int
    """Highest code."""


class Rounding(nn.Module, ABC):
    """Rounds a weight that it does not own.

    Block reconstruction learns the parameters of the one that its setting ``rounding`` names: by a
    name in :data:`ROUNDINGS`, or by the path of a class of yours.

    Example:
        >>> class SigmoidRounding(Rounding):
        ...     def __init__(self, weight, grid):
        ...         super().__init__()
        ...         ratio = weight / grid.scale
        ...         self.v = nn.Parameter(torch.logit(ratio - ratio.floor(), eps=0.01))
        ...
        ...     def codes(self, weight, grid):
        ...         up = torch.sigmoid(self.v)
        ...         up = up.round() if self.hard else up
        ...         codes = (weight / grid.scale).floor() + up + grid.zero_point
        ...         return codes.clamp(grid.quant_min, grid.quant_max)
    """

    decays = True
    """Whether the learning rate of its parameters falls within a block."""
    hard = False
    """True once the codes must be integers: after a block was learned."""
    init_args: Mapping[str, Any] = {}
    """Arguments besides weight and grid, from the setting that named the class."""

    @classmethod
    def from_float(cls, weight: Tensor, grid: WeightGrid, **init_args: Any) -> Self:
        """Return the rounding of a float weight, before it has learned anything."""
        rounding = cls(weight, grid, **init_args)
        rounding.init_args = init_args
        return rounding

    def penalty(self, beta: float) -> Tensor | None:
        """Return what it adds to a step's loss, (); None if nothing.

        Args:
            beta: falls from 20 to 2 within a block, see :func:`annealed_beta`.
        """
        return None

    @abstractmethod
    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Return the codes of the weight, as floats."""

    def forward(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Return the weight after rounding, of the same shape."""
        return dequantize_tensor(self.codes(weight, grid), grid.scale, grid.zero_point)

    def harden(self) -> None:
        """Make all codes integers, where they aren't yet."""
        self.hard = True


class NearestRounding(Rounding):
    """Rounds to the nearest code."""

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        return quantize_tensor(weight, *grid)


class FixedRounding(NearestRounding):
    """Passes on a weight that lies on its grid."""

    def forward(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        return weight


class NoRounding(Rounding):
    """Passes on a float weight."""

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Raise RuntimeError: a float weight has no codes."""
        raise RuntimeError("a weight that isn't rounded has no codes")

    def forward(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        return weight


class AdaRound(Rounding):
    """Rounds up or down by a learned V (arXiv 2004.10568): by h(V), or hard where h(V) ≥ ½.

    Soft rounding is differentiable, and begins at the float weight itself: h(V) is the fraction
    that flooring cuts off.

    Args:
        weight: the float weight.
        grid: the weight's grid.
    """

    decays = False  # the penalty needs full steps at the end

    def __init__(self, weight: Tensor, grid: WeightGrid) -> None:
        super().__init__()
        with torch.no_grad():
            # h(V) then equals the fraction that floor cuts off, and soft rounding gives the weight
            # itself.
            ratio = weight / grid.scale
            self.v = nn.Parameter(inverse_rectified_sigmoid(ratio - ratio.floor()))

    def penalty(self, beta: float) -> Tensor:
        """Return the regularizer that drives every h(V) to 0 or 1, ()."""
        return rounding_regularizer(self.v, beta)

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Return the codes; soft ones lie between two integers."""
        up = rectified_sigmoid(self.v)
        if self.hard:
            up = (up >= 0.5).to(weight.dtype)
        codes = (weight / grid.scale).floor() + up + grid.zero_point
        return codes.clamp(grid.quant_min, grid.quant_max)


class LearnedCodes(Rounding):
    """Learns the codes themselves, the gradient straight through their rounding.

    This is the recipes' own method; γ and β of :class:`~ptq4vm.quantizers.AffineCalibration` are
    learned with it. What is rounded, a latent for each weight, begins at the code, up to 0.49 steps
    nearer to the float weight, and moves by at most one step.

    Args:
        weight: the weight on its grid.
        reference: the float weight that the codes stand for, same shape.
        grid: the weight's grid.
    """

    home: Tensor

    def __init__(self, weight: Tensor, reference: Tensor, grid: WeightGrid) -> None:
        super().__init__()
        with torch.no_grad():
            codes = quantize_tensor(weight, *grid)
            distance = reference / grid.scale + grid.zero_point - codes
            home = codes + distance.clamp(-_NEAR, _NEAR)
            self.latent = nn.Parameter(home)
            self.register_buffer("home", home.clone())

    @classmethod
    def from_float(cls, weight: Tensor, grid: WeightGrid, **_: Any) -> Self:  # noqa: D102
        return cls(weight, weight, grid)

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        # Bounded, or the codes would leave the neighbourhood of the float weight.
        # hardtanh is a clamp whose backward pass is a single kernel.
        codes = self.home + hardtanh(self.latent - self.home, -1.0, 1.0)
        # Almost half a step wider: at its bounds, hardtanh passes no gradient.
        codes = hardtanh(codes, grid.quant_min - 0.499, grid.quant_max + 0.499)
        with torch.no_grad():  # the gradient passes straight through
            codes.round_()
        return codes


ROUNDINGS: dict[RoundingName, type[Rounding]] = {
    "adaround": AdaRound,
    "codes": LearnedCodes,
    "solved": LearnedCodes,
}
"""What block reconstruction can learn, by the name in its settings."""


def find_rounding(choice: Choice) -> tuple[type[Rounding], dict[str, Any]]:
    """Return the class of a rounding, and its arguments besides weight and grid.

    Args:
        choice: a name in :data:`ROUNDINGS`, or the path of a class.

    Raises:
        PTQ4VMError: there is no such name, or the class can't be imported.
    """
    require_choice("rounding", choice, ROUNDINGS)
    if isinstance(choice, str) and choice in ROUNDINGS:
        return ROUNDINGS[choice], {}  # type: ignore[index]
    return find_class(choice, Rounding)


class WeightQuantizer(nn.Module):
    """Quantizes a weight (out channels, ...) that it does not own.

    ``rounding`` is replaced as quantization proceeds: to nearest at first, learned in block
    reconstruction and in global calibration, fixed at the end of either.

    Args:
        weight: the float weight, whose range decides the grid.
        spec: bits, symmetry and granularity of the grid.
    """

    scale: Tensor
    zero_point: Tensor
    absorbed: Tensor | None
    """The product of all γ multiplied into the scale, shaped as it; None where it is not known."""

    def __init__(self, weight: Tensor, spec: QuantSpec) -> None:
        super().__init__()
        self.spec = spec
        weight = weight.detach()
        rows = weight.flatten(1) if spec.granularity == "per_channel" else weight.reshape(1, -1)
        low, high = find_range(rows, spec)
        scale, zero_point = choose_qparams(low, high, spec.quant_min, spec.quant_max, spec.grid)
        if spec.fits_pairs:
            scale = _widened(scale, weight, spec)
        # One for each channel even where all are equal: γ for each channel is absorbed into them.
        channels = len(weight)
        shape = [channels] + [1] * (weight.dim() - 1)
        self.register_buffer("scale", scale.expand(channels).reshape(shape).clone())
        self.register_buffer("zero_point", zero_point.expand(channels).reshape(shape).clone())
        self.register_buffer("absorbed", torch.ones_like(self.scale))
        self.rounding: Rounding = NearestRounding()
        self.register_state_dict_post_hook(partial(_rename, _NAMES))
        tensor_names = {stored_name: tensor_name for tensor_name, stored_name in _NAMES.items()}
        self.register_load_state_dict_pre_hook(partial(_rename, tensor_names))

    @property
    def grid(self) -> WeightGrid:
        """The grid in its present state."""
        return WeightGrid(self.scale, self.zero_point, self.spec.quant_min, self.spec.quant_max)

    @property
    def fixed(self) -> bool:
        """Whether the weight lies on its grid for good."""
        return isinstance(self.rounding, FixedRounding)

    @torch.no_grad()
    def restart_(self, weight: Tensor) -> None:
        """Reset grid and rounding for a new float weight of the same shape.

        Learned parameters stay the same objects.
        """
        fresh = WeightQuantizer(weight, self.spec)
        self.scale.copy_(fresh.scale)
        self.zero_point.copy_(fresh.zero_point)
        self.restart_rounding_(weight)

    def restart_rounding_(self, weight: Tensor) -> None:
        """Let the rounding begin at a new weight, on the same grid."""
        if self.rounding.state_dict():
            arguments = self.rounding.init_args
            fresh_rounding = self.rounding.from_float(weight, self.grid, **arguments)
            self.rounding.load_state_dict(fresh_rounding.state_dict())

    def start_latent(self, weight: Tensor, floats: Tensor | None) -> None:
        """Learn the codes of a fixed weight.

        Args:
            weight: on its grid.
            floats: the float network's weight, same shape: decides how near to its neighbours each
                latent begins. Each begins at its code if this is None, or if the γ that the scale
                has absorbed are not known, as in some checkpoints of earlier versions.

        Raises:
            RuntimeError: the weight is not fixed.
        """
        if not self.fixed:
            raise RuntimeError("fix_ must come before start_latent")
        reference = None if floats is None else self.reference(floats)
        reference = weight if reference is None else reference
        self.rounding = LearnedCodes(weight, reference, self.grid)

    @torch.no_grad()
    def absorb_(self, gamma: Tensor) -> None:
        """Multiply the scale by γ, which broadcasts against it."""
        self.scale.mul_(gamma)
        if self.absorbed is not None:
            self.absorbed.mul_(gamma)

    def reference(self, floats: Tensor) -> Tensor | None:
        """Return the float weight that the codes stand for: ``floats`` times all absorbed γ.

        None where these are not known.
        """
        return None if self.absorbed is None else floats * self.absorbed

    def codes(self, weight: Tensor) -> Tensor:
        """Return the weight's codes, as floats; learned ones may lie between two integers."""
        return self.rounding.codes(weight, self.grid)

    def forward(self, weight: Tensor) -> Tensor:
        """Return the rounded weight, of the same shape."""
        return self.rounding(weight, self.grid)

    @torch.no_grad()
    def fix_(self, weight: Tensor) -> None:
        """Put the weight on its grid, in place, and replace the rounding by a fixed one."""
        self.rounding.harden()
        weight.copy_(self(weight))
        self.rounding = FixedRounding()
        if self.spec.fits_pairs:  # learned codes have moved by a step or so
            weight.copy_(fit_pairs(self.codes(weight)) * self.scale)


def _widened(scale: Tensor, weight: Tensor, spec: QuantSpec) -> Tensor:
    """Return the scale, (out channels,) or (1,), at which sums of paired products fit 16 bits."""
    ones = [1] * (weight.dim() - 1)
    codes = weight / scale.reshape(-1, *ones)
    pairs = largest_pair(codes.clamp(spec.quant_min, spec.quant_max))
    if len(scale) == 1:  # for all channels
        pairs = pairs.amax()
    return scale * (pairs / LARGEST_PAIR).clamp(min=1.0)


def _rename(
    names: Mapping[str, str], quantizer: nn.Module, state: dict[str, Any], prefix: str, *_: object
) -> None:
    for old, new in names.items():
        if prefix + old in state:
            state[prefix + new] = state.pop(prefix + old)

"""Weight quantization: qparams, rounding methods and integer codes."""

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

_MAX_LATENT_OFFSET = 0.49
"""Largest initial distance of a latent weight from its code, in quantization steps."""
_NAMES = {"rounding.v": "rounding", "rounding.latent": "latent", "rounding.home": "home"}
"""Maps the name of each rounding tensor to its key in Lightning checkpoints."""
ROUNDING_TENSORS = tuple(f"weight_quantizer.{name}" for name in _NAMES.values())
"""Keys of the built-in rounding tensors in a layer's state dict."""


class WeightGrid(NamedTuple):
    """The qparams of a weight (out channels, ...): weight = scale * (code - zero point)."""

    scale: Tensor
    """Positive, (out channels, 1, ...)."""
    zero_point: Tensor
    """Integers, shaped as ``scale``."""
    quant_min: int
    """Lowest code."""
    quant_max: int
    """Highest code."""


class Rounding(nn.Module, ABC):
    """Base class of weight rounding methods. The layer owns the weight and passes it in.

    Block reconstruction learns the parameters of a rounding. Its setting ``rounding`` selects the
    class, either by a name in :data:`ROUNDINGS` or by the path of a custom class.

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
    """Whether the learning rate of the rounding decays within each block."""
    hard = False
    """True once the block is reconstructed. From then on, the codes must be integers."""
    init_args: Mapping[str, Any] = {}
    """Constructor arguments other than weight and grid, taken from the ``rounding`` setting."""

    @classmethod
    def from_float(cls, weight: Tensor, grid: WeightGrid, **init_args: Any) -> Self:
        """Create an untrained rounding for a float weight."""
        rounding = cls(weight, grid, **init_args)
        rounding.init_args = init_args
        return rounding

    def penalty(self, beta: float) -> Tensor | None:
        """Return a scalar regularization term for the loss, or None if there is none.

        Args:
            beta: exponent, annealed from 20 to 2 within each block; see :func:`annealed_beta`.
        """
        return None

    @abstractmethod
    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Return the codes of the weight, as floats."""

    def forward(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Return the weight after rounding, of the same shape."""
        return dequantize_tensor(self.codes(weight, grid), grid.scale, grid.zero_point)

    def harden(self) -> None:
        """Switch from soft to hard rounding, so that all codes are integers."""
        self.hard = True


class NearestRounding(Rounding):
    """Rounds to the nearest code."""

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        return quantize_tensor(weight, *grid)


class FixedRounding(NearestRounding):
    """Returns an already quantized weight unchanged."""

    def forward(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        return weight


class NoRounding(Rounding):
    """Returns the float weight unchanged."""

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Raise RuntimeError: a float weight has no codes."""
        raise RuntimeError("a weight that isn't rounded has no codes")

    def forward(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        return weight


class AdaRound(Rounding):
    """AdaRound (arXiv 2004.10568): learns a variable V per weight to round it up or down.

    Soft rounding adds h(V) to the floor and is differentiable. Hard rounding rounds up where h(V) ≥
    ½.

    Args:
        weight: the float weight.
        grid: the weight's grid.
    """

    decays = False  # The regularizer needs the full learning rate until the end.

    def __init__(self, weight: Tensor, grid: WeightGrid) -> None:
        super().__init__()
        with torch.no_grad():
            # Initialize h(V) to the fractional part, so that soft rounding starts at the float
            # weight.
            ratio = weight / grid.scale
            self.v = nn.Parameter(inverse_rectified_sigmoid(ratio - ratio.floor()))

    def penalty(self, beta: float) -> Tensor:
        """Return the scalar regularizer that drives every h(V) to 0 or 1."""
        return rounding_regularizer(self.v, beta)

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:
        """Return the codes. With soft rounding, they lie between two integers."""
        up = rectified_sigmoid(self.v)
        if self.hard:
            up = (up >= 0.5).to(weight.dtype)
        codes = (weight / grid.scale).floor() + up + grid.zero_point
        return codes.clamp(grid.quant_min, grid.quant_max)


class LearnedCodes(Rounding):
    """Learns the integer codes directly, with a straight-through estimator.

    The shipped recipes use this method. γ and β of :class:`~ptq4vm.quantizers.AffineCalibration`
    can be learned along with it. Each weight has a latent float value that is rounded to give its
    code. The latent starts at the code, shifted by up to 0.49 steps toward the float weight. It can
    move at most one step from there.

    Args:
        weight: the quantized weight, which gives the initial codes.
        reference: the float weight that the codes approximate, same shape.
        grid: the weight's grid.
    """

    home: Tensor

    def __init__(self, weight: Tensor, reference: Tensor, grid: WeightGrid) -> None:
        super().__init__()
        with torch.no_grad():
            codes = quantize_tensor(weight, *grid)
            distance = reference / grid.scale + grid.zero_point - codes
            home = codes + distance.clamp(-_MAX_LATENT_OFFSET, _MAX_LATENT_OFFSET)
            self.latent = nn.Parameter(home)
            self.register_buffer("home", home.clone())

    @classmethod
    def from_float(cls, weight: Tensor, grid: WeightGrid, **_: Any) -> Self:  # noqa: D102
        return cls(weight, weight, grid)

    def codes(self, weight: Tensor, grid: WeightGrid) -> Tensor:  # noqa: D102
        # Limit the latent to one step, to keep the codes close to the float weight.
        # hardtanh is a clamp whose backward pass is a single kernel.
        codes = self.home + hardtanh(self.latent - self.home, -1.0, 1.0)
        # Widen the range by almost half a step: hardtanh blocks the gradient at its bounds.
        codes = hardtanh(codes, grid.quant_min - 0.499, grid.quant_max + 0.499)
        with torch.no_grad():  # the gradient passes straight through
            codes.round_()
        return codes


ROUNDINGS: dict[RoundingName, type[Rounding]] = {
    "adaround": AdaRound,
    "codes": LearnedCodes,
    "solved": LearnedCodes,
}
"""Built-in rounding classes, keyed by the ``rounding`` setting of block reconstruction."""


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
    """Quantizes a weight (out channels, ...). The layer owns the weight and passes it in.

    ``rounding`` is replaced as quantization proceeds. It starts as round-to-nearest, is learned
    during block reconstruction or global calibration, and is fixed at the end of each phase.

    Args:
        weight: the float weight, whose range decides the grid.
        spec: bits, symmetry and granularity of the grid.
    """

    scale: Tensor
    zero_point: Tensor
    absorbed: Tensor | None
    """Product of all γ folded into ``scale``, with the same shape; None if unknown."""

    def __init__(self, weight: Tensor, spec: QuantSpec) -> None:
        super().__init__()
        self.spec = spec
        weight = weight.detach()
        rows = weight.flatten(1) if spec.granularity == "per_channel" else weight.reshape(1, -1)
        low, high = find_range(rows, spec)
        scale, zero_point = choose_qparams(low, high, spec.quant_min, spec.quant_max, spec.grid)
        if spec.fits_pairs:
            scale = _widened(scale, weight, spec)
        # Store qparams per channel even for per-tensor quantization, so that the scale can absorb a
        # per-channel γ.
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
        """The current qparams."""
        return WeightGrid(self.scale, self.zero_point, self.spec.quant_min, self.spec.quant_max)

    @property
    def fixed(self) -> bool:
        """Whether the weight has been rounded permanently."""
        return isinstance(self.rounding, FixedRounding)

    @torch.no_grad()
    def restart_(self, weight: Tensor) -> None:
        """Reset grid and rounding for a new float weight of the same shape.

        Learned parameters are updated in place, so references to them stay valid.
        """
        fresh = WeightQuantizer(weight, self.spec)
        self.scale.copy_(fresh.scale)
        self.zero_point.copy_(fresh.zero_point)
        self.restart_rounding_(weight)

    def restart_rounding_(self, weight: Tensor) -> None:
        """Reinitialize the rounding from a new weight, keeping the qparams."""
        if self.rounding.state_dict():
            arguments = self.rounding.init_args
            fresh_rounding = self.rounding.from_float(weight, self.grid, **arguments)
            self.rounding.load_state_dict(fresh_rounding.state_dict())

    def start_latent(self, weight: Tensor, floats: Tensor | None) -> None:
        """Make the codes of a fixed weight learnable, with :class:`LearnedCodes`.

        Args:
            weight: the quantized weight.
            floats: the float network's weight, same shape. Each latent starts at its code, shifted
                toward this weight. There is no shift if this is None, or if the absorbed γ are
                unknown.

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
        """Return the float weight that the codes approximate: ``floats`` times all absorbed γ.

        Return None if the absorbed γ are unknown.
        """
        return None if self.absorbed is None else floats * self.absorbed

    def codes(self, weight: Tensor) -> Tensor:
        """Return the weight's codes as floats. Soft rounding gives non-integer codes."""
        return self.rounding.codes(weight, self.grid)

    def forward(self, weight: Tensor) -> Tensor:
        """Return the rounded weight, of the same shape."""
        return self.rounding(weight, self.grid)

    @torch.no_grad()
    def fix_(self, weight: Tensor) -> None:
        """Round the weight permanently, in place, and switch to :class:`FixedRounding`."""
        self.rounding.harden()
        weight.copy_(self(weight))
        self.rounding = FixedRounding()
        if self.spec.fits_pairs:  # Learning may have pushed pairs of codes over the limit.
            weight.copy_(fit_pairs(self.codes(weight)) * self.scale)


def _widened(scale: Tensor, weight: Tensor, spec: QuantSpec) -> Tensor:
    """Widen the scale, (out channels,) or (1,), so that sums of paired products fit 16 bits."""
    ones = [1] * (weight.dim() - 1)
    codes = weight / scale.reshape(-1, *ones)
    pairs = largest_pair(codes.clamp(spec.quant_min, spec.quant_max))
    if len(scale) == 1:  # per-tensor scale
        pairs = pairs.amax()
    return scale * (pairs / LARGEST_PAIR).clamp(min=1.0)


def _rename(
    names: Mapping[str, str], quantizer: nn.Module, state: dict[str, Any], prefix: str, *_: object
) -> None:
    for old, new in names.items():
        if prefix + old in state:
            state[prefix + new] = state.pop(prefix + old)

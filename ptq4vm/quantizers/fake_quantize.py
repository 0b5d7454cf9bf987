"""Activation quantizer with learned scale and zero point."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ptq4vm.quantizers.fast import centred_codes, fake_quantize, random_mask
from ptq4vm.quantizers.observers import Observer, calculate_qparams
from ptq4vm.settings.qconfig import QuantSpec

ChooseQParams = Callable[[Sequence[Observer]], list[tuple[Tensor, Tensor]]]
DRIFT = 0.5
"""Maximum distance of a saved zero point from the code range, as a fraction of that range."""


class LearnedScaleFakeQuantize(nn.Module):
    """Fake quantizer with learned scale and zero point (LSQ+, arXiv 2004.09576).

    The parameters are the logarithm of the scale, and the zero point as a fraction of the number of
    codes, so that one learning rate suits all tensors. The zero point is rounded with a
    straight-through gradient.

    Args:
        spec: Quantization scheme. ``per_channel`` gives each channel of (B, C, h, w) its own scale
            and zero point.
        channels: C; needed for ``per_channel`` only.
    """

    ready: Tensor

    def __init__(self, spec: QuantSpec, channels: int = 1) -> None:
        super().__init__()
        self.spec = spec
        # Broadcasts against (B, C, h, w).
        shape = (channels, 1, 1) if spec.granularity == "per_channel" else (1,)
        self.log_scale = nn.Parameter(torch.zeros(shape))
        self.offset = nn.Parameter(torch.zeros(shape), requires_grad=spec.grid == "affine")
        # True once a range is set. The flag is saved so that loading detects unfinished
        # calibration.
        self.register_buffer("ready", torch.zeros((), dtype=torch.bool))
        self.enabled = True
        self.observer: Observer | None = None
        self.drop_prob = 0.0
        """Fraction of the values randomly left float (QDrop, arXiv 2203.05740)."""

    @property
    def on_grid(self) -> bool:
        """True if all outputs lie on the grid."""
        return self.enabled and self.drop_prob == 0.0

    @property
    def scale(self) -> Tensor:
        """Scale, positive, (1,) or (C, 1, 1)."""
        return self.log_scale.exp()

    @property
    def zero_point(self) -> Tensor:
        """Zero point, same shape as ``scale``, an integer in [quant_min, quant_max]."""
        span = self.spec.quant_max - self.spec.quant_min
        zero_point = self.offset * span
        # Rounding in place under no_grad gives a straight-through gradient without extra kernels.
        with torch.no_grad():
            zero_point.round_().clamp_(self.spec.quant_min, self.spec.quant_max)
        return zero_point

    @torch.no_grad()
    def set_qparams(self, scale: Tensor, zero_point: Tensor) -> None:
        """Initialise scale and zero point, (1,) or (C,) each, and mark the quantizer as ready."""
        span = self.spec.quant_max - self.spec.quant_min
        offset = zero_point / span
        self.log_scale.copy_(scale.log().view_as(self.log_scale))
        self.offset.copy_(offset.view_as(self.offset))
        self.ready.fill_(True)

    @torch.no_grad()
    def bound_(self) -> None:
        """Clamp the learned zero point to at most :data:`DRIFT` outside the code range.

        The forward pass clamps the zero point with a straight-through gradient. The underlying
        parameter can therefore drift far out of range during a long fit.
        """
        span = self.spec.quant_max - self.spec.quant_min
        lowest = self.spec.quant_min / span - DRIFT
        highest = self.spec.quant_max / span + DRIFT
        self.offset.clamp_(lowest, highest)

    def forward(self, x: Tensor) -> Tensor:  # noqa: D102
        if self.observer is not None:
            self.observer.observe(x)
        if not self.enabled:
            return x
        keep = random_mask(x, 1.0 - self.drop_prob) if self.drop_prob > 0.0 else None
        return fake_quantize(
            x, self.scale, self.zero_point, self.spec.quant_min, self.spec.quant_max, keep
        )

    def codes(self, x: Tensor) -> Tensor:
        """Return the integer codes minus the zero point. Multiply by ``scale`` to dequantize."""
        return centred_codes(
            x, self.scale, self.zero_point, self.spec.quant_min, self.spec.quant_max
        )

    def extra_repr(self) -> str:  # noqa: D102
        return f"bits={self.spec.bits}, grid={self.spec.grid}"


def activation_quantizers(module: nn.Module) -> list[LearnedScaleFakeQuantize]:
    """Return all activation quantizers of the module, in order of definition."""
    return [child for child in module.modules() if isinstance(child, LearnedScaleFakeQuantize)]


@contextmanager
def observing(
    quantizers: list[LearnedScaleFakeQuantize], choose: ChooseQParams = calculate_qparams
) -> Iterator[None]:
    """Context in which quantizers pass values through unchanged and observe them.

    At exit, each quantizer is initialised from its observations.

    Args:
        quantizers: Quantizers to calibrate.
        choose: Function from their observers to scales and zero points.
    """
    observers = [Observer(quantizer.spec) for quantizer in quantizers]
    for quantizer, observer in zip(quantizers, observers, strict=True):
        quantizer.observer = observer
        # Disable quantization, so that ranges are calibrated on float activations.
        quantizer.enabled = False
    try:
        yield
        for quantizer, (scale, zero_point) in zip(quantizers, choose(observers), strict=True):
            quantizer.set_qparams(scale, zero_point)
    finally:
        for quantizer in quantizers:
            quantizer.observer = None
            quantizer.enabled = True


@contextmanager
def dropping(quantizers: list[LearnedScaleFakeQuantize], drop_prob: float) -> Iterator[None]:
    """Context in which a random fraction ``drop_prob`` of the values stays float (QDrop)."""
    for quantizer in quantizers:
        quantizer.drop_prob = drop_prob
    try:
        yield
    finally:
        for quantizer in quantizers:
            quantizer.drop_prob = 0.0

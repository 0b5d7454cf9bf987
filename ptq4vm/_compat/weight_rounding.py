"""Weight quantizers as they were: a ``mode``, and AdaRound's V itself as ``rounding``."""

from typing import Any

from torch import Tensor, nn

from ptq4vm._compat.names import import_current
from ptq4vm._compat.warning import warn

_quantizers = import_current("quantizers")


class ModalWeightQuantizer(_quantizers.WeightQuantizer):  # type: ignore[misc, name-defined]
    """A weight quantizer whose ``mode`` was set: nearest, soft, hard or float.

    It is a plain one again once its weight is fixed.
    """

    _mode = "nearest"

    @property
    def rounding(self) -> nn.Parameter | None:
        """V, once :meth:`start_rounding` made it."""
        learned = self._modules["rounding"]
        return learned.v if isinstance(learned, _quantizers.AdaRound) else None

    def _chosen(self) -> Any:
        learned = self._modules["rounding"]
        if self._mode == "float":
            return _quantizers.NoRounding()
        if self._mode == "nearest" or not isinstance(learned, _quantizers.AdaRound):
            return _quantizers.NearestRounding()
        learned.hard = self._mode == "hard"
        return learned

    def codes(self, weight: Tensor) -> Tensor:
        return self._chosen().codes(weight, self.grid)

    def forward(self, weight: Tensor) -> Tensor:
        return self._chosen()(weight, self.grid)

    def fix_(self, weight: Tensor) -> None:
        self.__class__ = _quantizers.WeightQuantizer
        self.fix_(weight)


def get_mode(quantizer: Any) -> str:
    """Return how a weight is rounded."""
    if isinstance(quantizer, ModalWeightQuantizer):
        return quantizer._mode
    if isinstance(quantizer.rounding, _quantizers.AdaRound):
        return "hard" if quantizer.rounding.hard else "soft"
    return "fixed" if quantizer.fixed else "nearest"


def set_mode(quantizer: Any, mode: str) -> None:
    """Choose how a weight is rounded."""
    warn("WeightQuantizer.mode", "WeightQuantizer.rounding, a Rounding such as NearestRounding()")
    quantizer.__class__ = ModalWeightQuantizer
    quantizer._mode = mode

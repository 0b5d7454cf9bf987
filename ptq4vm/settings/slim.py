"""Settings of the slim decoder."""

from dataclasses import dataclass

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.phases import FlowSettings

Widths = tuple[int, int, int, int]


@dataclass(frozen=True)
class SlimSettings(FlowSettings):
    """Settings of :class:`SlimModule`.

    Args:
        widths: channels of the decoder stages, from the coarsest to the finest. RVM MobileNetV3 has
            80, 40, 32 and 16. By default the last two are halved. Multiples of 8 suit CPU kernels.
        crop: side of the square training crops, in pixels; a multiple of 16. Many small steps
            do best, since the decoder's last layers see only a few pixels around them.
        lead_in: maximum number of warm-up frames for both decoders' states before each step.
        lr: learning rate, relative to the root mean square of each weight tensor; cosine decay over
            the fit. Above 0.005, learning becomes unstable.
        max_grad_norm: clip gradients to this norm; 0 disables clipping.
        mse_weight: weight of the mean squared error of alpha. The L1 error has weight 1.
        coherence_weight: weight of the L1 and squared errors of alpha's change between frames.
        fgr_weight: weight of the mean absolute error of the foreground.
        margin_weight: weight of the mean absolute error of alpha before it is clamped.

    Raises:
        PTQ4VMError: a setting is out of range.
    """

    widths: Widths | None = None
    crop: int = 32
    lead_in: int = 12
    lr: float = 2.5e-3
    max_grad_norm: float = 0.2
    mse_weight: float = 5.0
    coherence_weight: float = 1.0
    fgr_weight: float = 0.1
    margin_weight: float = 0.02

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.crop < 16 or self.crop % 16:
            raise PTQ4VMError(f"Expected crop to be a multiple of 16, got {self.crop}. Try 32.")
        if self.lead_in < 0:
            raise PTQ4VMError(f"Expected lead_in of at least 0, got {self.lead_in}. Raise it.")

    def widths_for(self, original: Widths) -> Widths:
        """Return the slim widths for a decoder with these widths."""
        width3, width2, width1, width0 = original
        return self.widths or (width3, width2, width1 // 2, width0 // 2)

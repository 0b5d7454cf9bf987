"""Settings of block reconstruction and global calibration."""

import warnings
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal, get_args

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.choices import Choice, require_choice
from ptq4vm.settings.qconfig import QConfig
from ptq4vm.utils.files import check_fields

FlowName = Literal["dis", "raft"]
RoundingName = Literal["adaround", "codes", "solved"]
RETRAINING_RATES = {"rounding_lr": 0.015, "scale_lr": 1e-2, "affine_lr": 5e-3}
"""Settings at which retrained blocks have the rates that they were tuned with: those of w4a4."""


@dataclass(frozen=True, kw_only=True)
class FlowSettings:
    """Optical flow of the calibration clips.

    Args:
        flow: ``dis`` needs no weights, ``raft`` needs ``flow_weights``.
        flow_weights: RAFT's weights: a file with torchvision's names, or ``raft_small`` or
            ``raft_large`` for the published ones, which are downloaded.

    Raises:
        PTQ4VMError: a setting has another type or is out of range.
    """

    flow: FlowName = "dis"
    flow_weights: Path | None = None

    def __post_init__(self) -> None:
        check_fields(self)
        if (self.flow == "raft") != (self.flow_weights is not None):
            got = "none" if self.flow_weights is None else str(self.flow_weights)
            raise PTQ4VMError(
                f"flow raft needs flow_weights, and dis takes none, got {got} with {self.flow}. "
                "Correct one of them."
            )


@dataclass(frozen=True)
class ReconstructionSettings:
    """Settings of block reconstruction; the defaults are QDrop, with learning rates for short fits.

    Methods are settings: rounding to nearest (``learn_rounding`` and ``learn_scales`` false),
    AdaRound, BRECQ (``drop_prob`` 0) and QDrop. :data:`ptq4vm.settings.published.METHODS` has the
    published ones exactly. The recipes have methods of their own: ``rounding: solved``, or
    ``codes`` with an ``affine_lr``, see :class:`~ptq4vm.quantizers.LearnedCodes`.

    Args:
        scale_inputs: scale the input channels of convolutions, and of solved linear layers, where
            that lowers their error; see :mod:`ptq4vm.phases.solver.input_scales`.
        learn_rounding: learn the rounding of the weights, else round to nearest.
        learn_scales: learn scales and zero points of the activations.
        drop_prob: QDrop: share of values that stay float, in the block's input and at each
            quantizer inside it.
        rounding: ``adaround`` learns a V for each weight, pushed to round up or down by a
            regularizer; ``codes`` learns the codes straight through their rounding, each within a
            step of the float weight's; ``solved`` first solves each layer by least squares, and
            learns the codes from there; or the path of a class of yours, see
            :class:`~ptq4vm.quantizers.Rounding`.
        rounding_lr: Adam's learning rate for the roundings' V; or for the codes, in steps of their
            grids, with cosine decay within each block.
        scale_lr: Adam's learning rate for log scales and zero points, with cosine decay within each
            block.
        affine_lr: Adam's learning rate for γ and β of every output channel, which are learned with
            the rounding, with cosine decay within each block; see
            :class:`~ptq4vm.quantizers.AffineCalibration`. 0 learns none, as published methods.
        absolute_scales: ``scale_lr`` is that of the scales themselves instead of their logarithms,
            as published methods state it.
        rounding_weight: weight of the rounding's penalty, AdaRound's regularizer.
        warmup: share of a block's steps without the penalty.

    A setting that has no effect beside the others gives a warning.

    Raises:
        PTQ4VMError: a share isn't within [0, 1], or the rounding is unknown.
    """

    scale_inputs: bool = False
    learn_rounding: bool = True
    learn_scales: bool = True
    rounding: Choice = "adaround"
    drop_prob: float = 0.5
    rounding_lr: float = 1e-2
    scale_lr: float = 1e-3
    affine_lr: float = 0.0
    absolute_scales: bool = False
    rounding_weight: float = 0.01
    warmup: float = 0.2

    def __post_init__(self) -> None:
        require_choice("rounding", self.rounding, get_args(RoundingName))
        for name in ("drop_prob", "warmup"):
            if not 0 <= getattr(self, name) <= 1:
                raise PTQ4VMError(
                    f"Expected {name} within [0, 1], got {getattr(self, name)}. Correct it."
                )
        self._warn_of_idle()

    @property
    def learns(self) -> bool:
        """False for rounding to nearest."""
        return self.learn_rounding or self.learn_scales

    @property
    def solves(self) -> bool:
        """True if each block starts from solved weights."""
        return self.learn_rounding and self.rounding == "solved"

    def _warn_of_idle(self) -> None:
        """Warn of settings that change nothing beside the others."""
        if not self.learns:
            return  # a baseline that shares the settings of others
        penalized = self.learn_rounding and self.rounding not in ("codes", "solved")
        for name, applies, requirement in (
            ("rounding_weight", penalized, "a learned rounding with a penalty, as adaround"),
            ("warmup", penalized, "a learned rounding with a penalty, as adaround"),
            ("affine_lr", self.learn_rounding, "learn_rounding"),
        ):
            if not applies and getattr(self, name) != getattr(ReconstructionSettings, name):
                message = f"{name} {getattr(self, name):g} has no effect without {requirement}. "
                warnings.warn(message + "Leave it out.", stacklevel=5)


@dataclass(frozen=True)
class BlockReconstructionSettings(ReconstructionSettings, FlowSettings):
    """Settings of :class:`BlockReconstructionModule`; the defaults are QDrop's method.

    Args:
        granularity: reconstruct the outputs of blocks, or of every single layer as AdaRound does:
            all layers of a block side by side, each on its own input, no gradients between them.
        retrain_factor: the first seven blocks of RVM MobileNetV3 learn new weights together, on
            small crops, for this many epochs; the rest of the encoder for a tenth of that, and the
            last three blocks for a quarter, rounded up. By default they don't. It needs
            ``rounding: solved``, ``scale_inputs``, ``learn_scales``, and affine input grids of
            fewer than 8 bits.
        retrain_rounding_lr: replaces ``rounding_lr`` in retrained blocks, whose weights learn in
            proportion to it. They are tuned for 0.015.
        retrain_scale_lr: replaces ``scale_lr`` there, for their grids; tuned for 0.01.
        retrain_affine_lr: replaces ``affine_lr`` there, for their biases; tuned for 0.005.
    """

    granularity: Literal["block", "layer"] = "block"
    retrain_factor: int | None = None
    retrain_rounding_lr: float | None = None
    retrain_scale_lr: float | None = None
    retrain_affine_lr: float | None = None

    def __post_init__(self) -> None:
        FlowSettings.__post_init__(self)
        ReconstructionSettings.__post_init__(self)
        for name in ("retrain_factor", *(f"retrain_{rate}" for rate in RETRAINING_RATES)):
            if (getattr(self, name) or 0) < 0:
                raise PTQ4VMError(
                    f"Expected {name} of at least 0, got {getattr(self, name)}. Raise it."
                )

    def retraining_speed(self, name: str) -> float:
        """Return a rate of retraining, such as ``scale_lr``, as a multiple of the tuned one."""
        rate = getattr(self, f"retrain_{name}")
        return float(getattr(self, name) if rate is None else rate) / RETRAINING_RATES[name]

    def require_placement(self, qconfig: QConfig) -> None:
        """Check that single layers can be reconstructed with a placement.

        Raises:
            PTQ4VMError: ``granularity`` is ``layer``, and the placement isn't ``deploy``.
        """
        if self.granularity == "layer" and qconfig.placement != "deploy":
            raise PTQ4VMError(
                f"granularity layer needs placement deploy, got {qconfig.placement}: a layer's "
                "output is compared before its activation function, which that placement includes "
                "in the layer. Choose granularity block or placement deploy."
            )


@dataclass(frozen=True)
class GlobalLossSettings:
    """Weights of the terms of :func:`global_loss`.

    Args:
        truth_weight: weight of the alpha loss against the true alpha, or the teacher's where there
            is no true one.
        teacher_weight: weight of the alpha loss against the teacher's alpha.
        l1_weight: weight of the mean absolute error within an alpha loss.
        mse_weight: weight of the mean squared error within it. The paper's loss is this one alone.
        fgr_weight: weight of the mean absolute foreground error against the teacher.
        state_weight: weight of the mean absolute error of the recurrent states against the
            teacher's.
        feature_weight: weight of the error of the blocks' feature maps, as a share of their
            variance, against the teacher's. It constrains the network where alpha is right
            already, and so on people and places never seen.
        coherence_weight: weight of the squared error of alpha's change between frames, against the
            teacher's.
        flow_weight: λ of optical flow assistance (OFA); 0 turns it off.
        flow_of: what OFA warps and compares with the next frame. ``alpha`` is the published form,
            and the default. ``error`` is alpha minus the teacher's alpha. That loss is 0 for a
            perfect model even where the flow is wrong, so it can have a far higher weight.

    Raises:
        PTQ4VMError: a weight is negative, or neither ``truth_weight`` nor ``teacher_weight`` is
            above 0.
    """

    truth_weight: float = 0.5
    teacher_weight: float = 0.5
    l1_weight: float = 1.0
    mse_weight: float = 5.0
    fgr_weight: float = 0.1
    state_weight: float = 0.02
    feature_weight: float = 0.0
    coherence_weight: float = 0.0
    flow_weight: float = 0.05
    flow_of: Literal["alpha", "error"] | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if self.flow_of not in (None, "alpha", "error"):
            raise PTQ4VMError(f"Expected flow_of alpha or error, got {self.flow_of}. Correct it.")
        if self.truth_weight <= 0 and self.teacher_weight <= 0:
            raise PTQ4VMError(
                "Expected truth_weight or teacher_weight above 0, got neither. Set one of them."
            )
        for term in fields(GlobalLossSettings):
            weight = getattr(self, term.name)
            if term.name.endswith("_weight") and weight < 0:
                raise PTQ4VMError(f"Expected {term.name} of at least 0, got {weight}. Raise it.")


@dataclass(frozen=True)
class GACSettings(GlobalLossSettings, FlowSettings):
    """Settings of :class:`GACModule`.

    Args:
        affine: ``per_channel`` γ and β, or the paper's ``per_layer`` scalars.
        scale_bias: γ scales the bias too, γ (W x + b) + β, as in the paper's published code; by
            default it scales the product alone, as in the paper's formula.
        lr: Adam's learning rate for log γ, β, log scales and zero points; cosine decay over the
            fit.
        absolute_scales: ``lr`` is that of the activation scales themselves instead of their
            logarithms, as published: at a scale of 0.05, 1e-4 is one of 2e-3 in its logarithm.
        weight_lr: Adam's learning rate for the weights' codes, in steps of their grids, straight
            through the rounding; each moves by at most one step. 0 keeps the roundings of block
            reconstruction, as the paper does.
        max_grad_norm: gradients are scaled down to this norm; 0 leaves them as they are.
        window: frames to unroll over, from anywhere in a sequence, beginning with the float
            network's state there; by default the whole sequence from its beginning.
        average: decay of an exponential moving average, over the steps, of all that is learned; the
            result is the average. 0 keeps the last step. Codes that oscillate between two values
            come to rest at the more frequent one.
        vary: share of the steps whose clips get a random zoom, light and noise; by default none.
            Such clips show errors that block reconstruction has not seen. ``auto`` is 1, or 0 if
            it has retrained the encoder, which it does on such clips.
        fixed_blocks: share of the blocks, from the first on, that learn nothing; by default none.
            ``retrained`` is the whole encoder if block reconstruction has retrained it, and else
            none. ``auto`` is the same, but 0.3 without retraining.
        scale_lr: learning rate of the activations' scales and zero points; by default ``lr``.
        warmup_steps: the learning rates rise linearly over so many steps; by default none. Adam's
            first steps move every parameter by the full rate, however noisy its gradient is.
    """

    affine: Literal["per_channel", "per_layer"] = "per_channel"
    scale_bias: bool = False
    lr: float = 1e-3
    absolute_scales: bool = False
    weight_lr: float = 0.0
    max_grad_norm: float = 1.0
    window: int | None = None
    average: float = 0.0
    vary: float | Literal["auto"] | None = None
    fixed_blocks: float | Literal["retrained", "auto"] | None = None
    scale_lr: float | None = None
    warmup_steps: int | None = None

    def __post_init__(self) -> None:
        FlowSettings.__post_init__(self)
        GlobalLossSettings.__post_init__(self)
        for name, value in (("scale_lr", self.scale_lr), ("warmup_steps", self.warmup_steps)):
            if value is not None and value < 0:
                raise PTQ4VMError(f"Expected {name} of at least 0, got {value}. Raise it.")
        if self.window is not None and self.window < 1:
            raise PTQ4VMError(
                f"Expected a window of at least 1 frame, got {self.window}. Raise it."
            )
        if not 0 <= self.average < 1:
            raise PTQ4VMError(f"Expected average within [0, 1), got {self.average}. Correct it.")
        if self.vary != "auto" and not 0 <= (self.vary or 0) <= 1:
            raise PTQ4VMError(f"Expected vary within [0, 1] or auto, got {self.vary}. Correct it.")
        if self.fixed_blocks not in ("retrained", "auto") and not 0 <= (self.fixed_blocks or 0) < 1:
            raise PTQ4VMError(
                f"Expected fixed_blocks within [0, 1), retrained or auto, got {self.fixed_blocks}. "
                "Correct it."
            )


def require_truth(settings: GACSettings, data: Any) -> None:
    """Check that a loss against the true alpha is not asked for where a datamodule has no labels.

    Raises:
        PTQ4VMError: it is.
    """
    if settings.truth_weight > 0 and not data.labels:
        raise PTQ4VMError(
            f"truth_weight is {settings.truth_weight:g}, but data.labels is false, so there is no "
            "true alpha to learn from. Set gac.truth_weight to 0, or leave data.labels out."
        )


def warn_of_window(settings: GACSettings, seq_length: int) -> None:
    """Say so if the sequences are too short for the ``window``."""
    if (settings.window or 0) > seq_length:
        warnings.warn(
            f"GAC's window is {settings.window}, but its sequences have {seq_length} frames. For "
            f"the whole window, set --data.seq_length {settings.window}.",
            stacklevel=1,
        )

"""Settings of block reconstruction and global calibration."""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal, Self, get_args

from ptq4vm.errors import PTQ4VMError, flat_settings
from ptq4vm.settings.choices import Choice, require_choice
from ptq4vm.settings.defaults import AUTO, AutoBool, AutoFloat, AutoInt, Values, biq_defaults
from ptq4vm.settings.limits import check_limits
from ptq4vm.settings.qconfig import QConfig
from ptq4vm.utils.annotations import PathOption
from ptq4vm.utils.files import check_fields
from ptq4vm.utils.values import use_builtin_fields_

FlowName = Literal["dis", "raft"]
RoundingName = Literal["adaround", "codes", "solved"]
RETRAINING_RATES = {"rounding_lr": 0.015, "scale_lr": 1e-2, "affine_lr": 5e-3}
"""Reference learning rates that block retraining was tuned with, from the w4a4 recipe."""


def left_out(settings: object) -> list[str]:
    """Return the names of the settings that the phase chooses."""
    own_meaning = ("vary", "fixed_blocks")
    return [name for name, x in vars(settings).items() if x == AUTO and name not in own_meaning]


@dataclass(frozen=True, kw_only=True)
class FlowSettings:
    """Optical flow of the calibration clips.

    Args:
        flow: ``dis`` needs no weights, ``raft`` needs ``flow_weights``.
        flow_weights: RAFT's weights: a file with torchvision's keys, or ``raft_small`` or
            ``raft_large`` to download the published weights.

    Raises:
        PTQ4VMError: a setting has the wrong type or is out of range.
    """

    flow: FlowName = "dis"
    flow_weights: PathOption | None = None

    def __post_init__(self) -> None:
        check_fields(self)
        check_limits(vars(self))
        if (self.flow == "raft") != (self.flow_weights is not None):
            got = "none" if self.flow_weights is None else str(self.flow_weights)
            raise PTQ4VMError(
                f"flow raft needs flow_weights, and dis takes none, got {got} with {self.flow}. "
                "Correct one of them."
            )


def without_unused_flow(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten recorded settings, and leave out OpenCV's version where no loss reads its flow."""
    flat = flat_settings(settings)
    for key in [key for key in flat if key.endswith("flow_method")]:
        phase = key.removesuffix("flow_method")
        if flat.get(f"{phase}flow") == "dis" and not flat.get(f"{phase}flow_weight"):
            del flat[key]
    return flat


@dataclass(frozen=True)
class ReconstructionSettings:
    """Settings for reconstructing one block; the defaults are QDrop.

    These settings select the method: round-to-nearest (``learn_rounding`` and ``learn_scales``
    false), AdaRound, BRECQ (``drop_prob`` 0), QDrop, or solved weights. For the exact published
    settings, see ``lightning_configs/published``.

    Args:
        scale_inputs: scale the input channels of convolutions and solved linear layers, much like
            SmoothQuant, if it lowers their error; see :mod:`ptq4vm.phases.solver.input_scales`.
        learn_rounding: learn the rounding of the weights, else round to nearest.
        learn_scales: learn scales and zero points of the activations.
        drop_prob: QDrop probability that a value stays float, at the block's input and at each
            quantizer in the block.
        rounding: ``adaround`` learns to round each weight up or down, with a regularizer. ``codes``
            learns the integer weights with a straight-through estimator, within one step of the
            float weights. ``solved`` first runs GPTQ with a least-squares correction, then
            continues like ``codes``. A custom class or its path also works; see
            :class:`~ptq4vm.quantizers.Rounding`.
        rounding_lr: Adam's learning rate for AdaRound's V, or for the integer weights. For integer
            weights it is in quantization steps, with cosine decay within each block.
        scale_lr: Adam's learning rate for log scales and zero points, with cosine decay within each
            block.
        affine_lr: Adam's learning rate for the scale γ and shift β of each output channel. They are
            learned with the rounding, with cosine decay within each block; see
            :class:`~ptq4vm.quantizers.AffineCalibration`. 0 disables them, as in published methods.
        absolute_scales: apply ``scale_lr`` to the scales instead of their logarithms, as published
            methods do.
        rounding_weight: weight of the rounding penalty (AdaRound's regularizer).
        warmup: fraction of a block's steps without the rounding penalty.
        solver: a custom class or its path, to replace GPTQ in ``solved`` and in retraining; see
            :class:`~ptq4vm.phases.Solver`.
        pooled_headroom: widen the ranges of layers after global pooling by this factor. They see
            one value per channel and frame, and clip in light that calibration hasn't seen.

    A warning is issued if a setting has no effect in the chosen combination.

    Raises:
        PTQ4VMError: a fraction is outside [0, 1], or the rounding is unknown.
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
    solver: Choice | None = field(default=None, kw_only=True)
    pooled_headroom: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        use_builtin_fields_(self)
        check_limits(vars(self))
        if self.solver is not None:
            require_choice("solver", self.solver, ())
        if self.rounding == "nearest":
            raise PTQ4VMError(
                "rounding can't be nearest. To round to nearest, set learn_rounding and "
                "learn_scales to false, or run `ptq4vm quantize --recipe nearest`."
            )
        require_choice("rounding", self.rounding, get_args(RoundingName))
        for name in ("drop_prob", "warmup"):
            if getattr(self, name) != AUTO and not 0 <= getattr(self, name) <= 1:
                raise PTQ4VMError(
                    f"Expected {name} within [0, 1], got {getattr(self, name)}. Correct it."
                )
        if self.pooled_headroom not in (None, AUTO) and self.pooled_headroom < 1:  # type: ignore[operator]
            raise PTQ4VMError(
                f"Expected pooled_headroom of at least 1, got {self.pooled_headroom}. Raise it."
            )
        self._warn_of_unused()

    @property
    def learns(self) -> bool:
        """Whether anything is learned; False for round-to-nearest."""
        return self.learn_rounding or self.learn_scales

    @property
    def solves(self) -> bool:
        """True if each block starts from the weights of the GPTQ solver."""
        return self.learn_rounding and self.rounding == "solved"

    @property
    def has_soft_rounding(self) -> bool:
        """True if weights lie between two integers while they learn, as with AdaRound."""
        return self.learn_rounding and self.rounding not in ("codes", "solved")

    def _warn_of_unused(self) -> None:
        """Warn about settings that have no effect in this combination."""
        if not self.learns:
            return  # The round-to-nearest baseline inherits settings meant for other methods.
        if self.solver is not None and not self.solves:
            message = "solver has no effect without learn_rounding and rounding solved. "
            warnings.warn(message + "Set them, or leave it out.", stacklevel=5)
        penalized = self.has_soft_rounding
        for name, applies, requirement in (
            ("rounding_weight", penalized, "a learned rounding with a penalty, as adaround"),
            ("warmup", penalized, "a learned rounding with a penalty, as adaround"),
            ("affine_lr", self.learn_rounding, "learn_rounding"),
        ):
            is_usual = getattr(self, name) in (AUTO, getattr(ReconstructionSettings, name))
            if not applies and not is_usual:
                message = f"{name} {getattr(self, name):g} has no effect without {requirement}. "
                warnings.warn(message + "Leave it out.", stacklevel=5)


@dataclass(frozen=True)
class BlockReconstructionSettings(ReconstructionSettings, FlowSettings):
    """Settings of :class:`BlockReconstructionModule`. By default, it solves the weights.

    A setting that is ``auto`` is chosen by the bits and the rounding, in
    :mod:`ptq4vm.settings.defaults`. With a learned rounding, these defaults are plain QDrop.

    Args:
        granularity: reconstruct the output of each block, or of each layer as AdaRound does. The
            layers of a block then train in parallel on their own inputs, with no gradients between
            them.
        retrain_factor: epochs for jointly retraining the first seven blocks of RVM MobileNetV3 on
            small crops. The rest of the encoder gets a tenth as many epochs, and the last three
            blocks a quarter, rounded up. None turns it off. It needs ``rounding: solved``,
            ``scale_inputs``, ``learn_scales``, and affine input grids of fewer than 8 bits.
        retrain_rounding_lr: replaces ``rounding_lr`` in retrained blocks, and scales the learning
            rate of their weights; 0.015 suits a batch of 1.
        retrain_scale_lr: replaces ``scale_lr`` for the qparams of retrained blocks; 0.01 suits a
            batch of 1.
        retrain_affine_lr: replaces ``affine_lr`` for the biases of retrained blocks; 0.005 suits a
            batch of 1.
        center_foreground: correct the bias of RVM's foreground by its mean error inside the
            people. Otherwise, rounding tints them. Alpha stays the same.
    """

    scale_inputs: AutoBool = AUTO
    rounding: Choice = "solved"
    drop_prob: AutoFloat = AUTO
    rounding_lr: AutoFloat = AUTO
    scale_lr: AutoFloat = AUTO
    affine_lr: AutoFloat = AUTO
    pooled_headroom: AutoFloat | None = field(default=AUTO, kw_only=True)
    granularity: Literal["block", "layer"] = "block"
    retrain_factor: AutoInt | None = AUTO
    retrain_rounding_lr: AutoFloat | None = AUTO
    retrain_scale_lr: AutoFloat | None = AUTO
    retrain_affine_lr: AutoFloat | None = AUTO
    center_foreground: AutoBool | None = field(default=AUTO, kw_only=True)

    def __post_init__(self) -> None:
        FlowSettings.__post_init__(self)
        ReconstructionSettings.__post_init__(self)
        for name in ("retrain_factor", *(f"retrain_{rate}" for rate in RETRAINING_RATES)):
            if getattr(self, name) != AUTO and (getattr(self, name) or 0) < 0:
                raise PTQ4VMError(
                    f"Expected {name} of at least 0, got {getattr(self, name)}. Raise it."
                )

    def defaults(self, bits: str) -> Values:
        """Return the defaults of this method at these bits, also for its data and quantizers."""
        defaults = biq_defaults(bits, solves=self.solves, learns=self.learns)
        factor = defaults["retrain_factor"] if self.retrain_factor == AUTO else self.retrain_factor
        if not factor:
            defaults |= {f"retrain_{name}": None for name in RETRAINING_RATES}
        return defaults

    def chosen(self, bits: str) -> Self:
        """Return the settings with a value for each one that is left out."""
        defaults = self.defaults(bits)
        return replace(self, **{name: defaults[name] for name in left_out(self)})

    def retraining_speed(self, name: str) -> float:
        """Return a retraining learning rate, such as ``scale_lr``, divided by its tuned value."""
        rate = getattr(self, f"retrain_{name}")
        return float(getattr(self, name) if rate is None else rate) / RETRAINING_RATES[name]

    def require_placement(self, qconfig: QConfig) -> None:
        """Check that the placement supports layer-wise reconstruction, if that is selected.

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
        truth_weight: weight of the alpha loss against the true alpha. Clips without true alpha use
            the teacher's alpha. True alpha overfits to its people.
        teacher_weight: weight of the alpha loss against the teacher's alpha.
        l1_weight: weight of the mean absolute error within an alpha loss.
        mse_weight: weight of the mean squared error within an alpha loss. The paper uses only this
            term.
        log_weight: weight of a robust error within an alpha loss. It grows only
            logarithmically above 0.1, so wrong objects don't outweigh the edges.
        fgr_weight: weight of the mean absolute foreground error against the teacher.
        state_weight: weight of the mean absolute error of the recurrent states against the teacher.
        feature_weight: weight of the blocks' feature error against the teacher, relative to the
            feature variance. It constrains the network even where alpha is correct, which helps on
            unseen people and places.
        coherence_weight: weight of the squared error of alpha's change between frames, against the
            teacher.
        flow_weight: λ of optical flow assistance (OFA); 0 turns it off.
        flow_of: what OFA warps and compares with the next frame. ``alpha`` or None is the
            published form. ``error`` is alpha minus the teacher's alpha. That loss is 0 for a
            perfect model even where the flow is wrong, so it can have a far higher weight.
        authors_code: compute GAC as the code of the paper's authors does. Alpha gets a plain clamp,
            without a gradient outside [0, 1], and OFA is a mean over pairs of frames. Only layers
            with a folded BatchNorm get γ and β. Zero points are fixed, and so are the scales that
            have more bits than the model, as in its first and last layer.

    Raises:
        PTQ4VMError: a weight is negative, or neither ``truth_weight`` nor ``teacher_weight`` is
            above 0.
    """

    truth_weight: float = 0.5
    teacher_weight: float = 0.5
    l1_weight: float = 1.0
    mse_weight: float = 5.0
    log_weight: float | None = field(default=None, kw_only=True)
    fgr_weight: float = 0.1
    state_weight: float = 0.02
    feature_weight: float = 0.0
    coherence_weight: float = 0.0
    flow_weight: float = 0.05
    flow_of: Literal["alpha", "error"] | None = field(default=None, kw_only=True)
    authors_code: bool | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if self.flow_of not in (None, "alpha", "error"):
            raise PTQ4VMError(f"Expected flow_of alpha or error, got {self.flow_of}. Correct it.")
        if self.truth_weight <= 0 and self.teacher_weight <= 0:
            raise PTQ4VMError(
                "Expected truth_weight or teacher_weight above 0, got neither. Set one of them."
            )
        for term in fields(GlobalLossSettings):
            weight = getattr(self, term.name)
            if term.name.endswith("_weight") and (weight or 0) < 0:
                raise PTQ4VMError(f"Expected {term.name} of at least 0, got {weight}. Raise it.")


@dataclass(frozen=True)
class GACSettings(GlobalLossSettings, FlowSettings):
    """Settings of :class:`GACModule`. The defaults are those of ``fit/gac_ofa_w4a4.yaml``.

    Args:
        affine: ``per_channel`` γ and β, or the paper's ``per_layer`` scalars.
        scale_bias: γ scales the bias too, γ (W x + b) + β, as in the paper's published code.
            Otherwise γ scales only W x, as in the paper's formula.
        lr: Adam's learning rate for log γ, β, log scales and zero points; cosine decay over the
            fit. ``auto`` is 2.5e-3 after a learned rounding, and a quarter after solved weights.
        absolute_scales: apply ``lr`` to the activation scales instead of their logarithms, as
            published. At a scale of 0.05, a rate of 1e-4 equals 2e-3 in log space.
        weight_lr: Adam's learning rate for the integer weights, in quantization steps, with a
            straight-through estimator. Each weight moves by at most one step. 0 keeps the rounding
            from block reconstruction, as the paper does.
        max_grad_norm: clip gradients to this norm; 0 disables clipping. With a low norm, a hard
            clip counts no more than an easy one.
        window: number of frames to unroll. Each clip has its own window, which starts anywhere,
            from the float network's state at that frame. By default the whole clip is unrolled.
        average: decay of an exponential moving average (EMA) of all learned parameters. The EMA is
            the result; 0 keeps the last step. Integer weights that oscillate between two values
            settle at the more frequent value.
        vary: fraction of the clips to augment with random zoom, light and noise. This
            exposes errors that block reconstruction has not seen. ``auto`` is 1, or 0 if
            the encoder was retrained, since retraining already augments.
        fixed_blocks: fraction of the blocks to freeze, starting at the first; by default none.
            ``retrained`` freezes the encoder if block reconstruction retrained it, else nothing.
            ``auto`` is the same, but uses 0.3 without retraining.
        scale_lr: learning rate of the activations' scales and zero points; None for ``lr``.
            ``auto`` is 1e-2 after a learned rounding, and a quarter after solved weights.
        warmup_steps: steps of linear learning rate warm-up. Adam's first steps
            move every parameter by the full rate, however noisy its gradient is.
        zoom: maximum zoom of an augmented clip; None for 1.3.
        backgrounds: fraction of the augmented clips whose people get another clip's background.
        poor_light: fraction of the augmented clips that are dimmed by up to 60 %, and get sensor
            noise of up to 17 grey levels.
        warm_states: fraction of the augmented clips that start from the float network's state
            after their own frames. The others start from an empty state.
        large_frames: fraction of the steps on frames of twice the size. The networks downsample
            these, and RVM's refiner runs. ``auto`` is 0.25, or none for a model without a refiner.
        learn_input_scales: also learn the scales of the input channels that BIQ has chosen.
        weight_stop: fraction of the fit after which the integer weights stay fixed, so that the
            other parameters can settle on them. None lets them learn to the end.
    """

    truth_weight: float = 0.0
    teacher_weight: float = 1.0
    l1_weight: float = 0.0
    mse_weight: float = 0.0
    log_weight: float | None = field(default=2.0, kw_only=True)
    feature_weight: float = 1.0
    flow_weight: float = 0.5
    flow_of: Literal["alpha", "error"] | None = field(default="error", kw_only=True)
    affine: Literal["per_channel", "per_layer"] = "per_channel"
    scale_bias: bool = True
    lr: AutoFloat = AUTO
    absolute_scales: bool = False
    weight_lr: float = 0.0
    max_grad_norm: float = 0.01
    window: int | None = None
    average: float = 0.8
    vary: float | Literal["auto"] | None = 1.0
    fixed_blocks: float | Literal["retrained", "auto"] | None = 0.0
    scale_lr: AutoFloat | None = AUTO
    warmup_steps: int | None = 6
    zoom: float | None = None
    backgrounds: float | None = None
    poor_light: float | None = None
    warm_states: float | None = None
    large_frames: AutoFloat | None = None
    learn_input_scales: bool | None = None
    weight_stop: float | None = None

    def __post_init__(self) -> None:
        FlowSettings.__post_init__(self)
        GlobalLossSettings.__post_init__(self)
        for name, value in (("scale_lr", self.scale_lr), ("warmup_steps", self.warmup_steps)):
            if value not in (None, AUTO) and value < 0:  # type: ignore[operator]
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
        self._check_views()

    def _check_views(self) -> None:
        for name in ("backgrounds", "poor_light", "warm_states", "large_frames", "weight_stop"):
            if name not in left_out(self) and not 0 <= (getattr(self, name) or 0) <= 1:
                raise PTQ4VMError(
                    f"Expected {name} within [0, 1], got {getattr(self, name)}. Correct it."
                )
        if self.zoom is not None and self.zoom < 1:
            raise PTQ4VMError(f"Expected a zoom of at least 1, got {self.zoom}. Raise it.")
        if self.backgrounds and self.truth_weight > 0:
            raise PTQ4VMError(
                "backgrounds can't be combined with truth_weight: a new background may show "
                "people, whom the true alpha lacks. Set one of them to 0."
            )
        if self.weight_stop is not None and self.weight_lr == 0:
            warnings.warn(
                "weight_stop has no effect without weight_lr. Leave it out.", stacklevel=5
            )
        for name in ("zoom", "backgrounds", "poor_light", "warm_states"):
            if getattr(self, name) and not self.vary:
                warnings.warn(f"{name} has no effect without vary. Leave it out.", stacklevel=5)


def require_truth(settings: GACSettings, data: Any) -> None:
    """Check that the datamodule has labels if the loss uses the true alpha.

    Raises:
        PTQ4VMError: ``truth_weight`` is positive, but ``data.labels`` is false.
    """
    if settings.truth_weight > 0 and not data.labels:
        raise PTQ4VMError(
            f"truth_weight is {settings.truth_weight:g}, but data.labels is false, so there is no "
            "true alpha to learn from. Set gac.truth_weight to 0, or leave data.labels out."
        )


def warn_of_window(settings: GACSettings, seq_length: int) -> None:
    """Warn if the sequences are shorter than ``window``."""
    if (settings.window or 0) > seq_length:
        warnings.warn(
            f"GAC's window is {settings.window}, but its sequences have {seq_length} frames. For "
            f"the whole window, set --data.seq_length {settings.window}.",
            stacklevel=1,
        )

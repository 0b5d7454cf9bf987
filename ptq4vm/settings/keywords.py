"""Names and types of the phases' keyword arguments, for editors and type checkers.

Each class mirrors a dataclass of settings, which has the defaults and the documentation.
"""

from typing import Literal, TypedDict

from ptq4vm.settings.choices import Choice
from ptq4vm.settings.defaults import AutoBool, AutoFloat, AutoInt
from ptq4vm.settings.phases import FlowName
from ptq4vm.settings.slim import Widths
from ptq4vm.utils.annotations import PathOption


class FlowKeywords(TypedDict, total=False):
    """Fields of :class:`~ptq4vm.settings.phases.FlowSettings`."""

    flow: FlowName
    flow_weights: PathOption | None


class BlockReconstructionKeywords(FlowKeywords, total=False):
    """Fields of :class:`~ptq4vm.settings.phases.BlockReconstructionSettings`."""

    scale_inputs: AutoBool
    learn_rounding: bool
    learn_scales: bool
    rounding: Choice | type
    drop_prob: AutoFloat
    rounding_lr: AutoFloat
    scale_lr: AutoFloat
    affine_lr: AutoFloat
    absolute_scales: bool
    rounding_weight: float
    warmup: float
    solver: Choice | type | None
    pooled_headroom: AutoFloat | None
    granularity: Literal["block", "layer"]
    retrain_factor: AutoInt | None
    retrain_rounding_lr: AutoFloat | None
    retrain_scale_lr: AutoFloat | None
    retrain_affine_lr: AutoFloat | None
    center_foreground: AutoBool | None


class GACKeywords(FlowKeywords, total=False):
    """Fields of :class:`~ptq4vm.settings.phases.GACSettings`."""

    truth_weight: float
    teacher_weight: float
    l1_weight: float
    mse_weight: float
    log_weight: float | None
    fgr_weight: float
    state_weight: float
    feature_weight: float
    coherence_weight: float
    flow_weight: float
    flow_of: Literal["alpha", "error"] | None
    authors_code: bool | None
    affine: Literal["per_channel", "per_layer"]
    scale_bias: bool
    lr: AutoFloat
    absolute_scales: bool
    weight_lr: float
    max_grad_norm: float
    window: int | None
    average: float
    vary: float | Literal["auto"] | None
    fixed_blocks: float | Literal["retrained", "auto"] | None
    scale_lr: AutoFloat | None
    warmup_steps: int | None
    zoom: float | None
    backgrounds: float | None
    poor_light: float | None
    warm_states: float | None
    large_frames: AutoFloat | None
    learn_input_scales: bool | None
    weight_stop: float | None


class SlimKeywords(FlowKeywords, total=False):
    """Fields of :class:`~ptq4vm.settings.slim.SlimSettings`."""

    widths: Widths | None
    crop: int
    lead_in: int
    lr: float
    max_grad_norm: float
    mse_weight: float
    coherence_weight: float
    fgr_weight: float
    margin_weight: float

"""GAC and OFA: global affine calibration with optical flow assistance.

Every quantized layer computes y = γ (W_q ∗ x_q) + b + β. The whole network is unrolled over the
frames t of a clip and trained on the error of its alpha α̂:

    minimize over γ, β and s:  ‖α̂ − α‖²  +  λ Σ ‖α̂_t − warp(α̂_{t−1})‖₁

s are the activation scales, and λ is the OFA weight. :func:`loss_terms` computes these terms and
the extra terms of the recipes. :class:`~ptq4vm.phases.GACModule` runs the method as a Lightning
fit.
"""

import warnings
from collections.abc import Collection, Mapping
from itertools import takewhile

import torch
from torch import Tensor

from ptq4vm.graph import block_layers, quantized_layers, run_blocks
from ptq4vm.graph.blocks import slim_layers
from ptq4vm.graph.trace import example_frame, trace
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.gac.ofa import ofa_loss
from ptq4vm.phases.gac.samples import VariedClip
from ptq4vm.phases.losses import alpha_loss, feature_loss, sum_terms
from ptq4vm.quantizers import clamp_ste
from ptq4vm.settings.phases import GlobalLossSettings
from ptq4vm.settings.qconfig import parse_bits
from ptq4vm.types import CalibrationClip, RecurrentState

TERMS = ("truth", "teacher", "fgr", "state", "feature", "flow", "coherence")
"""Names of the terms of the loss. Each has a weight, such as ``flow_weight``."""


def begin_global_calibration(
    network: MattingModel,
    teacher: MattingModel,
    *,
    per_channel: bool,
    learn_codes: bool,
    scale_bias: bool = False,
    solved: bool = False,
    fixed_blocks: float = 0.0,
    learn_input_scales: bool = False,
) -> None:
    """Add γ and β to the quantized layers in place, and unfreeze the parameters that GAC trains.

    Args:
        network: the quantized network, with fixed weights.
        teacher: the float network, BatchNorm folded.
        per_channel: use one γ and β per output channel instead of per layer.
        learn_codes: also train the integer weights.
        scale_bias: γ scales the bias too.
        solved: True for GPTQ weights. They compensate for each other's errors, so the latent
            weights aren't initialized towards the float weights.
        fixed_blocks: fraction of the blocks to keep frozen, counted from the input.
        learn_input_scales: also train the scales of the input channels, in layers that have them.
    """
    slim = slim_layers(network, teacher)
    fixed = _first_layers(network, fixed_blocks)
    for name, layer in quantized_layers(network).items():
        if name in fixed:
            continue
        scales_input = learn_input_scales and layer.scales_input
        layer.start_affine(per_channel=per_channel, scale_bias=scale_bias, of_input=scales_input)
        # All parameters of a loaded checkpoint are frozen.
        for quantizer in layer.activation_quantizers:
            quantizer.log_scale.requires_grad_(True)
            quantizer.offset.requires_grad_(quantizer.spec.grid == "affine")
        if learn_codes:
            floats = teacher.get_parameter(f"{name}.weight")
            scaled = None if solved or name in slim else layer.scaled_like(floats)
            layer.weight_quantizer.start_latent(layer.weight, scaled)


def keep_authors_parameters_(network: MattingModel, unfolded: MattingModel) -> None:
    """After :func:`begin_global_calibration`, leave only what the authors' code learns.

    Args:
        network: the quantized network.
        unfolded: the float network, with its BatchNorm layers.
    """
    traced = trace(unfolded, example_frame(unfolded))
    normalized = {layer.name for layer in traced if layer.batch_norm is not None}
    if not normalized:
        message = f"{network.name} has no BatchNorm, so with authors_code only its scales learn."
        warnings.warn(message, stacklevel=1)
    _, activation_bits = parse_bits(network.qconfig.bits)
    for name, layer in quantized_layers(network).items():
        if name not in normalized:
            layer.affine = None
        for quantizer in layer.activation_quantizers:
            quantizer.offset.requires_grad_(False)
            if quantizer.spec.bits > activation_bits:
                quantizer.log_scale.requires_grad_(False)


def retrained_encoder(network: MattingModel, retrained: Collection[str]) -> float:
    """Return the encoder's fraction of the quantized blocks if its end is retrained, else 0.

    The encoder consists of all blocks before the first recurrent block.
    """
    encoder = list(takewhile(lambda block: block.state is None, network.blocks()))
    if not encoder or encoder[-1].name not in retrained:
        return 0.0
    quantized = [block.name for block in network.blocks() if block_layers(network, block)]
    # Add half a block, because converting the fraction back to a count rounds down.
    return (quantized.index(encoder[-1].name) + 1.5) / len(quantized)


def _first_layers(network: MattingModel, fraction: float) -> set[str]:
    """Return the layer names of the leading quantized blocks; ``fraction`` is their fraction."""
    blocks = [names for block in network.blocks() if (names := block_layers(network, block))]
    return {name for names in blocks[: int(fraction * len(blocks))] for name in names}


def global_loss(
    network: MattingModel,
    teacher: MattingModel,
    batch: CalibrationClip,
    settings: GlobalLossSettings,
) -> Tensor:
    """Unroll the quantized network over a batch of clips; return the weighted loss.

    The network's own state is fed back. Both networks start from the initial state of the clips, so
    any difference comes from the networks.

    Args:
        network: the quantized network.
        teacher: the float network.
        batch: clips, (B, T, C, H, W).
        settings: the weights of the terms.

    Returns:
        The weighted sum of the terms, a scalar.

    Example:
        >>> import torch
        >>> from ptq4vm.calibration import make_teacher
        >>> from ptq4vm.phases.gac.method import GlobalLossSettings, global_loss
        >>> from ptq4vm.models import create_model
        >>> from ptq4vm.types import CalibrationClip, RecurrentState
        >>> network = create_model("rvm_mobilenetv3")  # random weights
        >>> src = torch.rand(1, 3, 3, 32, 32)
        >>> fgr, pha, states = make_teacher(network).forward(src)
        >>> still, seen = torch.zeros(1, 2, 2, 32, 32), torch.ones(1, 2, 1, 32, 32)
        >>> targets = (pha, fgr, pha, states, still, seen, network.initial_state(src[:, 0]))
        >>> batch = CalibrationClip(torch.zeros(1), src, *targets)
        >>> loss = global_loss(network, network, batch, GlobalLossSettings(flow_weight=0.0))
        >>> bool(loss < 1e-3)  # the float network against itself
        True
    """
    values, states = run_blocks(network.blocks(), {"src": batch.src}, batch.first_state)
    return sum_terms(loss_terms(values, states, batch, settings, teacher))


def loss_terms(
    values: Mapping[str, Tensor],
    states: RecurrentState,
    batch: CalibrationClip,
    settings: GlobalLossSettings,
    teacher: MattingModel,
) -> dict[str, Tensor]:
    """Return the weighted scalar terms of :func:`global_loss` by name.

    Args:
        values: the quantized network's alpha ``pha``, foreground ``fgr`` and feature maps of all
            blocks, (B, T, C, h, w).
        states: the quantized network's recurrent states after each frame, (B, T, C, h, w).
        batch: clips, with alpha and states of the float network.
        settings: the weights of the terms.
        teacher: the float network. It runs if its foreground or its feature maps are compared.
    """
    # Stored clips hold the teacher's alpha and states, but neither its foreground nor its features.
    targets: Mapping[str, Tensor] = {"pha": batch.teacher_pha}
    target_states = batch.teacher_state
    if isinstance(batch, VariedClip) and batch.teacher_values is not None:
        targets = batch.teacher_values
    elif settings.fgr_weight > 0 or settings.feature_weight > 0:
        with torch.no_grad():
            frames = {"src": batch.src}
            targets, target_states = run_blocks(teacher.blocks(), frames, batch.first_state)
    # Clamp with a straight-through estimator. The gradient is zero where the clamped alpha already
    # equals the target, and still useful where alpha saturates at the wrong value.
    unclamped = values.get("pha_unclamped", values["pha"])
    pha = clamp_ste(unclamped, 0.0, 1.0)
    if settings.authors_code:  # not torch.clamp, whose gradient at the bounds differs by version
        pha = torch.where(pha == unclamped, pha, pha.detach())

    terms = {}
    norms = (settings.l1_weight, settings.mse_weight, settings.log_weight or 0.0)
    if settings.truth_weight > 0:
        terms["truth"] = settings.truth_weight * alpha_loss(pha, batch.pha, *norms)
    if settings.teacher_weight > 0:
        terms["teacher"] = settings.teacher_weight * alpha_loss(pha, targets["pha"], *norms)
    if settings.fgr_weight > 0:
        error = (values["fgr"] - targets["fgr"]).abs().mean()
        terms["fgr"] = settings.fgr_weight * error
    if settings.state_weight > 0 and states:
        errors = []
        for state, target_state in zip(states, target_states, strict=True):
            if state.shape == target_state.shape:  # a slim decoder has other channels
                errors.append((state - target_state).abs().mean())
        terms["state"] = settings.state_weight * torch.stack(errors).sum()
    if settings.feature_weight > 0:
        terms["feature"] = settings.feature_weight * feature_loss(values, targets)

    # Average the temporal terms over all T frames like the other terms, although there are only
    # T - 1 frame pairs.
    time = pha.shape[1]
    fraction = (time - 1) / time
    flow_fraction = 1.0 if settings.authors_code else fraction
    if settings.flow_weight > 0 and time > 1:
        tracked = pha - targets["pha"] if settings.flow_of == "error" else pha
        error = ofa_loss(tracked, batch.flow, batch.visible)
        terms["flow"] = flow_fraction * settings.flow_weight * error
    if settings.coherence_weight > 0 and time > 1:
        error = (pha.diff(dim=1) - targets["pha"].diff(dim=1)).square().mean()
        terms["coherence"] = fraction * settings.coherence_weight * error
    return terms

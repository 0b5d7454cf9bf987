"""A slim decoder for RVM: fewer channels where the maps are large, learned from the float model.

The last steps of RVM's decoder work on the largest maps and take half of the time per frame. The
slim model keeps the original encoder, so the encoder features are computed once. Both decoders run
on small crops of these features, mostly around the edges of people. The slim decoder is distilled
from the original's matte.

:class:`~ptq4vm.phases.SlimModule` runs the method as a Lightning fit.
"""

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from ptq4vm.data.scan.files import ping_pong
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import fold_batch_norm_, run_blocks
from ptq4vm.graph.blocks import named_blocks, owns
from ptq4vm.models import create_model
from ptq4vm.models.base import MattingModel
from ptq4vm.models.dead_channels import active_channels, expanding_blocks
from ptq4vm.models.rvm import RobustVideoMatting, checked_widths
from ptq4vm.phases.losses import alpha_loss
from ptq4vm.quantizers import clamp_ste
from ptq4vm.settings.slim import SlimSettings


def require_slimmable(network: MattingModel, settings: SlimSettings) -> RobustVideoMatting:
    """Check that the network is an RVM that can be slimmed, and return it.

    Raises:
        PTQ4VMError: The network isn't RVM, it downsamples, or the widths don't make it slimmer.
    """
    if not isinstance(network, RobustVideoMatting):
        raise PTQ4VMError(
            f"Only RVM has a slim decoder, not {network.name}. Quantize it as it is: "
            "`fit --config fit/biq_w8a8.yaml`, or `quantize --recipe w8a8`."
        )
    if network.downsample_ratio != 1:
        raise PTQ4VMError(
            f"A slim decoder learns at the size of the data, not at downsample_ratio "
            f"{network.downsample_ratio:g}. Leave it out: the model takes any ratio when it mattes."
        )
    if checked_widths(settings.widths_for(network.widths), network.widths) == network.widths:
        raise PTQ4VMError(f"The widths {list(network.widths)} are the original's. Lower one.")
    return network


def make_slim(original: RobustVideoMatting, settings: SlimSettings) -> RobustVideoMatting:
    """Return a frozen copy of a folded RVM with fewer channels.

    The encoder loses only dead channels. The narrower decoder layers are initialized to zero.
    """
    arguments = {**original.arguments, "widths": settings.widths_for(original.widths)}
    slim: Any = create_model(original.name, downsample_ratio=original.downsample_ratio, **arguments)
    weights = original.state_dict()
    for name, tensor in fold_batch_norm_(slim).state_dict().items():
        if tensor.shape == weights[name].shape:
            tensor.copy_(weights[name])
        else:
            tensor.zero_()
    if slim.variant == "mobilenetv3":
        blocks = expanding_blocks(slim.backbone)
        slim.keep_encoder_channels([active_channels(block) for block in blocks])
    return slim  # type: ignore[no-any-return]


def learned_convolutions(network: MattingModel, names: Collection[str]) -> dict[str, nn.Conv2d]:
    """Return the convolutions of the named blocks and of the refiner, by name."""
    blocks = named_blocks(network, names)
    convolutions = {}
    for name, module in network.named_modules():
        learns = name.startswith("refiner.conv.") or any(owns(block, name) for block in blocks)
        if learns and isinstance(module, nn.Conv2d):
            convolutions[name] = module
    return convolutions


def decode(
    network: RobustVideoMatting,
    names: Collection[str],
    features: Mapping[str, Tensor],
    settle: int = 0,
) -> dict[str, Tensor]:
    """Run the last steps of the decoder, and the refiner.

    The refiner runs without upsampling here. That suffices to train it, because its layers run at
    the low resolution regardless of the output size.

    Args:
        network: slim or original network.
        names: names of the blocks to run.
        features: inputs of these blocks, (B, T, C, h, w) each.
        settle: number of warm-up frames for the recurrent state, which starts empty. The warm-up
            plays the same frames back and forth. A decoder trained only on the first frames of
            clips drifts in later frames.

    Returns:
        ``pha`` and ``fgr`` before they are clamped, (2 B, T, C, h, w): without the refiner, then
        with it.
    """
    blocks = named_blocks(network, names)
    src = features[blocks[0].inputs[-1]]
    state = network.initial_state(src[:, 0])
    recurrent = [block for block in blocks if block.state is not None]
    if settle > 0 and recurrent:
        earlier = [ping_pong(step, src.shape[1]) for step in range(settle, 0, -1)]
        before = {name: feature[:, earlier] for name, feature in features.items()}
        with torch.no_grad():
            _, states = run_blocks(recurrent, before, state)
        # The blocks that ran return one state per frame. The other states are unchanged.
        state = tuple(each[:, -1] if each.dim() == 5 else each for each in states)
    values, _ = run_blocks(blocks, features, state)
    residual, pha = (values[name] for name in blocks[-1].outputs)
    frames = [value.flatten(0, 1) for value in (src, src, residual, pha, values["hidden0"])]
    fine_residual, fine_pha = network.refiner(*frames)
    return {
        "pha": torch.cat([pha, fine_pha.view_as(pha)]),
        "fgr": torch.cat([src + residual, src + fine_residual.view_as(residual)]),
    }


def loss_terms(
    mattes: Mapping[str, Tensor], targets: Mapping[str, Tensor], settings: SlimSettings
) -> dict[str, Tensor]:
    """Return the weighted scalar loss terms by name, for two results of :func:`decode`."""
    pha = clamp_ste(mattes["pha"], 0.0, 1.0)
    target = targets["pha"].clamp(0, 1)
    terms = {"teacher": alpha_loss(pha, target, l1_weight=1.0, mse_weight=settings.mse_weight)}
    # Match the original's margin beyond [0, 1], so that the clamp removes quantization noise.
    beyond = mattes["pha"].clamp(-1, 2) - targets["pha"].clamp(-1, 2)
    terms["margin"] = settings.margin_weight * beyond.abs().mean()
    # The foreground is arbitrary where alpha is 0.
    color = (mattes["fgr"] - targets["fgr"]).abs() * (target > 0)
    terms["fgr"] = settings.fgr_weight * color.mean()
    if pha.shape[1] > 1:
        changes = pha.diff(dim=1), target.diff(dim=1)
        flicker = alpha_loss(*changes, l1_weight=1.0, mse_weight=settings.mse_weight)
        terms["coherence"] = settings.coherence_weight * flicker
    return terms

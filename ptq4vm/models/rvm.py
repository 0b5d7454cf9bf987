"""Robust Video Matting (Lin et al., arXiv 2108.11515), written from the paper.

It loads the authors' checkpoints.
"""

import reprlib
from collections.abc import Sequence
from functools import partial
from typing import Any, Literal, get_args

import torch
from torch import Tensor
from torch.nn import functional as F

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.models.dead_channels import expanding_blocks, keep_channels_
from ptq4vm.models.registry import register_model
from ptq4vm.models.rvm_layers import (
    LRASPP,
    Decoder,
    DeepGuidedFilter,
    FastGuidedFilter,
    MobileNetFeatures,
    Projection,
    mobilenet_blocks,
    resnet_blocks,
    resnet_features,
)
from ptq4vm.settings.slim import Widths
from ptq4vm.types import RecurrentState

Variant = Literal["mobilenetv3", "resnet50"]
RefinerName = Literal["deep_guided_filter", "fast_guided_filter"]


_WIDTHS: dict[str, tuple[Widths, int, Widths]] = {
    "mobilenetv3": ((16, 24, 40, 960), 128, (80, 40, 32, 16)),
    "resnet50": ((64, 256, 512, 2048), 256, (128, 64, 32, 16)),
}
"""Channels of each variant.

In this order: encoder features at strides 2, 4, 8 and 16; bottleneck; decoder steps decode3 to
decode0.
"""
_STEPS = ("decode3", "decode2", "decode1", "decode0")
_SENSITIVE = tuple(f"backbone.features.{index}" for index in range(4))
"""These blocks of MobileNetV3 have few channels, so integer kernels gain nothing in them."""
_IMAGENET_MEAN, _IMAGENET_STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


class RobustVideoMatting(MattingModel):
    """Recurrent video matting network.

    Its state is four tensors (r1, r2, r3, r4), at 1/2, 1/4, 1/8 and 1/16 of the downsampled frame.

    Args:
        variant: Encoder, ``mobilenetv3`` (3.7 M parameters) or ``resnet50`` (26.9 M).
        refiner: Guided filter that upsamples the matte to the frame size; used only if
            ``downsample_ratio`` is below 1.
        downsample_ratio: Scale of the network's body relative to the frame size, in (0, 1].
        widths: Channels of the decoder's four upsampling steps, the coarsest first; by default
            the published widths.
        expansions: Channels inside each of the 14 expanding blocks of MobileNetV3; by default all.

    Raises:
        PTQ4VMError: The variant or refiner is unknown, or the ratio or a width is out of range.
    """

    state_bound = 1.0  # each state is a convex combination of tanh outputs
    working_multiple = 1
    refines = True

    def __init__(
        self,
        variant: Variant = "mobilenetv3",
        refiner: RefinerName = "deep_guided_filter",
        downsample_ratio: float = 1.0,
        widths: Sequence[int] | None = None,
        expansions: Sequence[int] | None = None,
    ) -> None:
        super().__init__()
        _require_choice("variant", variant, get_args(Variant))
        _require_choice("refiner", refiner, get_args(RefinerName))
        self.name = f"rvm_{variant}"
        self.variant = variant
        self.arguments = {"refiner": refiner}
        self.downsample_ratio = downsample_ratio
        features, bottleneck, published = _WIDTHS[variant]
        self.widths = published if widths is None else checked_widths(widths, published)
        if self.widths != published:
            self.arguments = {"refiner": refiner, "widths": list(self.widths)}
            first = min(step for step in range(4) if self.widths[step] != published[step])
            self.relearned = (*_STEPS[first:], "project_mat")
        width3, width2, width1, width0 = self.widths
        # Half of a step's channels are recurrent; decode0 has no state.
        self._recurrent = (width1 // 2, width2 // 2, width3 // 2, bottleneck // 2)
        self.backbone = MobileNetFeatures() if variant == "mobilenetv3" else resnet_features()
        # A slim decoder changes alpha far more than these blocks do.
        if variant == "mobilenetv3" and self.widths == published:
            self.sensitive_modules = _SENSITIVE
        self.aspp = LRASPP(features[3], bottleneck)
        self.decoder = Decoder(features[:3], bottleneck, self.widths)
        self.project_mat = Projection(width0, 4)
        # Used in training on segmentation data only; kept so that the authors' checkpoints load
        # strictly.
        self.project_seg = Projection(width0, 1)
        deep = refiner == "deep_guided_filter"
        self.refiner = DeepGuidedFilter(width0) if deep else FastGuidedFilter()
        # Not persistent: the authors' checkpoints don't hold them.
        mean = torch.tensor(_IMAGENET_MEAN).view(1, 3, 1, 1)
        self.register_buffer("_mean", mean, persistent=False)
        std = torch.tensor(_IMAGENET_STD).view(1, 3, 1, 1)
        self.register_buffer("_std", std, persistent=False)
        if expansions is not None:
            self._require_expansions(expansions)
            self.keep_encoder_channels([range(count) for count in expansions])

    def _require_expansions(self, expansions: Sequence[int]) -> None:
        blocks = expanding_blocks(self.backbone) if self.variant == "mobilenetv3" else []
        published: list[Any] = [block[0].out_channels for block in blocks]
        pairs = zip(expansions, published, strict=False)
        if len(expansions) != len(published) or not all(1 <= n <= most for n, most in pairs):
            raise PTQ4VMError(
                f"Expected expansions from 1 up to {published}, got {reprlib.repr(expansions)}. "
                "Correct them."
            )

    def keep_encoder_channels(self, channels: Sequence[Sequence[int]]) -> None:
        """Remove all but these channels from each expanding block of MobileNetV3."""
        blocks = expanding_blocks(self.backbone)
        for block, kept in zip(blocks, channels, strict=True):
            keep_channels_(block, kept)
        self.arguments = {**self.arguments, "expansions": [len(kept) for kept in channels]}

    def blocks(self) -> tuple[Block, ...]:
        """Return the network's blocks in order.

        These are the encoder layers, LR-ASPP, the recurrent decoder steps, the projection and the
        refiner.
        """
        # At the frame's own size project_mat already emits the result: no downsampling, no refiner.
        refines = self.downsample_ratio < 1
        small = "src_small" if refines else "src"
        matte = ("residual_small", "pha_small") if refines else ("residual", "pha_unclamped")
        encoder = mobilenet_blocks if self.variant == "mobilenetv3" else resnet_blocks
        decoder_inputs = {
            4: ("pooled",),
            3: ("hidden4", "f3", small),
            2: ("hidden3", "f2", small),
            1: ("hidden2", "f1", small),
            0: ("hidden1", small),
        }
        decoder = [
            Block(
                name=f"decode{level}",
                inputs=inputs,
                outputs=(f"hidden{level}",),
                forward=partial(self._decode, level),
                modules=(f"decoder.decode{level}",),
                # The states r1 to r4 have the indices 0 to 3; decode0 has none.
                state=level - 1 if level > 0 else None,
            )
            for level, inputs in decoder_inputs.items()
        ]
        body = (
            *encoder(self.backbone, small, self._normalize),
            Block("aspp", ("f4",), ("pooled",), lambda x: (self.aspp(x),), ("aspp",)),
            *decoder,
            Block("project_mat", ("hidden0",), matte, self._project, ("project_mat",)),
        )
        outputs = ("residual", "pha_unclamped")
        compose = Block("compose", ("src", *outputs), ("fgr", "pha"), _compose)
        if not refines:
            return (*body, compose)
        inputs = ("src", small, *matte, "hidden0")
        return (
            Block("downsample", ("src",), (small,), lambda src: (self.downsample(src),)),
            *body,
            Block("refiner", inputs, outputs, lambda *x: self.refiner(*x), ("refiner",)),
            compose,
        )

    def initial_state(self, src: Tensor) -> RecurrentState:
        """Return zero states r1 to r4, (B, c, h, w) each, for frames like ``src`` (B, 3, H, W)."""
        height, width = self._small_size(src)
        state = []
        for count in self._recurrent:
            # Convolutions of stride 2 round odd sizes up.
            height, width = (height + 1) // 2, (width + 1) // 2
            state.append(src.new_zeros(src.shape[0], count, height, width))
        return tuple(state)

    def downsample(self, src: Tensor) -> Tensor:
        """Return the frame at the size at which the body works, (B, 3, h, w)."""
        # As in the authors' ONNX export, the scale is not recomputed from the rounded size.
        return F.interpolate(
            src, scale_factor=self.downsample_ratio, mode="bilinear", recompute_scale_factor=False
        )

    def compose_small(self, values: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Return foreground and alpha of the downsampled frame."""
        return _compose(values["src_small"], values["residual_small"], values["pha_small"])

    def _small_size(self, src: Tensor) -> tuple[int, int]:
        # Rounded down, as interpolate does for a scale_factor.
        height, width = (int(side * self.downsample_ratio) for side in src.shape[-2:])
        if height < 1 or width < 1:
            raise PTQ4VMError(
                f"Expected frames of at least one pixel after downsampling, got {tuple(src.shape)} "
                f"at downsample_ratio {self.downsample_ratio}. Raise the ratio."
            )
        return height, width

    def _decode(self, level: int, *arguments: Tensor) -> tuple[Tensor, ...]:
        result = self.decoder.get_submodule(f"decode{level}")(*arguments)
        return result if isinstance(result, tuple) else (result,)

    def _project(self, hidden: Tensor) -> tuple[Tensor, Tensor]:
        matte = self.project_mat(hidden)
        # Three channels of the foreground's residual, one of alpha.
        return matte[:, :3], matte[:, 3:]

    def _normalize(self, src: Tensor) -> Tensor:
        # The encoder alone reads normalised frames; decoder and refiner read RGB in [0, 1].
        return (src - self.get_buffer("_mean")) / self.get_buffer("_std")


def _require_choice(option: str, value: str, choices: Sequence[str]) -> None:
    if value not in choices:
        raise PTQ4VMError(
            f"Expected {option} to be one of {', '.join(choices)}, got {value!r}. Choose one of "
            "those."
        )


def checked_widths(widths: Sequence[int], published: Widths) -> Widths:
    """Return the decoder widths; raise a PTQ4VMError if they are invalid."""
    # The upper limit keeps a damaged file from asking for all memory.
    allowed = [range(2, width + 1, 2) for width in published]
    is_four = isinstance(widths, Sequence) and len(widths) == len(allowed)
    if not is_four or any(width not in allowed[step] for step, width in enumerate(widths)):
        raise PTQ4VMError(
            f"Expected four even widths from 2 up to {list(published)}, got {widths}. Correct them."
        )
    width3, width2, width1, width0 = map(int, widths)
    return width3, width2, width1, width0


def _compose(src: Tensor, residual: Tensor, pha: Tensor) -> tuple[Tensor, Tensor]:
    # The network predicts the foreground less the frame, as in arXiv 2012.07810: 0 where they
    # agree.
    return (residual + src).clamp_(0, 1), pha.clamp(0, 1)


@register_model("rvm_mobilenetv3")
def rvm_mobilenetv3(
    refiner: RefinerName = "deep_guided_filter",
    downsample_ratio: float = 1.0,
    widths: Sequence[int] | None = None,
    expansions: Sequence[int] | None = None,
) -> RobustVideoMatting:
    """Return the network with a MobileNetV3-Large encoder.

    See :class:`RobustVideoMatting` for the arguments.
    """
    return RobustVideoMatting("mobilenetv3", refiner, downsample_ratio, widths, expansions)


@register_model("rvm_resnet50")
def rvm_resnet50(
    refiner: RefinerName = "deep_guided_filter",
    downsample_ratio: float = 1.0,
    widths: Sequence[int] | None = None,
) -> RobustVideoMatting:
    """Return the network with a ResNet-50 encoder.

    See :class:`RobustVideoMatting` for the arguments.
    """
    return RobustVideoMatting("resnet50", refiner, downsample_ratio, widths)

"""Parts of Robust Video Matting (arXiv 2108.11515, section 3): encoders, decoder and refiners.

Parameters have the same names as in the authors' checkpoints.

torchvision takes seconds to import, so it is imported only when a network is built.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ptq4vm.models.base import Block, chained_blocks, never_in_place
from ptq4vm.types import in_image_format

Normalize = Callable[[Tensor], Tensor]
"""Function from RGB in [0, 1] to the encoder's input, (B, 3, h, w) each."""
_MOBILENET_TAPS = {1: "f1", 3: "f2", 6: "f3", 16: "f4"}
"""Indices of the MobileNetV3 feature layers that the decoder reads."""
_RESNET_STAGES = (("f2", 3), ("f3", 4), ("layer3", 6), ("f4", 3))
"""Name of the output, and number of bottlenecks, of layer1 to layer4."""


class MobileNetFeatures(nn.Module):
    """MobileNetV3-Large without its classifier; the last stage is dilated."""

    def __init__(self) -> None:
        from torchvision.models import mobilenet_v3_large

        super().__init__()
        # Dilated, the last stage keeps stride 16.
        self.features = mobilenet_v3_large(weights=None, dilated=True).features
        never_in_place(self)


def resnet_features() -> nn.Module:
    """Return ResNet-50 without its classifier; the last stage is dilated."""
    from torchvision.models.resnet import Bottleneck, resnet50

    backbone = resnet50(weights=None, replace_stride_with_dilation=[False, False, True])
    # _bottleneck does the pooling after the stem, since f1 is read before it.
    del backbone.fc, backbone.avgpool, backbone.maxpool
    for block in backbone.modules():
        if isinstance(block, Bottleneck):
            # One ReLU module per use, so that quantization can move each separately.
            block.relu1, block.relu2 = nn.ReLU(), nn.ReLU()
    never_in_place(backbone)
    return backbone


def mobilenet_blocks(backbone: nn.Module, image: str, normalize: Normalize) -> list[Block]:
    """Return one block for each feature layer of :class:`MobileNetFeatures`.

    Args:
        backbone: The encoder, ``backbone`` of the network.
        image: Name of the value that the first block reads.
        normalize: Applied to the image.
    """

    def run(index: int, x: Tensor) -> tuple[Tensor]:
        layer = backbone.get_submodule(f"features.{index}")
        if index == 0:
            return (layer(normalize(x)),)
        # torchvision adds the shortcut in place. Once batch norm is folded, that would overwrite
        # the convolution's output.
        if getattr(layer, "use_res_connect", False):
            return (layer.get_submodule("block")(x) + x,)
        return (layer(x),)

    return chained_blocks(image, "backbone.features", 17, _MOBILENET_TAPS, run)


def resnet_blocks(backbone: nn.Module, image: str, normalize: Normalize) -> list[Block]:
    """Return the stem, and one block for each bottleneck, of :func:`resnet_features`.

    Takes the same arguments as :func:`mobilenet_blocks`.
    """

    def stem(x: Tensor) -> tuple[Tensor]:
        return (backbone.relu(backbone.bn1(backbone.conv1(normalize(x)))),)  # type: ignore[operator]

    modules = ("backbone.conv1", "backbone.bn1", "backbone.relu")
    blocks = [Block("backbone.stem", (image,), ("f1",), stem, modules)]
    previous = "f1"
    for stage, (tap, count) in enumerate(_RESNET_STAGES, start=1):
        blocks += chained_blocks(
            first=previous,
            prefix=f"backbone.layer{stage}",
            count=count,
            taps={count - 1: tap},
            # partial, since a closure would see the loop's last stage.
            forward=partial(_bottleneck, backbone, stage),
        )
        previous = tap
    return blocks


def _bottleneck(backbone: nn.Module, stage: int, index: int, x: Tensor) -> tuple[Tensor]:
    """Run torchvision's bottleneck, but add the shortcut out of place."""
    if (stage, index) == (1, 0):
        # ResNet's pooling from stride 2 to 4, which precedes layer1.
        x = F.max_pool2d(x, 3, stride=2, padding=1)
    layer: Any = backbone.get_submodule(f"layer{stage}.{index}")
    y = layer.relu1(layer.bn1(layer.conv1(x)))
    y = layer.relu2(layer.bn2(layer.conv2(y)))
    y = layer.bn3(layer.conv3(y))
    shortcut = x if layer.downsample is None else layer.downsample(x)
    return (layer.relu(y + shortcut),)


def _conv_norm(in_channels: int, out_channels: int, kernel: int) -> list[nn.Module]:
    conv = nn.Conv2d(in_channels, out_channels, kernel, padding=kernel // 2, bias=False)
    return [conv, nn.BatchNorm2d(out_channels), nn.ReLU()]


class LRASPP(nn.Module):
    """Lite reduced atrous spatial pyramid pooling (arXiv 1905.02244).

    Features are gated by their global average.
    """

    def __init__(self, in_channels: int, out_channels: int) -> None:
        super().__init__()
        self.aspp1 = nn.Sequential(*_conv_norm(in_channels, out_channels, 1))
        self.aspp2 = nn.Sequential(
            nn.AdaptiveAvgPool2d(1),
            nn.Conv2d(in_channels, out_channels, 1, bias=False),
            nn.Sigmoid(),
        )

    def forward(self, x: Tensor) -> Tensor:
        """Map (B, in_channels, h, w) to (B, out_channels, h, w)."""
        return self.aspp1(x) * self.aspp2(x)


class ConvGRU(nn.Module):
    """Gated recurrent unit with 3x3 convolutional gates (arXiv 1511.06432)."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.channels = channels
        self.ih = nn.Sequential(nn.Conv2d(2 * channels, 2 * channels, 3, padding=1), nn.Sigmoid())
        self.hh = nn.Sequential(nn.Conv2d(2 * channels, channels, 3, padding=1), nn.Tanh())

    def forward(self, x: Tensor, state: Tensor) -> Tensor:
        """Return the new state, which is also the output; all are (B, channels, h, w)."""
        # h' = (1 - z) h + z o with o = tanh(W [x, r h]): in the checkpoints z weighs the candidate.
        # ih computes r and z in one convolution.
        gates = self.ih(torch.cat([x, state], 1))
        reset, update = gates.split(self.channels, 1)
        candidate = self.hh(torch.cat([x, reset * state], 1))
        return (1 - update) * state + update * candidate


def _remember_half(gru: ConvGRU, x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    # Half of the channels bypass the GRU, at a quarter of its cost (section 3.2).
    kept, recurrent = x.split(gru.channels, 1)
    state = gru(recurrent, state)
    return torch.cat([kept, state], 1), state


class BottleneckBlock(nn.Module):
    """Deepest decoder step; half of the channels pass through a GRU."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.gru = ConvGRU(channels // 2)

    def forward(self, x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        """Return features shaped like x, and the new state.

        Args:
            x: (B, channels, h, w).
            state: (B, channels / 2, h, w).
        """
        return _remember_half(self.gru, x, state)


def _upsample_like(x: Tensor, like: Tensor) -> Tensor:
    """Upsample by 2 and crop to the size of ``like``.

    The encoder rounds odd sizes up.
    """
    x = F.interpolate(x, scale_factor=2.0, mode="bilinear", recompute_scale_factor=False)
    if x.requires_grad:
        # The gradient is a slice of a concatenation's gradient; its strides make the backward
        # pass of interpolation slow on CPU.
        x.register_hook(in_image_format)
    return x[:, :, : like.shape[2], : like.shape[3]]


class UpsamplingBlock(nn.Module):
    """Recurrent decoder step that doubles the resolution."""

    def __init__(
        self, in_channels: int, skip_channels: int, out_channels: int, halvings: int
    ) -> None:
        super().__init__()
        self.halvings = halvings
        """Number of times the image is halved to match the size of the features."""
        # 3 for the image, which every step reads at its own resolution.
        self.conv = nn.Sequential(*_conv_norm(in_channels + skip_channels + 3, out_channels, 3))
        self.gru = ConvGRU(out_channels // 2)

    def forward(self, x: Tensor, skip: Tensor, src: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        """Return the upsampled features and the new state.

        Args:
            x: Features of the deeper step.
            skip: Encoder features at this resolution.
            src: Input image; it is halved ``halvings`` times.
            state: Recurrent state of this step.
        """
        for _ in range(self.halvings):
            # Rounded up, as strided convolutions round odd sizes; a window over the edge averages
            # the pixels inside.
            src = F.avg_pool2d(src, 2, 2, ceil_mode=True, count_include_pad=False)
        x = self.conv(torch.cat([_upsample_like(x, src), skip, src], 1))
        return _remember_half(self.gru, x, state)


class OutputBlock(nn.Module):
    """Last decoder step, at the image size, without recurrence."""

    def __init__(self, in_channels: int, out_channels: int) -> None:
        super().__init__()
        self.conv = nn.Sequential(
            *_conv_norm(in_channels + 3, out_channels, 3),
            *_conv_norm(out_channels, out_channels, 3),
        )

    def forward(self, x: Tensor, src: Tensor) -> Tensor:
        """Map features at half the size and the image (B, 3, h, w) to (B, out_channels, h, w)."""
        return self.conv(torch.cat([_upsample_like(x, src), src], 1))


class Decoder(nn.Module):
    """Container of the recurrent decoder's steps, deepest first; the network's blocks run them."""

    def __init__(
        self, features: tuple[int, int, int], bottleneck: int, channels: tuple[int, int, int, int]
    ) -> None:
        super().__init__()
        # features are the widths of f1, f2 and f3, read by the step at their resolution.
        f1, f2, f3 = features
        width3, width2, width1, width0 = channels
        self.decode4 = BottleneckBlock(bottleneck)
        self.decode3 = UpsamplingBlock(bottleneck, f3, width3, halvings=3)
        self.decode2 = UpsamplingBlock(width3, f2, width2, halvings=2)
        self.decode1 = UpsamplingBlock(width2, f1, width1, halvings=1)
        self.decode0 = OutputBlock(width1, width0)


class Projection(nn.Module):
    """1x1 convolution, named as in the checkpoints."""

    def __init__(self, in_channels: int, out_channels: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(in_channels, out_channels, 1)

    def forward(self, x: Tensor) -> Tensor:
        """Map (B, in_channels, h, w) to (B, out_channels, h, w)."""
        return self.conv(x)


def gray(src: Tensor) -> Tensor:
    """Return the channel mean of an RGB image: (B, 3, H, W) -> (B, 1, H, W)."""
    return src.mean(1, keepdim=True)


def apply_slope(slope: Tensor, mean_x: Tensor, mean_y: Tensor, guide: Tensor) -> Tensor:
    """Resize the linear model y = A x + b to the guide (B, C, H, W), and apply it."""
    # q = A I + b at the full size (1505.00996, algorithm 2): A and b are smooth, so they can be
    # resized where alpha can't. One after the other: a split of both would copy them. In place,
    # since each takes 100 MB for a frame of 4K.
    result = _enlarge(slope, guide) * guide
    return result.add_(_enlarge(mean_y - slope * mean_x, guide))


def _enlarge(x: Tensor, like: Tensor) -> Tensor:
    # A channel at a time: runtimes would pad so few channels to eight, at the full size.
    planes = x.reshape(-1, 1, *x.shape[2:])
    planes = F.interpolate(planes, like.shape[2:], mode="bilinear", align_corners=False)
    return planes.reshape(like.shape)


def window_statistics(mean: Callable[[Tensor], Tensor], x: Tensor, y: Tensor) -> tuple[Tensor, ...]:
    """Return mean(x), mean(y), cov(x, y) and var(x) in each window."""
    mean_x = mean(x)
    mean_y = mean(y)
    cov_xy = mean(x * y) - mean_x * mean_y
    var_x = mean(x * x) - mean_x * mean_x
    return mean_x, mean_y, cov_xy, var_x


class DeepGuidedFilter(nn.Module):
    """Learned guided filter.

    The slope is predicted from local statistics and the decoder's features.
    """

    def __init__(self, hidden_channels: int = 16) -> None:
        super().__init__()
        # A mean over 3x3 pixels; a convolution, because the checkpoints hold its weight.
        self.box_filter = nn.Conv2d(4, 4, 3, padding=1, groups=4, bias=False)
        nn.init.constant_(self.box_filter.weight, 1 / 9)
        self.conv = nn.Sequential(
            *_conv_norm(8 + hidden_channels, hidden_channels, 1),
            *_conv_norm(hidden_channels, hidden_channels, 1),
            nn.Conv2d(hidden_channels, 4, 1),
        )

    def forward(
        self, src: Tensor, src_small: Tensor, residual: Tensor, pha: Tensor, hidden: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Upsample residual and alpha to the frame size.

        Args:
            src: (B, 3, H, W), RGB in [0, 1].
            src_small: (B, 3, h, w), the downsampled frame.
            residual: (B, 3, h, w), foreground minus src_small.
            pha: (B, 1, h, w), alpha before the clamp.
            hidden: (B, hidden_channels, h, w), the decoder's last features.

        Returns:
            Residual (B, 3, H, W) and alpha before the clamp (B, 1, H, W).
        """
        # One guide for each filtered channel: R, G, B for the residual's, grey for alpha.
        x = torch.cat([src_small, gray(src_small)], 1)
        y = torch.cat([residual, pha], 1)
        # A guided filter has A = cov(x, y) / var(x) and b = mean(y) - A mean(x) in each window.
        # Here 1x1 convolutions take the place of the quotient, and see the features too.
        mean_x, mean_y, cov_xy, var_x = window_statistics(self.box_filter, x, y)
        slope = self.predict_slope(cov_xy, var_x, hidden)
        # Apart, so that a graph without the foreground has no work of the full size for it.
        residual = apply_slope(slope[:, :3], mean_x[:, :3], mean_y[:, :3], guide=src)
        pha = apply_slope(slope[:, 3:], mean_x[:, 3:], mean_y[:, 3:], guide=gray(src))
        return residual, pha

    def predict_slope(self, cov_xy: Tensor, var_x: Tensor, hidden: Tensor) -> Tensor:
        """Return the slope A, (B, 4, h, w), from the statistics and the decoder's features."""
        return self.conv(torch.cat([cov_xy, var_x, hidden], 1))


class FastGuidedFilter(nn.Module):
    """Parameter-free guided filter of radius 1 (arXiv 1505.00996).

    It filters alpha and the residual separately, so that an alpha-only export can skip the
    residual.
    """

    def __init__(self, eps: float = 1e-5) -> None:
        super().__init__()
        self.eps = eps

    @staticmethod
    def _box(x: Tensor) -> Tensor:
        # Count zero padding, like the convolution of the learned filter.
        return F.avg_pool2d(x, 3, stride=1, padding=1, count_include_pad=True)

    def forward(
        self, src: Tensor, src_small: Tensor, residual: Tensor, pha: Tensor, hidden: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Upsample residual and alpha to the frame size.

        Same arguments and results as :meth:`DeepGuidedFilter.forward`; ``hidden`` is not used.
        """
        pha = self._filter(gray(src_small), pha, gray(src))
        residual = self._filter(src_small, residual, src)
        return residual, pha

    def _filter(self, x: Tensor, y: Tensor, guide: Tensor) -> Tensor:
        # In float16, variances lose their digits beside eps.
        mean_x, mean_y, cov_xy, var_x = window_statistics(self._box, x.float(), y.float())
        # eps keeps flat windows, without variance, from dividing 0 by 0: their A is 0.
        slope = cov_xy / (var_x + self.eps)
        return apply_slope(slope, mean_x, mean_y, guide.float()).to(guide.dtype)

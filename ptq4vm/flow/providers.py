"""Optical flow estimators: DIS (no weights needed) and RAFT (weights from a file)."""

import hashlib
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Literal, get_args

import cv2
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torchvision.models.optical_flow import raft_large, raft_small

from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow.functional import forward_backward_mask, photometric_mask
from ptq4vm.settings.phases import FlowName
from ptq4vm.types import FlowEstimator
from ptq4vm.utils.torch_files import load_safetensors, load_training_file, name_tensors

RaftArch = Literal["auto", "large", "small"]

_VERSION = 2  # part of every cache key; increment when flow or mask change
_DIS_MIN_SIDE = 16  # DIS matches 8 x 8 patches at half resolution; OpenCV rejects smaller frames
_RAFT_MIN_SIDE = 128  # it pools its 1/8-resolution features three more times
_FIRST_CONV = "feature_encoder.convnormrelu.0.weight"
_ARCH_OF_WIDTH = {64: "large", 32: "small"}
_REMEDY = (
    "Give a file with torchvision's raft_large or raft_small weights, or use flow 'dis', which "
    "needs none."
)

FlowPair = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
"""Function from frames t and t+1, (3, H, W) in [0, 1], to forward and backward flow, (2, H, W)."""


def create_flow(
    name: str, weights: str | Path | None = None, arch: RaftArch = "auto"
) -> FlowEstimator:
    """Create an optical flow estimator.

    Args:
        name: ``dis``, OpenCV's dense inverse search, medium preset, on 8-bit grey frames on the CPU
            (Kroeger et al., ECCV 2016); or ``raft``, from torchvision (Teed and Deng, ECCV 2020),
            on the device of the frames.
        weights: RAFT's weights, a .pth or .safetensors file with torchvision's names; None for
            ``dis``.
        arch: ``large`` or ``small`` RAFT; ``auto`` detects it from the weights.

    Returns:
        The estimator. Its ``forward`` maps frames (T, 3, H, W), RGB floats in [0, 1], to backward
        flow (T-1, 2, H, W) in pixels and visible (T-1, 1, H, W), float32 on the device of the
        frames, without gradient; it raises PTQ4VMError on other frames. Its ``key`` changes with
        method, version and weights.

    Raises:
        PTQ4VMError: The name is unknown; or weights are missing, unreadable, of another network, or
            given to ``dis``.
    """
    if name not in get_args(FlowName):
        raise PTQ4VMError(
            f"Expected flow to be one of {', '.join(get_args(FlowName))}, got {name!r}. "
            "To train without optical flow, set the weight of its loss to 0."
        )
    if name == "dis":
        if weights is not None:
            raise PTQ4VMError(
                f"Expected no weights for flow 'dis', got {weights}. Leave them out, or choose "
                "'raft'."
            )
        return FlowEstimator(
            partial(_estimate, dis_pair, _DIS_MIN_SIDE),
            f"dis-medium-opencv{cv2.__version__}-v{_VERSION}",
            on_cpu=True,
        )
    raft, identity = load_raft(weights, arch)
    return FlowEstimator(partial(_estimate, raft, 1), f"{identity}-v{_VERSION}")


def _estimate(flow_pair: FlowPair, min_side: int, src: Tensor) -> tuple[Tensor, Tensor]:
    """Estimate a clip's flow by a pairwise method.

    It processes one pair at a time, so that working memory does not grow with T.
    """
    _check_frames(src, min_side)
    steps = len(src) - 1
    height, width = src.shape[-2:]
    frames = src.detach().float()
    flow = frames.new_empty(steps, 2, height, width)
    visible = frames.new_empty(steps, 1, height, width)
    for t in range(steps):
        first, second = frames[t], frames[t + 1]
        forward_flow, backward_flow = flow_pair(first, second)
        same_color = photometric_mask(first[None], second[None], backward_flow[None])
        consistent = forward_backward_mask(forward_flow[None], backward_flow[None])
        flow[t] = backward_flow
        visible[t] = (same_color * consistent)[0]
    return flow, visible


def dis_pair(first: Tensor, second: Tensor) -> tuple[Tensor, Tensor]:
    """Return forward and backward flow by DIS; see :func:`create_flow`."""
    # One instance per pair, since it keeps buffers of the last frame size.
    dis = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    first_grey, second_grey = _grey8(first), _grey8(second)
    # calc(x, y, ...) maps p in x to p + flow(p) in y.
    forward_flow = torch.from_numpy(dis.calc(first_grey, second_grey, None))  # type: ignore[call-overload]
    backward_flow = torch.from_numpy(dis.calc(second_grey, first_grey, None))  # type: ignore[call-overload]
    # (H, W, 2) -> (2, H, W)
    return (
        forward_flow.permute(2, 0, 1).to(first.device),
        backward_flow.permute(2, 0, 1).to(first.device),
    )


def _grey8(frame: Tensor) -> np.ndarray:
    codes = (frame * 255).round().clamp(0, 255).to("cpu", torch.uint8)
    rgb = codes.permute(1, 2, 0).contiguous().numpy()
    return cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)


def _check_frames(src: Tensor, min_side: int) -> None:
    if src.ndim != 4 or src.shape[1] != 3 or len(src) == 0 or not src.is_floating_point():
        raise PTQ4VMError(
            f"Expected frames (T, 3, H, W) as floats in [0, 1], got {src.dtype} {tuple(src.shape)}."
        )
    if min(src.shape[-2:]) < min_side:
        raise PTQ4VMError(
            f"Expected frames of at least {min_side} pixels a side, got {tuple(src.shape[-2:])}. "
            "Take larger crops."
        )


def load_raft(weights: str | Path | None, arch: RaftArch = "auto") -> tuple[FlowPair, str]:
    """Load RAFT with strictly matching weights.

    Args:
        weights: .pth (read with weights_only) or .safetensors file with torchvision's parameter
            names.
        arch: Size of RAFT; ``auto`` detects it from the width of the first convolution.

    Returns:
        Its function of two frames, and a key that changes with architecture and file content.

    Raises:
        PTQ4VMError: Weights are missing, unreadable, or not those of ``arch``.
    """
    if arch not in get_args(RaftArch):
        raise PTQ4VMError(
            f"Expected arch to be one of {', '.join(get_args(RaftArch))}, got {arch!r}."
        )
    if weights is None:
        raise PTQ4VMError(f"Expected a weights file for flow 'raft', got none. {_REMEDY}")
    path = Path(weights)
    state = _read(path)
    size = _detect(state, path) if arch == "auto" else arch
    model = (raft_large if size == "large" else raft_small)(weights=None)
    try:
        model.load_state_dict(state, strict=True)
    except RuntimeError as error:
        raise PTQ4VMError(
            f"Expected weights of raft_{size} in {path}, got others: {error} {_REMEDY}"
        ) from error
    model.eval().requires_grad_(False)
    digest = hashlib.sha256(path.read_bytes()).hexdigest()[:16]
    return _pairwise(model), f"raft-{size}-{digest}"


def _read(path: Path) -> dict[str, Tensor]:
    if not path.is_file():
        raise PTQ4VMError(f"Expected RAFT's weights at {path}, got no such file. {_REMEDY}")
    if path.suffix.lower() == ".safetensors":
        try:
            return load_safetensors(path.read_bytes())[0]
        except (OSError, ValueError) as error:
            raise PTQ4VMError(
                f"Expected RAFT's weights, got {path}, which is damaged: {error}. {_REMEDY}"
            ) from error
    state = name_tensors(load_training_file(path, "RAFT's weights", _REMEDY))
    # Training checkpoints and wrappers put a prefix before the names.
    prefixes = [name.removesuffix(_FIRST_CONV) for name in state if name.endswith(_FIRST_CONV)]
    if len(prefixes) != 1:
        raise PTQ4VMError(
            f"Expected one set of RAFT's weights in {path}, got {len(prefixes)}. {_REMEDY}"
        )
    (prefix,) = prefixes
    return {name.removeprefix(prefix): x for name, x in state.items() if name.startswith(prefix)}


def _detect(state: dict[str, Tensor], path: Path) -> str:
    width = state[_FIRST_CONV].shape[0] if _FIRST_CONV in state else None
    if width not in _ARCH_OF_WIDTH:
        raise PTQ4VMError(
            f"Expected {_FIRST_CONV} with 64 (large) or 32 (small) channels in {path}, got "
            f"{width}. {_REMEDY}"
        )
    return _ARCH_OF_WIDTH[width]


def _pairwise(model: nn.Module) -> FlowPair:
    @torch.no_grad()  # not inference_mode, whose tensors autograd cannot save for backward
    def flow_pair(first: Tensor, second: Tensor) -> tuple[Tensor, Tensor]:
        model.to(first.device)
        height, width = first.shape[-2:]
        padded_height = max(8 * math.ceil(height / 8), _RAFT_MIN_SIDE)
        padded_width = max(8 * math.ceil(width / 8), _RAFT_MIN_SIDE)
        images = torch.stack((first, second)) * 2 - 1
        # Top and left stay, so that pixel (0, 0) keeps its position.
        padding = (0, padded_width - width, 0, padded_height - height)
        images = F.pad(images, padding, mode="replicate")
        # Both directions in one batch; RAFT's last refinement is the estimate.
        forward, backward = model(images, images.flip(0))[-1][..., :height, :width]
        return forward, backward

    return flow_pair

"""Optical flow assistance (OFA): the previous frame, warped along the flow, is a temporal prior."""

from torch import Tensor

from ptq4vm.phases.losses import temporal_loss


def ofa_loss(maps: Tensor, flow: Tensor, visible: Tensor) -> Tensor:
    """Return the mean of ‖x_t − warp(x_{t−1})‖₁ over all pairs of consecutive frames.

    Args:
        maps: x, (B, T, 1, H, W): alpha as in the paper, or its error against the teacher.
        flow: backward optical flow in pixels, (B, T - 1, 2, H, W).
        visible: (B, T - 1, 1, H, W), 0 for occluded pixels.
    """
    current, previous = maps[:, 1:].flatten(0, 1), maps[:, :-1].flatten(0, 1)
    return temporal_loss(current, previous, flow.flatten(0, 1), visible.flatten(0, 1))

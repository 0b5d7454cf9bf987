"""The quantizers' formulas with standard autograd: references for hand-written backward passes."""

import torch
import torch.nn.functional as F

from ptq4vm.quantizers.functional import rectified_sigmoid


def round_ste(x):
    """Round half to even, with a straight-through gradient."""
    return x + (x.round() - x).detach()


def plain_fake_quantize(x, scale, zero_point, quant_min, quant_max, keep=None):
    code = round_ste(x / scale) + zero_point
    # Use torch.where, because clamp would block the gradient of values exactly on the bounds.
    code = torch.where(code < quant_min, quant_min, code)
    code = torch.where(code > quant_max, quant_max, code)
    x_hat = (code - zero_point) * scale
    return x_hat if keep is None else torch.where(keep, x_hat, x)


def plain_rounding_regularizer(v, beta):
    return (1.0 - (2.0 * rectified_sigmoid(v) - 1.0).abs().pow(beta)).sum()


def plain_affine_conv2d(x, weight, bias, log_scale, shift, geometry, *, scale_bias=False):
    gamma = log_scale.exp()
    scaled = gamma * bias if scale_bias else bias
    return F.conv2d(x, weight * gamma.reshape(-1, 1, 1, 1), scaled + shift, *geometry)

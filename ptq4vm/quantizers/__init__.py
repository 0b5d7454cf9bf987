"""Quantizers, observers and quantized layers.

This package depends on neither a specific network nor Lightning. Its conventions are:

* A *code* is a quantized integer, ``clamp(round(x / scale) + zero_point)``. Rounding is half to
  even, as in ONNX.
* A *grid* is the set of values that a scale, a zero point and a range of codes can represent. Every
  grid contains zero, since convolutions pad with zeros.
* γ and β are a learned scale and shift of a layer's output; γ is positive. Folding them into the
  weight scale and the bias preserves the output up to rounding. Scaling or shifting a layer's input
  preserves it too.
* Scales are learned as logarithms and zero points as fractions of the code range, so that one
  learning rate suits every tensor.
* All tensors of a layer, and the samples of its observers, are on the device of its weight.
"""

from ptq4vm.quantizers.contexts import cached_weights, disable_quantization, temporary_rounding
from ptq4vm.quantizers.convolution import ConvGeometry, affine_conv2d, conv2d
from ptq4vm.quantizers.fake_quantize import (
    LearnedScaleFakeQuantize,
    activation_quantizers,
    dropping,
    observing,
)
from ptq4vm.quantizers.fast import fake_quantize, random_mask, rounding_regularizer
from ptq4vm.quantizers.functional import (
    annealed_beta,
    choose_qparams,
    clamp_ste,
    dequantize_tensor,
    inverse_rectified_sigmoid,
    quantize_tensor,
    rectified_sigmoid,
)
from ptq4vm.quantizers.layers import (
    AffineCalibration,
    QuantizedConv2d,
    QuantizedLayer,
    QuantizedLinear,
)
from ptq4vm.quantizers.observers import Observer, RangeFinder, find_range, merge_observers
from ptq4vm.quantizers.weights import (
    ROUNDINGS,
    AdaRound,
    FixedRounding,
    LearnedCodes,
    NearestRounding,
    NoRounding,
    Rounding,
    RoundingName,
    WeightGrid,
    WeightQuantizer,
    find_rounding,
)
from ptq4vm.settings.qconfig import (
    Placement,
    QConfig,
    QuantSpec,
    WeightRange,
    canonical_bits,
    parse_bits,
)

__all__ = [
    "ROUNDINGS",
    "AdaRound",
    "AffineCalibration",
    "ConvGeometry",
    "FixedRounding",
    "LearnedCodes",
    "LearnedScaleFakeQuantize",
    "NearestRounding",
    "NoRounding",
    "Observer",
    "Placement",
    "QConfig",
    "QuantSpec",
    "QuantizedConv2d",
    "QuantizedLayer",
    "QuantizedLinear",
    "RangeFinder",
    "Rounding",
    "RoundingName",
    "WeightGrid",
    "WeightQuantizer",
    "WeightRange",
    "activation_quantizers",
    "affine_conv2d",
    "annealed_beta",
    "cached_weights",
    "canonical_bits",
    "choose_qparams",
    "clamp_ste",
    "conv2d",
    "dequantize_tensor",
    "disable_quantization",
    "dropping",
    "fake_quantize",
    "find_range",
    "find_rounding",
    "inverse_rectified_sigmoid",
    "merge_observers",
    "observing",
    "parse_bits",
    "quantize_tensor",
    "random_mask",
    "rectified_sigmoid",
    "rounding_regularizer",
    "temporary_rounding",
]

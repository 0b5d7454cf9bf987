"""Quantized layers that the export makes from the weights of others."""

from torch import Tensor, nn

from ptq4vm.quantizers import LearnedScaleFakeQuantize, QuantizedConv2d, QuantSpec


def rectified_layer(
    weight: Tensor,
    bias: Tensor,
    spec: QuantSpec,
    source: LearnedScaleFakeQuantize,
    output: LearnedScaleFakeQuantize | None,
    stride: int = 1,
) -> QuantizedConv2d:
    """Return a quantized convolution with a ReLU. Without ``output``, its result is float."""
    outputs, inputs, kernel, _ = weight.shape
    convolution = nn.Conv2d(inputs, outputs, kernel, stride, padding=(kernel - 1) // 2)
    convolution.load_state_dict({"weight": weight, "bias": bias})
    activation = None if output is None else nn.ReLU()
    layer = QuantizedConv2d(
        convolution, spec, source.spec, quantize_input=False, activation=activation, source=source
    )
    layer.output_quantizer = output
    layer.fix_()
    return layer

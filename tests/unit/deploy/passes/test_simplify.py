"""Tests of transformations of ONNX graphs: the same results from cheaper operators."""

import numpy as np
import onnx
import onnxruntime
import pytest

from ptq4vm.deploy.passes import simplify

GRAPH = """
<ir_version: 8, opset_import: ["" : 17]>
residual (float[1, 4, 6, 6] x, float[1, 4, 6, 6] y) => (float[1, 4, 3, 3] a, float[1, 4, 6, 6] b)
<float fine = {0.01}, float coarse = {0.05}, uint8 zero = {100}>
{
    sum = Add (x, y)
    pooled = MaxPool <kernel_shape = [2, 2], strides = [2, 2]> (sum)
    a_codes = QuantizeLinear (pooled, fine, zero)
    a = DequantizeLinear (a_codes, fine, zero)
    b_codes = QuantizeLinear (sum, coarse, zero)
    b = DequantizeLinear (b_codes, coarse, zero)
}
"""


def run(model, feeds):
    session = onnxruntime.InferenceSession(model.SerializeToString())
    return session.run(None, feeds)


@pytest.fixture
def model():
    return onnx.parser.parse_model(GRAPH)


def test_sums_and_maxima_are_quantized_where_they_are_computed(model):
    generator = np.random.default_rng(0)
    feeds = {name: generator.normal(size=(1, 4, 6, 6)).astype(np.float32) for name in "xy"}
    expected = run(model, feeds)
    simplify.quantize_before_pooling(model)
    simplify.repeat_sums(model)
    onnx.checker.check_model(model, full_check=True)
    for actual, value in zip(run(model, feeds), expected, strict=True):
        np.testing.assert_array_equal(actual, value)
    sums = [node.output[0] for node in simplify.nodes_of(model, "Add")]
    assert len(sums) == 2
    for name in sums:
        readers = [node.op_type for node in model.graph.node if name in node.input]
        assert readers == ["QuantizeLinear"]


def test_a_sum_that_is_also_an_output_stays_one(model):
    model.graph.output.append(onnx.helper.make_tensor_value_info("sum", 1, [1, 4, 6, 6]))
    simplify.repeat_sums(model)
    assert len(simplify.nodes_of(model, "Add")) == 1

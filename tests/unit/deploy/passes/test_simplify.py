"""Tests of transformations of ONNX graphs: the same results from cheaper operators."""

import numpy as np
import onnx
import onnxruntime
import pytest

from ptq4vm.deploy.passes import channels_last, simplify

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
    simplify.move_codes(model)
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


JOINING = """
<ir_version: 8, opset_import: ["" : 17]>
joining (float[1, 8, H, W] x, float[1, 9, H, W] state) => (float[1, 8, H, W] y, float[1, 8, 1, 1] z)
<float step = {0.05}, uint8 zero = {100}, float[4] twice = {1, 1, 2, 2}, int64[2] start = {0, 0},
 int64[2] axes = {2, 3}>
{
    weight = DequantizeLinear (codes, step)
    bias = DequantizeLinear (bias_codes, step)
    features = Conv (x, weight, bias)
    z = GlobalAveragePool (features)
    large = Resize <mode = "linear"> (features, , twice)
    size = Shape <start = 2> (state)
    cropped = Slice (large, start, size, axes)
    gained = Mul (cropped, gains)
    scaled = Concat <axis = 1> (gained, state)
    scaled_codes = QuantizeLinear (scaled, step, zero)
    values = DequantizeLinear (scaled_codes, step, zero)
    last_weight = DequantizeLinear (last_codes, step)
    y = Conv (values, last_weight)
}
"""
PASSES = [
    simplify.align_channels,
    simplify.move_codes,
    channels_last.transpose_joining_maps,
    channels_last.repeat_along_rows,
    channels_last.average_by_products,
]


def test_each_pass_works_at_an_open_size_and_keeps_the_results():
    generator = np.random.default_rng(0)
    model = onnx.parser.parse_model(JOINING)
    simplify.store(model, "codes", generator.integers(-9, 9, (8, 8, 1, 1), np.int8))
    simplify.store(model, "last_codes", generator.integers(-9, 9, (8, 17, 1, 1), np.int8))
    simplify.store(model, "bias_codes", generator.integers(-9, 9, 8, np.int32))
    simplify.store(model, "gains", np.exp2(generator.integers(-2, 2, (8, 1, 1))).astype("f"))
    feeds = {"x": generator.normal(size=(1, 8, 5, 7)), "state": generator.normal(size=(1, 9, 5, 7))}
    feeds = {name: values.astype(np.float32) for name, values in feeds.items()}
    expected = run(model, feeds)
    for rewrite in PASSES:
        before = model.SerializeToString()
        rewrite(model)
        assert model.SerializeToString() != before, rewrite.__name__
        for actual, values in zip(run(model, feeds), expected, strict=True):
            np.testing.assert_allclose(actual, values, atol=1e-5, err_msg=rewrite.__name__)

"""Tests of the pruning of ONNX files, against the package onnx."""

import onnx

from ptq4vm.matting.runtimes.onnx_graph import keep_outputs

GRAPH = """
<ir_version: 8, opset_import: ["" : 17], doc_string: "kept">
branches (float[2] x, bool flag) => (float[2] wanted, float[2] other)
{
    shared = Relu (x)
    inner = Neg (shared)
    unneeded = Exp (shared)
    other = Abs (unneeded)
    wanted = If (flag) <
        then_branch = first () => (float[2] a) { a = Identity (inner) },
        else_branch = second () => (float[2] b) { b = Identity (x) }
    >
}
"""


def test_only_the_nodes_of_the_wanted_outputs_stay():
    model = onnx.parser.parse_model(GRAPH)
    pruned = onnx.load_from_string(keep_outputs(model.SerializeToString(), ["wanted"]))
    del model.graph.node[2:4], model.graph.output[1]
    assert pruned == model

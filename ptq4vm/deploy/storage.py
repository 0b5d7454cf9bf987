"""Descriptions of how an exported model stores and computes its layers."""

import re
from collections import defaultdict

import onnx
from onnx import TensorProto

from ptq4vm.deploy.exported import ExportedNetwork
from ptq4vm.graph import quantized_layers
from ptq4vm.graph.trace import example_frame, trace
from ptq4vm.matting.runtimes.integer_faults import IntegerFaults
from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import QuantizedConv2d
from ptq4vm.settings.targets import find_target, target_options


def describe_storage(exported: ExportedNetwork) -> str:
    """Describe the bits of the stored weights and the arithmetic reported by the runtime."""
    target = find_target(exported.description["target"])
    counts = exported.layers
    if not target.is_runtime:
        return (
            f"{exported.description['bits']} for a compiler that reads {target.title}; "
            f"{exported.runtime} simulates it"
        )
    if not target.reads_onnx:
        widths = [8 if counts["int8"] else 32]
    else:
        tensors = onnx.load(exported.path).graph.initializer
        stored = {tensor.data_type for tensor in tensors}
        if any(tensor.name.endswith("_packed") for tensor in tensors):
            stored.add(TensorProto.UINT4)
        bits = {TensorProto.INT4: 4, TensorProto.UINT4: 4, TensorProto.INT8: 8}
        widths = sorted({bits[data_type] for data_type in stored & bits.keys()}) or [32]
    storage = (
        f"weights stored at {' and '.join(map(str, widths))} bits; {exported.runtime} executes "
        f"{counts['int8']} of {sum(counts.values())} layers as int8, counted in its optimized graph"
    )
    if target.saturates and IntegerFaults(exported.path.read_bytes()).saturating_weights():
        storage += (
            "; in other programs, its sums may saturate on x86 CPUs without VNNI: for those, "
            f"calibrate again with {target_options(target.name)}, and weight_range safe"
        )
    return storage


def float_layers(written: MattingModel, target: str) -> tuple[str, ...]:
    """Return the layers that a target runs in float, of a network after the export's rewrites.

    It is empty for a float network.
    """
    if written.qconfig is None:
        return ()
    needs_output_grids = find_target(target).output_grids
    integer = set()
    for name, layer in quantized_layers(written).items():
        is_float_linear = target == "litert" and not isinstance(layer, QuantizedConv2d)
        lacks_grid = layer.input_grid is None or (needs_output_grids and not layer.output_quantizer)
        if not is_float_linear and not lacks_grid:
            integer.add(name)
    executed = [layer.name for layer in trace(written, example_frame(written))]
    return tuple(name for name in dict.fromkeys(executed) if name not in integer)


def describe_layers(names: tuple[str, ...]) -> str:
    """List layers. Three or more that differ only in their numbers are counted instead."""
    groups = defaultdict(list)
    for name in names:
        groups[re.sub(r"\d+", "*", name)].append(name)
    parts = []
    for pattern, group in groups.items():
        parts += group if len(group) < 3 else [f"{pattern} ({len(group)} layers)"]
    return ", ".join(parts)

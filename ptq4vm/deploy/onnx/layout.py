"""Inputs and outputs of an exported graph: names, order and number formats."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import onnx
from onnx import TensorProto
from onnx.helper import make_node, make_tensor_value_info
from torch import Tensor

from ptq4vm.deploy.passes.simplify import parse_nodes, rename, set_nodes, store
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.description import Layout, Mattes, state_names
from ptq4vm.models import RobustVideoMatting
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.export import OBS_SIZE, LayoutName
from ptq4vm.settings.frames import OutputNames

_MATTES: dict[str, Mattes] = {"both": ("fgr", "pha"), "alpha": ("pha",)}
_OBS_SHAPES = [
    (1, 3, 192, 320),
    (1, 16, 96, 160),
    (1, 20, 48, 80),
    (1, 40, 24, 40),
    (1, 64, 12, 20),
]
"""Frame and states as OBS background removal allocates them, whatever the file says."""


def make_layout(
    name: LayoutName, outputs: OutputNames, network: MattingModel, example: Sequence[Tensor]
) -> Layout:
    """Return the signature of a network's graph, for a frame (B, 3, H, W) and initial states."""
    layout = Layout(len(example) - 1, _MATTES[outputs], batch=len(example[0]))
    if name == "ptq4vm":
        return layout
    if not isinstance(network, RobustVideoMatting):
        raise PTQ4VMError(
            f"Layout {name} is only for Robust Video Matting, not {network.name}. Leave it out."
        )
    if name == "obs" and network.relearned:
        raise PTQ4VMError(
            "OBS background removal allocates RVM's recurrent states itself, and a slim model has "
            "smaller ones. Quantize without a slim decoder, for the target onnxruntime."
        )
    if name == "obs" and [tuple(tensor.shape) for tensor in example] != _OBS_SHAPES:
        raise PTQ4VMError(
            f"OBS background removal takes only rvm_mobilenetv3 at {OBS_SIZE} and downsample ratio "
            f"1, not {network.name} at {'x'.join(map(str, example[0].shape[2:]))} and "
            f"{network.downsample_ratio:g}."
        )
    return replace(layout, ignored=("downsample_ratio",), short_start=name == "rvm")


_FRAMES = ("src", "fgr", "pha")
STATE_CODES = 127
"""Number of int8 codes on either side of zero."""


def declare(
    model: onnx.ModelProto, layout: Layout, example: Sequence[Tensor], dynamic_size: bool
) -> None:
    """Declare the inputs and outputs of a graph that torch has traced, in place.

    Dynamic sizes are named ``height`` and ``width``, those of state k ``rk_height`` and
    ``rk_width``; batch and channels are constants. Where an initial state may be a single zero, all
    sizes of the input states but 1 are dynamic, and the sides of the new states follow the ratio.
    """
    src, *states = (tuple(tensor.shape) for tensor in example)
    shapes = {"src": src, "fgr": (src[0], 3, *src[2:]), "pha": (src[0], 1, *src[2:])}
    input_states, output_states = state_names(layout.states)
    for index, state in enumerate(states):
        shapes[input_states[index]] = state
        shapes[output_states[index]] = state
    for name in layout.ignored:
        shapes[name] = (1,)

    def side(name: str, axis: str, count: int) -> str | int:
        if layout.short_start and name in input_states and count > 1:
            return f"{name}_{axis}"
        follows_ratio = layout.short_start and name in output_states
        if not (dynamic_size or follows_ratio) or axis not in ("height", "width"):
            return count
        return axis if name in _FRAMES else f"{name[:-1]}_{axis}"

    axes = "batch", "channels", "height", "width"
    graph = model.graph
    for values, names in ((graph.input, layout.inputs), (graph.output, layout.outputs)):
        del values[:]
        for name in names:
            sides = zip(axes, shapes[name], strict=False)
            shape = [side(name, axis, count) for axis, count in sides]
            values.append(make_tensor_value_info(name, TensorProto.FLOAT, shape))


# Sides are multiplied in integers, by the ratio's first and second 15 bits. The product is rounded
# down, but not if the ratio means the next size, as 512 / 1920 does after any rounding: that is, if
# it lacks under 0.001 pixels, or if the runtime's floats can't tell the two ratios apart.
_WORKING_SIZE = """
    ratio_shape = Shape (src)
    ratio_sides = Gather (ratio_shape, ratio_axes)
    ratio_units = Mul (downsample_ratio, ratio_float_unit)
    ratio_whole_units = Floor (ratio_units)
    ratio_rest = Sub (ratio_units, ratio_whole_units)
    ratio_rest_units = Mul (ratio_rest, ratio_float_unit)
    ratio_first_bits = Cast <to = 7> (ratio_whole_units)
    ratio_second_bits = Cast <to = 7> (ratio_rest_units)
    ratio_first_part = Mul (ratio_sides, ratio_first_bits)
    ratio_second_units = Mul (ratio_sides, ratio_second_bits)
    ratio_second_part = Div (ratio_second_units, ratio_unit)
    ratio_product = Add (ratio_first_part, ratio_second_part)
    ratio_nudged = Add (ratio_product, ratio_nudge)
    ratio_below = Div (ratio_nudged, ratio_unit)
    ratio_raised = Add (ratio_product, ratio_almost_half)
    ratio_nearest = Div (ratio_raised, ratio_unit)

    ratio_float_sides = Cast <to = 1> (ratio_sides)
    ratio_float_nearest = Cast <to = 1> (ratio_nearest)
    ratio_of_nearest = Div (ratio_float_nearest, ratio_float_sides)
    ratio_gap = Sub (ratio_of_nearest, downsample_ratio)
    ratio_small_gap = Div (ratio_gap, ratio_five)
    ratio_moved = Add (downsample_ratio, ratio_small_gap)
    ratio_agrees = Equal (ratio_moved, downsample_ratio)

    working_size = Where (ratio_agrees, ratio_nearest, ratio_below)
    working_scale = Concat <axis = 0> (downsample_ratio, downsample_ratio)
    ratio_is_lower = Less (downsample_ratio, ratio_one)
"""
_RATIO_UNIT = 2**15
"""The largest power of two in float16."""
_MATTES_OF_RATIO = """
    fgr, pha = If (ratio_is_lower) <
        then_branch = refined () => (float[?, ?, ?, ?] fgr_low, float[?, ?, ?, ?] pha_low) {
            fgr_low = Identity (fgr_refined)
            pha_low = Identity (pha_refined)
        },
        else_branch = unrefined () => (float[?, ?, ?, ?] fgr_one, float[?, ?, ?, ?] pha_one) {
            fgr_one = Identity (fgr_small)
            pha_one = Identity (pha_small)
        }
    >
"""


def follow_ratio_input(model: onnx.ModelProto) -> None:
    """Compute the working size of a graph for any ratio from its input ``downsample_ratio``.

    At ratio 1, the mattes are those without the refiner, as in PyTorch.
    """
    store(model, "ratio_unit", np.int64(_RATIO_UNIT))
    store(model, "ratio_float_unit", np.float32(_RATIO_UNIT))
    store(model, "ratio_nudge", np.int64(_RATIO_UNIT // 1000))
    store(model, "ratio_almost_half", np.int64(_RATIO_UNIT // 2 - 1))
    store(model, "ratio_five", np.float32(5))
    store(model, "ratio_axes", np.array([2, 3], np.int64))
    store(model, "ratio_one", np.float32(1))
    rename(model, {"fgr": "fgr_refined", "pha": "pha_refined"})
    choice = onnx.parser.parse_node(_MATTES_OF_RATIO)
    set_nodes(model, [*parse_nodes(_WORKING_SIZE), *model.graph.node, choice])


def quantize_states(
    model: onnx.ModelProto, names: tuple[tuple[str, ...], tuple[str, ...]], scale: float
) -> None:
    """Make the recurrent states at a graph's boundary int8, in place, with zero point 0.

    ``names`` are those of the input states and of the output states.
    """
    inputs, outputs = names
    float_names = {name: f"{name}_values" for name in (*inputs, *outputs)}
    rename(model, float_names)
    scale_name = store(model, "state_scale", np.float32(scale))
    grid = [scale_name, store(model, "state_zero_point", np.int8(0))]
    for value in (*model.graph.input, *model.graph.output):
        if value.name in float_names:
            value.type.tensor_type.elem_type = TensorProto.INT8
    dequantizers = [
        make_node("DequantizeLinear", [name, *grid], [float_names[name]], name=f"{name}_read")
        for name in inputs
    ]
    quantizers = [
        make_node("QuantizeLinear", [float_names[name], *grid], [name], name=f"{name}_written")
        for name in outputs
    ]
    set_nodes(model, [*dequantizers, *model.graph.node, *quantizers])


_COPYING = ("Gather", "Slice", "Split")


def store_pixels_as_bytes(model: onnx.ModelProto, move_bytes: bool = True) -> None:
    """Make frame and mattes at a graph's boundary uint8, (B, H, W, C), in place.

    Mattes are clipped to [0, 1] and rounded to the nearest of 256 levels. With ``move_bytes`` they
    and the frame are transposed and copied as bytes; TensorRT only does that with floats.
    """
    store(model, "levels", np.float32(255))
    store(model, "no_levels", np.float32(0))
    store(model, "level", np.float32(1 / 255))
    rename(model, {name: f"{name}_values" for name in _FRAMES})
    to_planes = "Transpose <perm = [0, 3, 1, 2]>"
    to_floats = "Cast <to = 1>"
    first, second = (to_planes, to_floats) if move_bytes else (to_floats, to_planes)
    nodes = parse_nodes(f"""
        src_planes = {first} (src)
        src_values_levels = {second} (src_planes)
        src_values = Mul (src_values_levels, level)
    """)
    for node in model.graph.node:
        nodes.append(node)
        if move_bytes and node.op_type in _COPYING and node.input[0] == "src_values":
            copies = list(node.output)
            node.input[0] = "src_planes"
            node.output[:] = [f"{name}_planes" for name in copies]
            for name in copies:
                levels = f"{name}_levels"
                nodes.append(make_node("Cast", [f"{name}_planes"], [levels], to=TensorProto.FLOAT))
                nodes.append(make_node("Mul", [levels, "level"], [name]))
    to_bytes = "Cast <to = 2>"
    to_pixels = "Transpose <perm = [0, 2, 3, 1]>"
    first, second = (to_bytes, to_pixels) if move_bytes else (to_pixels, to_bytes)
    for value in (*model.graph.input, *model.graph.output):
        name = value.name
        tensor = value.type.tensor_type
        if name in _FRAMES:
            tensor.elem_type = TensorProto.UINT8
            tensor.shape.dim.append(tensor.shape.dim.pop(1))
        if name in _FRAMES[1:]:
            nodes += parse_nodes(f"""
                {name}_scaled = Mul ({name}_values, levels)
                {name}_clipped = Clip ({name}_scaled, no_levels, levels)
                {name}_rounded = Round ({name}_clipped)
                {name}_planes = {first} ({name}_rounded)
                {name} = {second} ({name}_planes)
            """)
    set_nodes(model, nodes)

"""Specialize a dynamic-size model for one frame size when OpenVINO opens it."""

import importlib
from typing import Any

import numpy as np

from ptq4vm.matting.runtimes.session import ModelSettings

STATE_COPY = "copy of "
"""Start of the names of the convolutions that only copy a state."""
_COPYING = ("Gather", "Split", "VariadicSplit")


def apply_settings(model: Any, settings: ModelSettings) -> Any:
    """Set a model's constants and shapes, and prune the outputs that aren't needed.

    Its states have their channels last, as OpenVINO computes: reordering them takes some percent of
    the time of a frame.
    """
    constant = importlib.import_module("openvino.op").Constant
    for name, value in settings.constants.items():
        parameter = model.input(name).get_node()
        parameter.output(0).replace(constant(value).output(0))
        model.remove_parameter(parameter)
    model.reshape({name: [*shape] for name, shape in settings.shapes.items()})
    for result in model.get_results():
        if result.output(0).names.isdisjoint(settings.outputs):
            model.remove_result(result)
    if settings.byte_frames:
        _take_bytes(model)
        _give_bytes(model, {new_state for _, new_state in settings.states})
    for state, _ in settings.states:
        if model.input(state).element_type.is_real():
            _keep_channels_last(model.input(state))
    layout = importlib.import_module("openvino").Layout
    steps = importlib.import_module("openvino.preprocess").PrePostProcessor(model)
    for state, new_state in settings.states:
        for port in (steps.input(state), steps.output(new_state)):
            port.tensor().set_layout(layout("NHWC"))
            port.model().set_layout(layout("NCHW"))
    return steps.build()


def _keep_channels_last(state: Any) -> None:
    """Pass a state through a convolution that copies it.

    OpenVINO skips the transposition of an input only if its one reader needs the channels last.
    """
    operators = importlib.import_module("openvino.opset13")
    readers = state.get_target_inputs()
    ones = np.ones((state.shape[1], 1, 1, 1, 1), np.float32)
    copy = operators.group_convolution(state, ones, [1, 1], [0, 0], [0, 0], [1, 1])
    copy.friendly_name = f"{STATE_COPY}{state.any_name}"
    for reader in readers:
        reader.replace_source_output(copy.output(0))


def _take_bytes(model: Any) -> None:
    """Take the frame as uint8, and convert it to float only after selecting rows or colors.

    Converting a whole frame of 1080p first takes a tenth of a quantized model's time.
    """
    openvino = importlib.import_module("openvino")
    operators = importlib.import_module("openvino.opset13")
    frame = model.input("src").get_node()
    frame.set_element_type(openvino.Type.u8)
    readers = []
    for reader in frame.output(0).get_target_inputs():
        node = reader.get_node()
        if node.get_type_name() in _COPYING:
            readers += [later for copy in node.outputs() for later in copy.get_target_inputs()]
        elif node.get_type_name() != "ShapeOf":
            readers.append(reader)
    for reader in readers:
        levels = operators.convert(reader.get_source_output(), np.float32)
        reader.replace_source_output(operators.multiply(levels, np.float32(1 / 255)).output(0))
    model.validate_nodes_and_infer_types()


def _give_bytes(model: Any, states: set[str]) -> None:
    """Return the mattes as uint8, so that they are never stored in float at the frame's size."""
    operators = importlib.import_module("openvino.opset13")
    for result in model.get_results():
        matte = result.input_value(0)
        names = matte.get_names()
        if names.isdisjoint(states):
            levels = operators.add(operators.multiply(matte, np.float32(255)), np.float32(0.5))
            rounded = operators.convert(operators.clamp(levels, 0, 255), np.uint8).output(0)
            matte.set_names(set())
            rounded.set_names(names)
            result.input(0).replace_source_output(rounded)
    model.validate_nodes_and_infer_types()

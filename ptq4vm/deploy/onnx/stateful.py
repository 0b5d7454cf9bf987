"""OpenVINO models that keep their recurrent state: one frame in, one matte out."""

import importlib
from pathlib import Path

import numpy as np
import onnx
import torch
from torch import Tensor

from ptq4vm.deploy.passes.simplify import parse_nodes, rename, store
from ptq4vm.errors import OutputError, PTQ4VMError
from ptq4vm.matting.runtimes.description import Layout, state_names
from ptq4vm.matting.runtimes.sessions import EXACT_FLOATS, _openvino_core, import_runtime
from ptq4vm.types import MattingOutput, RecurrentState
from ptq4vm.utils.overwrite import recorded_write

_BLACK = 1e-3
"""Highest mean of a black frame in [0, 1]: a quarter of one of 256 levels."""


def weights_path(path: Path) -> Path:
    """Return the path of the weights that OpenVINO reads with a model, FILE.bin for FILE.xml.

    Raises:
        PTQ4VMError: the model has another suffix.
    """
    if path.suffix != ".xml":
        raise PTQ4VMError(f"--stateful true writes an .xml file. Name it {path.stem}.xml.")
    return path.with_suffix(".bin")


def fit_ffmpeg(model: onnx.ModelProto, layout: Layout) -> None:
    """Change a graph, in place, as FFmpeg's filter dnn_processing needs it.

    Alpha gets three equal channels, as many as the frame has. The states become zeros after a black
    frame: the filter begins with a run on uninitialized memory (seen in FFmpeg 9.0), and can't
    reset a state. So the command in docs/runtimes.md puts a black frame before the video.
    """
    _, states = state_names(layout.states)
    rename(model, {name: f"{name}_values" for name in ("pha", *states)})
    store(model, "black", np.float32(_BLACK * (255 if layout.frame_bits == 8 else 1)))
    store(model, "zero", np.float32(0))
    model.graph.node.extend(
        parse_nodes(f"""
            pha = Concat <axis = {_channel_axis(layout)}> (pha_values, pha_values, pha_values)
            floats = Cast <to = 1> (src)
            brightness = ReduceMean <keepdims = 0> (floats)
            is_lit = Greater (brightness, black)
        """)
    )
    for name in states:
        # Not Mul, which OpenVINO takes for a scale of integers and fails (seen in 2026.5).
        model.graph.node.extend(parse_nodes(f"{name} = Where (is_lit, {name}_values, zero)"))
    (alpha,) = (value for value in model.graph.output if value.name == "pha")
    alpha.type.tensor_type.shape.dim[_channel_axis(layout)].dim_value = 3


def _channel_axis(layout: Layout) -> int:
    return 3 if layout.frame_bits == 8 else 1


class StatefulModel:
    """OpenVINO model that keeps the recurrent state of an ONNX graph itself.

    Args:
        graph: ONNX file with alpha as its only matte.
        layout: inputs and outputs of this file.
    """

    runs_on = torch.device("cpu")
    runtime = "openvino"
    fixed_batch = 1
    state_scale = None

    def __init__(self, graph: Path, layout: Layout) -> None:
        self.layout, self.frame_bits = layout, layout.frame_bits
        self._channel_axis = _channel_axis(layout)
        content = onnx.load(graph)
        fit_ffmpeg(content, layout)
        core = _openvino_core(import_runtime("openvino"))
        self._model = core.read_model(content.SerializeToString())
        passes = importlib.import_module("openvino.passes")
        states = dict(zip(*state_names(layout.states), strict=True))
        manager = passes.Manager()
        manager.register_pass(passes.MakeStateful(states))
        manager.run_passes(self._model)
        self._request = core.compile_model(self._model, "CPU", EXACT_FLOATS).create_infer_request()

    def save(self, part: Path, path: Path, overwrite: bool) -> None:
        """Write the model to the temporary file ``part``, and its weights next to ``path``."""
        with recorded_write(weights_path(path), overwrite) as weights:
            try:
                import_runtime("openvino").serialize(self._model, part, weights)
            except RuntimeError as error:  # which doesn't tell the system's reason
                raise OutputError(
                    f"Can't write {path} and {weights_path(path)}. Check that the disk has room.",
                    path,
                ) from error

    def initial_state(self, src: Tensor) -> RecurrentState:
        """Reset the recurrent state."""
        self._request.reset_state()
        return ()

    def forward_frame(self, src: Tensor, state: RecurrentState) -> MattingOutput:
        """Run the next frame, (1, 3, H, W) RGB in [0, 1]."""
        frame = src
        if self.frame_bits == 8:
            frame = (255 * src).round().to(torch.uint8).permute(0, 2, 3, 1)
        (result,) = self._request.infer([frame.contiguous().numpy()]).values()
        alpha = torch.from_numpy(result).narrow(self._channel_axis, 0, 1)
        if self.frame_bits == 8:
            alpha = alpha.permute(0, 3, 1, 2).float() / 255
        return MattingOutput(src, alpha, ())

"""Float models through the static 8-bit quantizers of LiteRT and ExecuTorch, at their defaults."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.peers import Feed
from ptq4vm.deploy import ExportOptions, executorch_export
from ptq4vm.deploy.layers.qdq import IntegerLayer
from ptq4vm.deploy.litert import translate
from ptq4vm.deploy.onnx.export import FrameFunction, signature
from ptq4vm.deploy.rewrites import exportable
from ptq4vm.matting import MatteFunction
from ptq4vm.matting.runtimes.executorch import ProgramSession
from ptq4vm.matting.runtimes.model import to_bytes
from ptq4vm.models.base import MattingModel
from ptq4vm.video import Frame


def through_litert(network: MattingModel, feeds: Sequence[Feed], folder: Path) -> MatteFunction:
    """Quantize with litert-quantizer's recipe ``static_wi8_ai8``, and open the result."""
    from ai_edge_litert.interpreter import Interpreter
    from litert_quantizer import qtyping, quantizer, recipe

    height, width = feeds[0]["src"].shape[2:]
    size = (height, width)
    options = ExportOptions("litert", outputs="alpha")
    with patch.dict(translate._PIXELS, clear=True):  # it needs float frames
        floats = translate.export_litert(network, *size, folder / "float_frames.tflite", options)
    tool = quantizer.Quantizer(str(floats), recipe.static_wi8_ai8())
    for port in (qtyping.TFLOperationName.INPUT, qtyping.TFLOperationName.OUTPUT):
        tool.update_quantization_recipe(".*", port, algorithm_key="no_quantize")
    samples = [{name: np.moveaxis(x, 1, 3).copy() for name, x in feed.items()} for feed in feeds]
    ranges = tool.calibrate({"serving_default": samples}, num_threads=1)
    tool.quantize(ranges).export_model(str(folder / "stock.tflite"), overwrite=True)

    model = Interpreter(str(folder / "stock.tflite"), num_threads=1)
    model.allocate_tensors()
    inputs, outputs = model.get_input_details(), model.get_output_details()

    def matte(frame: Frame, state: Any) -> tuple[Frame, Frame, Any]:
        state = state or [np.zeros(port["shape"], np.float32) for port in inputs[1:]]
        for port, value in zip(inputs, [frame[None] / np.float32(255), *state], strict=True):
            scale, zero_point = port["quantization"]
            if scale:  # it leaves some states in int8
                value = np.round(value / scale + zero_point).clip(-128, 127).astype(np.int8)
            model.set_tensor(port["index"], value)
        model.invoke()
        results = []
        for port in outputs:
            value = model.get_tensor(port["index"])
            scale, zero_point = port["quantization"]
            results.append((value - np.float32(zero_point)) * scale if scale else value)
        return frame, to_bytes(results[0][0, ..., 0]), results[1:]

    return matte


@torch.no_grad()
def through_executorch(network: MattingModel, feeds: Sequence[Feed], folder: Path) -> MatteFunction:
    """Quantize with XNNPACKQuantizer as ExecuTorch's tutorial does, and open the result."""
    from executorch.backends.xnnpack.partition.xnnpack_partitioner import XnnpackPartitioner
    from executorch.backends.xnnpack.quantizer import xnnpack_quantizer
    from executorch.exir import to_edge_transform_and_lower
    from torchao.quantization.pt2e.quantize_pt2e import convert_pt2e, prepare_pt2e

    body = exportable(network, IntegerLayer)
    height, width = feeds[0]["src"].shape[2:]
    example, layout = signature(body, height, width, ExportOptions("executorch", outputs="alpha"))
    program = torch.export.export(FrameFunction(body, layout).eval(), example)
    config = xnnpack_quantizer.get_symmetric_quantization_config(is_per_channel=True)
    tool = xnnpack_quantizer.XNNPACKQuantizer().set_global(config)
    observed = prepare_pt2e(program.module(), tool)
    for feed in feeds:
        observed(*map(torch.from_numpy, feed.values()))
    program = torch.export.export(convert_pt2e(observed), example)
    # As in our export, so that both have the same operators in float.
    program = program.run_decompositions(executorch_export._DELEGABLE)
    lowered = to_edge_transform_and_lower(program, partitioner=[XnnpackPartitioner()])
    (folder / "stock.pte").write_bytes(lowered.to_executorch().buffer)
    session = ProgramSession(folder / "stock.pte", threads=1)

    def matte(frame: Frame, state: Any) -> tuple[Frame, Frame, Any]:
        src = frame.transpose(2, 0, 1)[None].astype(np.float32, order="C") / np.float32(255)
        state = state or [zeros.numpy() for zeros in example[1:]]
        alpha, *state = session.run(dict(zip(layout.inputs, [src, *state], strict=True)))
        return frame, to_bytes(alpha[0, 0]), state

    return matte

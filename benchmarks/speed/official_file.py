"""RVM's own ONNX file as users run it: in ONNX Runtime, and in OpenVINO with and without NNCF.

All compute from bytes to bytes; by default alpha alone, on one thread.
"""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import cv2
import numpy as np
import onnxruntime
import openvino

from ptq4vm.matting import MatteFunction
from ptq4vm.models.download import fetch_weights
from ptq4vm.settings.frames import OutputNames
from ptq4vm.video import Frame

_STATES = ("r1i", "r2i", "r3i", "r4i")
_CORE = openvino.Core()
_ALPHA = ("pha", "r1o", "r2o", "r3o", "r4o")
_OUTPUTS = {"alpha": _ALPHA, "both": ("fgr", *_ALPHA)}
_FIRST_STATE = [np.zeros((1, 1, 1, 1), np.float32)] * 4


def in_onnxruntime(ratio: float, outputs: OutputNames = "alpha", threads: int = 1) -> MatteFunction:
    """Open the file as it is."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    session = onnxruntime.InferenceSession(fetch_weights("rvm_mobilenetv3"), options)
    constants = {"downsample_ratio": np.array([ratio], np.float32)}
    names = _OUTPUTS[outputs]
    return partial(_matte, lambda feed: session.run(names, feed | constants), _FIRST_STATE)


def for_openvino(
    ratio: float, clips: Iterable[Frame], outputs: OutputNames = "alpha"
) -> tuple[Any, list[dict[str, Any]]]:
    """Fix the file's ratio and shapes; also return its inputs on these clips, (T, H, W, 3) each."""
    in_float, feeds = in_onnxruntime(ratio), []
    for clip in clips:
        _, _, state = in_float(clip[-1], None)
        for frame in clip:
            feeds.append(_feed(frame, state))
            _, _, state = in_float(frame, state)

    model = _CORE.read_model(fetch_weights("rvm_mobilenetv3"))
    parameter = model.input("downsample_ratio").get_node()
    parameter.output(0).replace(openvino.op.Constant(np.array([ratio], np.float32)).output(0))
    model.remove_parameter(parameter)
    if outputs == "alpha":
        model.remove_result(model.get_results()[model.get_result_index(model.output("fgr"))])
    model.reshape({name: list(value.shape) for name, value in feeds[0].items()})
    return model, feeds


def through_nncf(model: Any, feeds: list[dict[str, Any]]) -> Any:
    """Quantize the result of :func:`for_openvino`."""
    import nncf

    nncf.set_log_level(logging.ERROR)
    options = {"preset": nncf.QuantizationPreset.MIXED, "subset_size": len(feeds)}
    return nncf.quantize(model, nncf.Dataset(feeds), **options)


def in_openvino(model: Any, outputs: OutputNames = "alpha", threads: int = 1) -> MatteFunction:
    """Open a model at OpenVINO's default precision, which is bfloat16 on a CPU that has it."""
    compiled = _CORE.compile_model(model, "CPU", {"INFERENCE_NUM_THREADS": threads})
    request = compiled.create_infer_request()

    def run(feed: dict[str, Any]) -> list[Any]:
        results = request.infer(feed, share_inputs=True)
        return [results[name] for name in _OUTPUTS[outputs]]

    return partial(_matte, run, [np.zeros(model.input(name).shape, np.float32) for name in _STATES])


def _matte(
    run: Callable[[dict[str, Any]], list[Any]], first_state: list[Any], frame: Frame, state: Any
) -> tuple[Frame, Frame, Any]:
    results = run(_feed(frame, state or first_state))
    *foreground, alpha = results[: -len(_STATES)]
    state = results[-len(_STATES) :]
    if foreground:
        frame = cv2.merge([cv2.convertScaleAbs(color, alpha=255) for color in foreground[0][0]])
    # With OpenVINO's integer kernels, alpha can leave [0, 1], and would wrap around as a byte.
    return frame, (255 * alpha[0, 0].clip(0, 1) + 0.5).astype(np.uint8), state


def _feed(frame: Frame, state: list[Any]) -> dict[str, Any]:
    src = frame.transpose(2, 0, 1)[None].astype(np.float32, order="C") / 255
    return {"src": src, **dict(zip(_STATES, state, strict=True))}

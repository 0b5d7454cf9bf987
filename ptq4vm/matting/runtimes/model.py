"""Exported models, opened for frames of one size."""

import math
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Protocol, runtime_checkable

import cv2
import numpy as np
from numpy.typing import NDArray

from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.matting.runtimes.cpu import adds_in_16_bits, count_threads, is_arm
from ptq4vm.matting.runtimes.description import (
    REMEDY,
    Description,
    read_description,
    state_names,
    state_shapes,
    working_size,
)
from ptq4vm.matting.runtimes.integer_faults import IntegerFaults
from ptq4vm.matting.runtimes.old_states import state_shapes_by_network
from ptq4vm.matting.runtimes.sessions import (
    Array,
    ModelSettings,
    Session,
    choose_runtime,
    naming_model,
    open_session,
)
from ptq4vm.settings.frames import MaskUse
from ptq4vm.settings.frames import OutputNames as OutputNames
from ptq4vm.settings.frames import auto_downsample_ratio as auto_downsample_ratio
from ptq4vm.settings.targets import target_options
from ptq4vm.utils.digests import content_digest
from ptq4vm.video.frames import Frame

_MAX_STATE_VALUES = 2**32
_MAX_WORKING_SIZE = 1_000_000
Fault = Literal["signed", "saturation"]
"""Why integer kernels would compute a model wrongly: int8 activations, or sums in 16 bits."""
Ratio = float | Literal["auto"]
"""Downsample ratio in (0, 1], or ``auto`` for :func:`auto_downsample_ratio`."""
Precision = Literal["float32", "float16"]
"""Data type of a float model in PyTorch."""
State = Any
"""Recurrent state, as the backend keeps it."""
MatteFunction = Callable[[Frame, State | None], tuple[Frame, Frame, State]]
"""Function that takes a frame and the previous state. A state of None begins a shot.

The frame has its mask as fourth channel if the model takes one. The function returns foreground
(H, W, 3), alpha (H, W) and the new state.
"""


@runtime_checkable
class Backend(Protocol):
    """A model together with its runtime, which may be PyTorch."""

    @property
    def device(self) -> str:
        """Name of the processor."""

    @property
    def why(self) -> str:
        """One-line description of the backend."""

    @property
    def takes_streams(self) -> bool:
        """Whether several clips can be matted at a time."""

    @property
    def mask(self) -> MaskUse | None:
        """Which frames need a mask of the people; None if the model takes no mask."""

    def digest(self) -> str:
        """Return an identifier of the model."""

    def open(
        self,
        size: tuple[int, int],
        ratio: Ratio = "auto",
        outputs: OutputNames = "both",
        threads: int | None = None,
        streams: int = 1,
    ) -> MatteFunction:
        """Prepare the model for frames of a size.

        Args:
            size: height and width of the frames.
            ratio: downsample ratio.
            outputs: ``alpha`` if the foreground isn't needed; the frame then stands in for it.
            threads: maximum number of threads for a frame; None for all cores.
            streams: number of threads that call the function concurrently, one per clip. More
                threads work too, but their first frame takes longer.
        """


def ratio_for(size: tuple[int, int], ratio: Ratio, working_size: int | None) -> Ratio:
    """Return the given downsample ratio, or compute it from the working size.

    Raises:
        PTQ4VMError: both are given, or the working size is out of range.
    """
    if working_size is None:
        return ratio
    if ratio != "auto":
        raise PTQ4VMError("A working size sets the downsample ratio. Leave one of them out.")
    if not 1 <= working_size <= _MAX_WORKING_SIZE:
        raise PTQ4VMError(f"Expected a working size in pixels, such as 320, got {working_size}.")
    return min(working_size / max(size), 1.0)


def require_ratio(ratio: float) -> float:
    """Return a downsample ratio, which must be in (0, 1]."""
    if not 0 < ratio <= 1:
        raise PTQ4VMError(
            f"Expected a downsample ratio in (0, 1], got {ratio}. Leave it out for auto."
        )
    return ratio


def float_note(runtime: str, placement: str, fault: Fault | None = None) -> str:
    """Return a note if the runtime runs a quantized model in float; else an empty string."""
    if runtime == "openvino" and is_arm():
        reason = "OpenVINO has no integer kernels for it on Arm"
        remedy = "Install onnxruntime, and leave out --runtime"
    elif runtime == "openvino" and fault == "saturation":
        reason = "its integer sums could overflow on this CPU, which has no VNNI"
        remedy = f"Calibrate with {target_options('openvino')}, and weight_range safe"
    elif runtime == "openvino" and fault == "signed":
        reason = "OpenVINO's integer kernels get its signed activations wrong"
        remedy = "Export it for OpenVINO"
    elif runtime == "onnxruntime" and placement != "full":
        reason = "its layers have no output grids"
        remedy = "Export it with --target onnxruntime"
    else:
        return ""
    return f". This quantized model runs in float, because {reason}. {remedy}."


class ExportedModel:
    """Exported model file. Call :meth:`open` to load it for a frame size.

    Args:
        path: ONNX file written by :func:`ptq4vm.export` or ``ptq4vm quantize``.
        runtime: ``openvino`` or ``onnxruntime``; None for the export target's runtime.
        description: description of the file, if it was read already.
        bfloat16: let OpenVINO compute float layers in bfloat16, for benchmarks.

    Raises:
        ModelError: the file isn't an exported model that runtimes execute.
    """

    device = "cpu"
    takes_streams = True
    bfloat16 = False
    saves_memory = False
    """See :class:`ModelSettings`."""

    def __init__(
        self,
        path: str | Path,
        runtime: str | None = None,
        description: Description | None = None,
        bfloat16: bool = False,
    ) -> None:
        self.path, self.bfloat16 = Path(path), bfloat16
        self.description = description or read_description(self.path)
        if "encodings" in self.description:
            raise ModelError(
                f"{path} is for compilers: its grids are in {self.description['encodings']}. "
                "Export with --target qonnx to execute it here.",
                path,
            )
        self.runtime = runtime or choose_runtime(self.description["target"])

    @property
    def why(self) -> str:
        """One-line description of the backend."""
        line = f"{self.runtime}: {self.path}"
        if (batch := self.description["layout"].batch) > 1:
            line += f", which computes a batch of {batch} for each frame (--batch 1 is faster)"
        if self.description["bits"] == "W32A32":
            return line
        return line + float_note(self.runtime, self.description["placement"], self.fault)

    def digest(self) -> str:
        """Return the identifier of the source weights, or else the file's digest."""
        return self.description.get("source") or content_digest(self.path)

    @property
    def mask(self) -> MaskUse | None:
        """Which frames need a mask of the people; None if the model takes no mask."""
        return self.description.get("mask")

    @property
    def takes_any_ratio(self) -> bool:
        """Whether the downsample ratio is set when the model is opened."""
        return self.description.get("any_ratio", False)

    @cached_property
    def fault(self) -> Fault | None:
        """Why the runtime's usual integer kernels would compute this model wrongly on this CPU."""
        if self.description["bits"] == "W32A32" or self.description.get("fastest_kernels"):
            return None
        may_saturate = self.runtime in ("openvino", "onnxruntime") and adds_in_16_bits()
        if self.runtime != "openvino" and not may_saturate:
            return None
        with naming_model(self.path, self.runtime):
            faults = IntegerFaults(self.path.read_bytes())
            if may_saturate and faults.saturating_weights():
                return "saturation"
            if self.runtime == "openvino" and faults.has_signed_activations():
                return "signed"
        return None

    @property
    def exact_sums(self) -> bool:
        """Whether to avoid the runtime's usual integer kernels."""
        return self.fault is not None or self.description.get("exact_sums", False)

    def choose_ratio(self, ratio: Ratio, size: tuple[int, int] | None = None) -> float:
        """Return the downsample ratio, resolving ``auto`` for this frame size.

        Raises:
            ModelError: the model has a different, fixed ratio.
            PTQ4VMError: it isn't in (0, 1].
        """
        fixed_ratio = self.description["downsample_ratio"]
        if ratio == "auto":
            if self.takes_any_ratio and size is not None:
                return auto_downsample_ratio(*size)
            return fixed_ratio
        if not self.takes_any_ratio and abs(ratio - fixed_ratio) > 1e-9:
            raise ModelError(
                f"{self.path} was exported with downsample ratio {fixed_ratio:g}, not {ratio:g}. "
                "Leave the ratio out, or export again with --downsample_ratio.",
                self.path,
            )
        return require_ratio(ratio)

    def open(
        self,
        size: tuple[int, int],
        ratio: Ratio = "auto",
        outputs: OutputNames = "both",
        threads: int | None = None,
        streams: int = 1,
        float_frames: bool = False,
    ) -> OpenedModel:
        """Open the model for frames of a size; see :meth:`ptq4vm.matting.Backend.open`.

        With ``float_frames``, :meth:`OpenedModel.run` keeps values between the 256 levels.

        Raises:
            ModelError: the file is for another size, or the runtime can't load it.
        """
        fixed_size, layout = self.description["size"], self.description["layout"]
        if fixed_size not in (None, size):
            height, width = fixed_size
            is_onnx = self.runtime not in ("litert", "executorch")
            raise ModelError(
                f"{self.path} is for frames of {height}x{width}, not {size[0]}x{size[1]}. Export "
                f"it for this size{', or without --size for every size' if is_onnx else ''}.",
                self.path,
            )
        ratio = self.choose_ratio(ratio, size)
        state_shapes = self._state_shapes(size, ratio)
        settings = ModelSettings(bfloat16=self.bfloat16, saves_memory=self.saves_memory)
        if self.takes_any_ratio:
            settings = settings._replace(constants=self._working_constants(size, ratio))
        if fixed_size is None and not layout.short_start:
            # At ratio 1 bytes gain little, and OpenVINO scales them wrongly (seen in 2026.5).
            shrinks = self.takes_any_ratio and ratio < 1
            settings = settings._replace(
                shapes=self._input_shapes(size, state_shapes),
                outputs=self._output_names(ratio, outputs),
                states=[*zip(*state_names(layout.states), strict=True)],
                byte_frames=self.runtime == "openvino" and shrinks and not float_frames,
            )
        session = self._open_session(count_threads(threads), streams, settings)
        if len(session.outputs) != len(settings.outputs or layout.outputs):
            raise ModelError(
                f"{self.path} lacks outputs that its description names. {REMEDY}", self.path
            )
        return OpenedModel(self, session, size, state_shapes)

    def _open_session(self, threads: int, streams: int, settings: ModelSettings) -> Session:
        return open_session(
            self.path, self.runtime, threads, streams, self.exact_sums, settings=settings
        )

    def _working_constants(self, size: tuple[int, int], ratio: float) -> dict[str, NDArray[Any]]:
        """Return the inputs that set the size at which the body of the model works."""
        multiple = self.description["working_multiple"]
        working = working_size(size, ratio, multiple)
        if min(working) < 1:
            raise PTQ4VMError(
                f"Frames of {size[0]}x{size[1]} are too small for a downsample ratio of {ratio:g}. "
                "Raise the ratio."
            )
        scale = (ratio, ratio)
        if multiple > 1:
            scale = (working[0] / size[0], working[1] / size[1])
        return {
            "working_size": np.array(working, np.int64),
            "working_scale": np.array(scale, np.float32),
        }

    def _input_shapes(
        self, size: tuple[int, int], state_shapes: Sequence[tuple[int, ...]]
    ) -> dict[str, tuple[int, ...]]:
        """Return the shapes of frames and states."""
        layout = self.description["layout"]
        channels = 3 if self.mask is None else 4
        frame_shape = (layout.batch, channels, *size)
        if layout.frame_bits == 8:
            frame_shape = (layout.batch, *size, channels)
        states, _ = state_names(layout.states)
        return {"src": frame_shape, **dict(zip(states, state_shapes, strict=True))}

    def _output_names(self, ratio: float, outputs: OutputNames) -> list[str]:
        """Return the names of the mattes to compute, and of the new states."""
        layout = self.description["layout"]
        mattes: Sequence[str] = layout.mattes if outputs == "both" else layout.mattes[-1:]
        # At ratio 1 the body's own matte is the result, without the refiner.
        if self.description.get("refines") and ratio == 1:
            mattes = [f"{name}_small" for name in mattes]
        _, new_states = state_names(layout.states)
        return [*mattes, *new_states]

    def _state_shapes(self, size: tuple[int, int], ratio: float) -> list[tuple[int, ...]]:
        """Return the shapes of the initial states."""
        description, layout = self.description, self.description["layout"]
        if layout.short_start:
            return [(1, 1, 1, 1)] * layout.states
        shapes = state_shapes(description, size, ratio)
        if shapes is None and layout.states and description["size"] is None:
            return state_shapes_by_network(description, self.path, size)
        if shapes is None:
            return []
        if len(shapes) != layout.states or sum(map(math.prod, shapes)) > _MAX_STATE_VALUES:
            raise ModelError(f"{self.path} describes impossible states. {REMEDY}", self.path)
        return shapes


class OpenedModel:
    """Exported model for frames of one size; several threads may call it at a time."""

    def __init__(
        self,
        model: ExportedModel,
        session: Any,
        size: tuple[int, int],
        shapes: list[tuple[int, ...]],
    ) -> None:
        self.model, self.session, self.size = model, session, size
        layout = model.description["layout"]
        self._layout = layout
        self._input_states = state_names(layout.states)[0]
        self._takes_bytes = {port.name: port.dtype for port in session.inputs}.get("src") == "uint8"
        self._mattes = len(session.outputs) - layout.states
        if not shapes:  # of a model for one frame size
            fixed_shapes = {port.name: port.shape for port in session.inputs}
            shapes = [fixed_shapes.get(name, (None,)) for name in self._input_states]
            if any(None in shape for shape in shapes):
                raise ModelError(f"{model.path} has states of unknown size. {REMEDY}", model.path)
        self.state_shapes = shapes
        self.state_type = np.float32 if model.description.get("state_scale") is None else np.int8

    def initial_state(self) -> list[Array]:
        """Return zeros."""
        return [np.zeros(shape, self.state_type) for shape in self.state_shapes]

    def run(self, src: Array, state: Sequence[Array]) -> tuple[list[Array], list[Array]]:
        """Return mattes and new states. All arrays are in the file's own format."""
        if self._takes_bytes and src.dtype != np.uint8:
            src = np.rint(src * 255).clip(0, 255).astype(np.uint8)
        feed = dict(zip(("src", *self._input_states), (src, *state), strict=True))
        ratio = np.array([self.model.description["downsample_ratio"]], np.float32)
        feed |= dict.fromkeys(self._layout.ignored, ratio)
        with naming_model(self.model.path, self.model.runtime):
            results = self.session.run(feed)
        return results[: self._mattes], results[self._mattes :]

    def __call__(self, frame: Frame, state: State | None) -> tuple[Frame, Frame, State]:
        """Return foreground, alpha and the new state; see :data:`MatteFunction`.

        Raises:
            PTQ4VMError: the frame isn't uint8, or has another shape than the model was opened for.
        """
        self._check_frame(frame)
        if state is None:
            state = self.initial_state()
        if self._layout.frame_bits == 8:
            mattes, state = self.run(self._as_batch(frame), state)
            *foreground, alpha = [np.asarray(matte[0], np.uint8) for matte in mattes]
            return foreground[0] if foreground else frame[..., :3], alpha[..., 0], state
        planes = np.empty((frame.shape[2], *self.size), np.uint8)
        cv2.split(frame, list(planes))
        src: Any = self._as_batch(planes)
        if not self._takes_bytes:
            src = src * np.float32(1 / 255)
        mattes, state = self.run(src, state)
        *foreground, alpha = [matte[0] for matte in mattes]
        fgr = frame[..., :3]
        if foreground:
            fgr = np.asarray(cv2.merge([to_bytes(plane) for plane in foreground[0]]), np.uint8)
        return fgr, to_bytes(alpha[0]), state

    def _as_batch(self, frame: Frame) -> Frame:
        """Give the frame to each stream of the batch. Only the first one's mattes are used."""
        return np.ascontiguousarray(np.broadcast_to(frame, (self._layout.batch, *frame.shape)))

    def _check_frame(self, frame: Frame) -> None:
        shape = (*self.size, 3 if self.model.mask is None else 4)
        if frame.shape != shape or frame.dtype != np.uint8:
            raise PTQ4VMError(
                f"Expected a frame of shape {shape} and type uint8, got {frame.shape} and "
                f"{frame.dtype}. Convert the frame, or open the model for its size."
            )


def to_bytes(plane: Array) -> Frame:
    """Round a plane of floats in [0, 1] to uint8, unless the model has done so."""
    if plane.dtype == np.uint8:
        return np.asarray(plane, np.uint8)
    return np.asarray(cv2.multiply(plane, 255.0, dtype=cv2.CV_8U), np.uint8)

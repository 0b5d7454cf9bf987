"""Export options. This module doesn't import PyTorch, so that commands start fast."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal, get_args

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.frames import Bits, OutputNames
from ptq4vm.utils.files import check_fields

TargetName = Literal[
    "onnxruntime", "openvino", "tensorrt", "litert", "executorch", "qonnx", "aimet"
]
ANY_SIZE_TARGETS: tuple[TargetName, ...] = ("openvino", "onnxruntime", "tensorrt")
"""Targets that take one file for every frame size."""
LayoutName = Literal["ptq4vm", "rvm", "obs"]
OBS_SIZE = "192x320"
"""Frame size of layout ``obs``."""
OPSETS = range(13, 21)
"""Supported opsets, from the first with per-channel quantization to the last that torch exports."""
DEFAULT_OPSET = 17
MAX_BATCH = 1024
_HOST = {"outputs": "both", "frame_bits": 32, "state_bits": 32}
_REQUIRED: Mapping[str, Mapping[str, Any]] = {
    "ptq4vm": {},
    "rvm": _HOST,
    "obs": {**_HOST, "target": "onnxruntime", "dynamic_size": False, "batch": 1},
}
"""Option values that each layout requires, because its host programs depend on them."""
_STATELESS = ("dynamic_size", "state_bits", "layout", "batch")
"""Options that can't be combined with ``stateful``."""
_OF_RUNTIMES = ("pack", "simulate", "frame_bits", "state_bits")
REFUSED: Mapping[TargetName, tuple[str, ...]] = {
    # TensorRT accepts packed weights only if the activations are float.
    "tensorrt": ("pack",),
    "litert": ("pack", "simulate", "state_bits", "opset", "dynamic_size", "layout", "batch"),
    "executorch": (*_OF_RUNTIMES, "opset", "dynamic_size", "layout", "batch"),
    "qonnx": _OF_RUNTIMES,
    "aimet": _OF_RUNTIMES,
}
"""Unsupported options, by target."""


def require_target(name: str) -> TargetName:
    """Return the name of an export target.

    Raises:
        PTQ4VMError: the name is unknown.
    """
    for target in get_args(TargetName):
        if target == name:
            return target  # type: ignore[no-any-return]
    names = ", ".join(get_args(TargetName))
    raise PTQ4VMError(f"Expected a target of {names}, got {name!r}. Choose one of those.")


@dataclass(frozen=True)
class ExportOptions:
    """Options of an exported model, other than the network and the frame size.

    Args:
        target: runtime that must execute the quantized network: ``onnxruntime``, ``openvino``,
            ``tensorrt`` (checked in ONNX Runtime), or ``litert`` and ``executorch`` (for phones,
            not ONNX files). Two formats for compilers also allow activations below 8 bits:
            ``qonnx``, and ``aimet``, a float model with its encodings (FILE.encodings). By default
            ``litert`` for a .tflite file, ``executorch`` for a .pte file, and ``onnxruntime`` for
            layout ``obs``; else the target that the model was calibrated for, or ``openvino``.
        opset: ONNX opset version, 13 to 20; 17 by default, and 21 with ``pack``.
        dynamic_size: export with dynamic height and width. The given size is used for tracing.
        pack: store weights of up to 4 bits as INT4 or UINT4, two per byte, which requires opset 21.
            Otherwise they are stored in bytes that the runtime unpacks.
        simulate: also export layers that the target doesn't execute as integers. They run in wider
            arithmetic and give the same result.
        frame_bits: 32 for float frames and mattes, (B, C, H, W) in [0, 1]; or 8 for uint8, (B, H,
            W, C). Cameras, files and screens use uint8, so 8 saves a conversion. Target ``litert``
            always uses 8.
        state_bits: 32, or 8 to pass recurrent states as int8, with a quarter of the memory traffic.
            All states share one scale, stored in the file. Rounding the states in every frame
            changes the mattes slightly.
        layout: inputs and outputs of the model. ``ptq4vm`` takes the frame and states, and returns
            the mattes and new states. ``rvm`` is for programs written for RVM's official ONNX file:
            they may start with states of shape (1, 1, 1, 1), and pass any ``downsample_ratio``.
            ``obs`` is for OBS background removal, with frames of 192x320.
        outputs: ``alpha`` skips computing the foreground color. Alpha stays the same.
        batch: number of frames at a time, e.g. from several cameras. Each has its own state.
        stateful: write an OpenVINO model (FILE.xml and FILE.bin) that keeps the recurrent state
            itself, for FFmpeg and other programs that expect one input, ``src``, and one output,
            ``pha``. Alpha has three equal channels.

    Raises:
        PTQ4VMError: the target is unknown, the opset or the bits of the states aren't supported, or
            two options exclude each other.
    """

    target: TargetName | None = None
    opset: int | None = None
    dynamic_size: bool = False
    pack: bool = False
    simulate: bool = False
    frame_bits: Bits = 32
    state_bits: Bits = 32
    layout: LayoutName = "ptq4vm"
    outputs: OutputNames = "both"
    batch: int = 1
    stateful: bool = False

    def __post_init__(self) -> None:
        require_target(self.target or "openvino")
        check_fields(self)
        for name, expected in _REQUIRED[self.layout].items():
            if getattr(self, name) not in (expected, None):
                raise PTQ4VMError(
                    f"Layout {self.layout} needs {name} {expected}, not {getattr(self, name)}. "
                    f"Leave {name} out."
                )
        changed = {
            field.name for field in fields(self) if getattr(self, field.name) != field.default
        }
        if refused := changed & {*REFUSED.get(self.graph_target, ())}:
            raise PTQ4VMError(
                f"Target {self.graph_target} has no option {' or '.join(sorted(refused))}. Leave "
                "it out."
            )
        if self.layout == "rvm" and self.graph_target == "tensorrt":
            raise PTQ4VMError(
                "TensorRT can't parse layout rvm, in which the float input downsample_ratio sets "
                "tensor shapes. Leave out --layout."
            )
        if self.stateful and self.graph_target != "openvino":
            raise PTQ4VMError(
                f"Only OpenVINO's models keep their state, not {self.graph_target}'s. Leave out "
                "--stateful or --target."
            )
        if self.stateful and (excluded := changed & {*_STATELESS}):
            raise PTQ4VMError(
                f"--stateful true can't be combined with --{' or --'.join(sorted(excluded))}."
            )
        opset = self.opset
        for value, is_valid, expected in (
            (self.batch, 0 < self.batch <= MAX_BATCH, f"a batch of 1 to {MAX_BATCH} frames"),
            (opset, opset in (None, *OPSETS), f"an opset from {OPSETS[0]} to {OPSETS[-1]}"),
            (opset, opset is None or not self.pack, "no opset with pack, which needs 21"),
        ):
            if not is_valid:
                raise PTQ4VMError(f"Expected {expected}, got {value}. Leave it out.")

    @property
    def graph_target(self) -> TargetName:
        """The target, or the layout's default."""
        return self.target or _REQUIRED[self.layout].get("target", "openvino")

    @property
    def graph_opset(self) -> int:
        """Opset that torch's exporter writes; packing then sets 21."""
        return OPSETS[-1] if self.pack else self.opset or DEFAULT_OPSET

    @property
    def graph_outputs(self) -> OutputNames:
        """The outputs of the exported model. A stateful model returns only alpha."""
        return "alpha" if self.stateful else self.outputs

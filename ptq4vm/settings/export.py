"""Options of exported models. Importing them takes no PyTorch, so that commands start fast."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal, get_args

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.frames import Bits, OutputNames
from ptq4vm.utils.files import check_fields

TargetName = Literal[
    "onnxruntime", "openvino", "tensorrt", "litert", "executorch", "qonnx", "aimet"
]
LayoutName = Literal["ptq4vm", "rvm", "obs"]
OBS_SIZE = "192x320"
"""Frame size of layout ``obs``."""
OPSETS = range(13, 21)
"""From the first opset with per-channel quantization to the last that torch's exporter writes."""
DEFAULT_OPSET = 17
_HOST = {"outputs": "both", "frame_bits": 32, "state_bits": 32}
_REQUIRED: Mapping[str, Mapping[str, Any]] = {
    "ptq4vm": {},
    "rvm": _HOST,
    "obs": {**_HOST, "target": "onnxruntime", "dynamic_size": False, "batch": 1},
}
"""Options that the programs behind a layout depend on."""
_STATELESS = ("dynamic_size", "state_bits", "layout", "batch")
"""Options that a model which keeps its state doesn't have."""
_OF_RUNTIMES = ("pack", "simulate", "frame_bits", "state_bits")
REFUSED: Mapping[TargetName, tuple[str, ...]] = {
    # It reads packed weights only where the other factor is a float.
    "tensorrt": ("pack",),
    "litert": ("pack", "simulate", "state_bits", "opset", "dynamic_size", "layout", "batch"),
    "executorch": (*_OF_RUNTIMES, "opset", "dynamic_size", "layout", "outputs", "batch"),
    "qonnx": _OF_RUNTIMES,
    "aimet": _OF_RUNTIMES,
}
"""Options that a target doesn't have."""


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
    """Options of an exported graph, besides the network and the frame size.

    Args:
        target: runtime that must execute the quantized network: ``onnxruntime``, ``openvino``,
            ``tensorrt``, which is checked in ONNX Runtime, or ``litert`` and ``executorch`` for
            phones, which have their own files instead of ONNX. Or a format for compilers, in which
            activations may have fewer than 8 bits: ``qonnx``, or ``aimet`` for a float graph and
            its encodings (FILE.encodings). By default ``onnxruntime`` for layout ``obs``, else
            ``openvino``.
        opset: ONNX opset version, 13 to 20; 17 by default, and 21 with ``pack``.
        dynamic_size: export with dynamic height and width; the model is then traced with the given
            ones.
        pack: store weights of up to 4 bits as INT4 or UINT4, two per byte, which requires opset 21;
            otherwise in bytes that the runtime unpacks.
        simulate: also export layers that the target doesn't execute as integers; their result is
            the same, in wider arithmetic.
        frame_bits: 32 for float frames and mattes, (B, C, H, W) in [0, 1]; or 8 for uint8 ones,
            (B, H, W, C), as cameras, files and screens have them, which saves their conversion.
            Target ``litert`` always has 8.
        state_bits: 32, or 8 for int8 states outside the graph: a quarter of the memory traffic, one
            scale for all states, which is stored in the file. Rounding the states in every frame
            changes the mattes slightly.
        layout: inputs and outputs of the graph. ``ptq4vm`` has the frame and the states, and the
            mattes and the new states. ``rvm`` is for programs written for RVM's official ONNX file:
            they also pass ``downsample_ratio``, which is ignored, and may start with states of
            shape (1, 1, 1, 1). ``obs`` is for OBS background removal, with frames of 192x320.
        outputs: ``alpha`` leaves out the foreground color and all that only it needs; alpha stays
            the same.
        batch: number of frames at a time, e.g. of several cameras; each has a state of its own.
        stateful: write an OpenVINO model (FILE.xml and FILE.bin) that keeps the recurrent state
            itself, for FFmpeg and other programs that know one input, ``src``, and one output,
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
            (self.batch, self.batch > 0, "a batch of at least one frame"),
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
        """The mattes that the graph has."""
        return "alpha" if self.stateful else self.outputs

"""Export targets with the quantization schemes that they execute."""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.export import REFUSED, require_target
from ptq4vm.settings.qconfig import Placement, QConfig


@dataclass(frozen=True)
class Target:
    """Export target and the quantization schemes that it executes as integers."""

    title: str
    placements: tuple[Placement, ...] = ("deploy", "full")
    """Supported placements of quantizers; the first is the default for calibration."""
    channel_grids: bool = True
    """True if depthwise convolutions may be calibrated with a grid for each input channel."""
    output_grids: bool = False
    """True if integer layers need quantized outputs. The export adds them to placement deploy."""
    zero_points: bool = True
    """True if activations may have a zero point; otherwise the grid must be symmetric."""
    saturates: bool = False
    """True if sums of the integer kernels may saturate at 16 bits, on CPUs without VNNI."""
    is_runtime: bool = True
    """False for the input formats of NPU and FPGA compilers, which support any bit width."""
    mixes_float: bool = False
    """True if a few float layers among the integer ones are known to cost no time."""
    refused: tuple[str, ...] = ()
    """Options of :class:`ExportOptions` that this target doesn't support."""
    suffix: str = ".onnx"
    """File extension of exported models."""

    @property
    def name(self) -> str:
        """Name on the command line."""
        return self.title.lower().replace(" ", "")

    @property
    def reads_onnx(self) -> bool:
        """False for runtimes with their own file format. Their models have a fixed frame size."""
        return self.suffix == ".onnx"

    def fit(self, qconfig: QConfig) -> QConfig:
        """Return the configuration with a scheme that this target executes.

        Only settings that are at their defaults are changed.

        Raises:
            PTQ4VMError: the configuration asks for a scheme that the target doesn't execute.
        """
        default, placement = QConfig(), qconfig.placement
        if placement not in self.placements:
            placement = self.placements[0]
        by_channel = self.channel_grids and placement == "deploy"
        scheme: dict[str, Any] = {
            "placement": placement,
            "depthwise_granularity": "per_channel" if by_channel else "per_tensor",
            "activation_grid": qconfig.activation_grid if self.zero_points else "symmetric",
        }
        if qconfig.depthwise_granularity == "per_tensor":  # every target runs it
            del scheme["depthwise_granularity"]
        if qconfig.weight_range == default.weight_range:
            # XNNPACK doesn't saturate, but shares the calibration of the other CPU runtimes.
            scheme["weight_range"] = "safe" if self.saturates or self.output_grids else "full"
        for name, value in scheme.items():
            setting = getattr(qconfig, name)
            if setting not in (value, getattr(default, name)):
                raise PTQ4VMError(
                    f"{self.title} can't run {name} {setting}, only {value}. Leave it out, or "
                    "leave the target out."
                )
        return replace(qconfig, **scheme)


_ALL_PLACEMENTS: tuple[Placement, ...] = ("deploy", "full", "paper")
TARGETS: Mapping[str, Target] = {
    # ONNX Runtime fuses integer kernels only if input, weight and output are all quantized.
    "onnxruntime": Target("ONNX Runtime", output_grids=True, saturates=True, mixes_float=True),
    "openvino": Target("OpenVINO", saturates=True, mixes_float=True),
    "tensorrt": Target(
        "TensorRT", channel_grids=False, zero_points=False, refused=REFUSED["tensorrt"]
    ),
    # XNNPACK, like ONNX Runtime, multiplies integers only between quantized tensors.
    "litert": Target(
        "LiteRT", output_grids=True, mixes_float=True, refused=REFUSED["litert"], suffix=".tflite"
    ),
    "executorch": Target(
        "ExecuTorch",
        output_grids=True,
        mixes_float=True,
        refused=REFUSED["executorch"],
        suffix=".pte",
    ),
    "qonnx": Target("QONNX", _ALL_PLACEMENTS, is_runtime=False, refused=REFUSED["qonnx"]),
    # This version of AIMET's encodings has no axis field, so only weights can be per-channel.
    "aimet": Target(
        "AIMET", _ALL_PLACEMENTS, channel_grids=False, is_runtime=False, refused=REFUSED["aimet"]
    ),
}


def find_target(name: str) -> Target:
    """Return the target of this name.

    Raises:
        PTQ4VMError: the name is unknown.
    """
    return TARGETS[require_target(name)]


def target_options(name: str) -> str:
    """Return how each command that calibrates takes a target, for advice in messages."""
    return f"`fit --model.target {name}` or `quantize --target {name}`"


def choose_quantizers(
    qconfig: QConfig, target: Any, defaults: Mapping[str, Any]
) -> tuple[QConfig, Any, dict[str, Any]]:
    """Return the quantizers and the target of a fit, and what was chosen because it was left out.

    Raises:
        PTQ4VMError: A stated target can't run the quantizers.
    """
    chosen = {}
    if target == "auto":
        target = defaults["target"]
        if target is not None and qconfig.placement not in TARGETS[target].placements:
            target = None
        chosen["target"] = target
    suited = qconfig if target is None else find_target(target).fit(qconfig)
    if qconfig.weight_grid == "auto" or target is not None:
        suited = suited.chosen(defaults["weight_grid"]).used()
    if qconfig.weight_grid == "auto":
        chosen["qconfig.weight_grid"] = suited.weight_grid
    elif suited.weight_grid != qconfig.weight_grid:
        # No error, so that a file for 4 bits also runs with 8.
        message = f"weight_grid {qconfig.weight_grid} has no effect: 8-bit weights are symmetric."
        warnings.warn(message, stacklevel=1)
    return suited.chosen(), target, chosen

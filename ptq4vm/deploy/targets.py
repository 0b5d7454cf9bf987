"""Check that an export target executes a quantized network as integers."""

from collections.abc import Iterator

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.targets import Target, target_options


def require_executable(network: MattingModel, target: Target) -> None:
    """Check that the target executes a quantized network as it was calibrated.

    Raises:
        PTQ4VMError: it doesn't; the message says why, and what to do.
    """
    if problem := next(target_violations(network, target), None):
        raise PTQ4VMError(f"{target.title} can't run this model as integers: {problem}")


def gets_output_grids(network: MattingModel, target: Target) -> bool:
    """Return whether the export turns the network's placement ``deploy`` into ``full``."""
    has_ranges = network.output_ranges is not None and network.qconfig.placement == "deploy"
    return has_ranges and target.output_grids


def target_violations(network: MattingModel, target: Target) -> Iterator[str]:
    """Yield why a target doesn't execute a network as integers, with remedies."""
    layers = quantized_layers(network)
    remedy = f"Calibrate again with {target_options(target.name)}."
    for name, layer in layers.items():
        for quantizer in layer.activation_quantizers:
            spec = quantizer.spec
            if spec.bits < 8 and target.is_runtime:
                yield (
                    f"{name} has activations of {spec.bits} bits, and no runtime computes "
                    "convolutions with fewer than 8. Quantize to W8A8 or W4A8. Or give `export` "
                    "--simulate true for the same result in wider arithmetic, or --target qonnx "
                    "or aimet for a compiler."
                )
            if quantizer.scale.numel() > 1 and not target.channel_grids:
                yield f"{name} has a grid for each input channel. {remedy}"
            if spec.grid != "symmetric" and not target.zero_points:
                yield f"{name} has an {spec.grid} grid. {remedy}"
    placement = network.qconfig.placement if layers else None
    if layers and placement not in target.placements:
        yield f"its placement is {placement}, which leaves the layers' inputs in float. {remedy}"
    if placement == "deploy" and target.output_grids and network.output_ranges is None:
        yield f"it doesn't store the ranges of its layers' outputs. {remedy}"

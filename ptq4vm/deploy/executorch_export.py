"""ExecuTorch programs: export through XNNPACK, and the operators that it executes as integers."""

import importlib
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.nn import functional as F

from ptq4vm.deploy.layers.channel_factors import JoinedFactors
from ptq4vm.deploy.layers.qdq import LOWEST_XNNPACK_CODE, IntegerGrid, IntegerLayer, like
from ptq4vm.deploy.onnx.export import FrameFunction, describe, require_exportable, signature
from ptq4vm.deploy.rewrites import exportable
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.checksums import BLANK_CHECKSUM, with_checksum
from ptq4vm.matting.runtimes.description import METADATA
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32
from ptq4vm.quantizers import QuantizedLayer
from ptq4vm.settings.export import ExportOptions
from ptq4vm.settings.targets import target_options
from ptq4vm.utils.files import atomic_write

# Registered by the import of executorch.exir.
_OPERATORS: Any = torch.ops.quantized_decomposed
_CODES = (-128, 127, torch.int8)


class DecomposedGrid(nn.Module):
    """Signed 8-bit per-tensor activation quantizer."""

    def __init__(self, grid: IntegerGrid) -> None:
        super().__init__()
        # XNNPACK has no unsigned codes: both code and zero point move by 128.
        offset = 128 if grid.zero_point.dtype == torch.uint8 else 0
        self.grid = (float(grid.scale), int(grid.zero_point) - offset, *_CODES)

    def forward(self, x: Tensor) -> Tensor:
        """Round x to the grid."""
        codes = _OPERATORS.quantize_per_tensor(x, *self.grid)
        return _OPERATORS.dequantize_per_tensor(codes, *self.grid)


class DecomposedLayer(IntegerLayer):
    """:class:`IntegerLayer` for torch.export, in place of symbolics for ONNX.

    XNNPACK multiplies integers only where both input and output are quantized. Other layers have
    their weight in float, since a layer that it doesn't execute would interrupt its delegate.
    """

    def __init__(self, layer: QuantizedLayer) -> None:
        super().__init__(layer)
        if self.geometry is None:
            self.codes = self.codes.T.contiguous()
        self.weight: Tensor | None = None
        if self.bias_scale is None:
            self.weight = self.codes * like(self.weight_scale, self.codes, 0)
        else:
            self.codes.clamp_(min=LOWEST_XNNPACK_CODE)
            # The delegate rounds a float bias to the same step.
            self.bias = self.bias * self.bias_scale

    def multiply(self, x: Tensor) -> Tensor:  # noqa: D102
        weight = self.weight
        if weight is None:
            grid = (self.weight_scale, self.weight_zero_point, 0, *_CODES)
            weight = _OPERATORS.dequantize_per_channel(self.codes, *grid)
        return self.product(x, weight, self.bias)

    def product(self, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:  # noqa: D102
        linear = self.geometry is None
        return F.linear(x, weight, bias) if linear else super().product(x, weight, bias)


class _JoinedFunction(FrameFunction):
    def forward(self, src: Tensor, *state: Tensor) -> tuple[Tensor, ...]:
        with JoinedFactors():  # inside, to see each call before torch.export does
            return super().forward(src, *state)


_ATEN: Any = torch.ops.aten
_LAYERS = ("aten.conv", "aten.linear")


@full_float32()
def export_program(
    network: MattingModel, height: int, width: int, path: str | Path, options: ExportOptions
) -> Path:
    """Export a float or quantized network as an ExecuTorch program over one frame.

    Inputs and outputs are those of :func:`ptq4vm.deploy.export_onnx`, in the same order. XNNPACK
    executes the program's layers, on the CPUs of phones and of computers.

    Args:
        network: network in evaluation mode; it isn't modified.
        height: frame height in pixels.
        width: frame width in pixels.
        path: file to write, atomically; parent folders are created.
        options: with the target ``executorch``.

    Returns:
        ``path``.

    Raises:
        PTQ4VMError: the network isn't calibrated, XNNPACK doesn't execute it, the size isn't
            supported, or the file can't be written.
    """
    path = Path(path)
    require_exportable(network, height, width, options)
    exir = importlib.import_module("executorch.exir")
    xnnpack = importlib.import_module("executorch.backends.xnnpack.partition.xnnpack_partitioner")
    configs = importlib.import_module("executorch.backends.xnnpack.utils.configs")
    body = exportable(network, DecomposedLayer, "executorch")
    for name, module in list(body.named_modules()):
        if isinstance(module, IntegerGrid):
            body.set_submodule(name, DecomposedGrid(module))
    example, layout = signature(body, height, width, options)
    try:
        with torch.no_grad():
            exported = torch.export.export(_JoinedFunction(body, layout).eval(), example)
            exported = exported.run_decompositions(_DELEGABLE)
        _join_codes(exported.graph)
        _unshare_dequantized(exported.graph)
        layers = _count_layers([exported.graph])
        description = describe(network, body, height, width, options, layout)
        description |= {"layers": layers, "checksum": BLANK_CHECKSUM}
        edge = exir.to_edge_transform_and_lower(
            exported,
            partitioner=[xnnpack.XnnpackPartitioner()],
            compile_config=configs.get_xnnpack_edge_compile_config(),
            constant_methods={METADATA: json.dumps(description)},
        )
        modules = edge.exported_program().graph_module.children()
        delegates = [
            module.original_module.graph for module in modules if hasattr(module, "original_module")
        ]
        executed = _count_layers(delegates)["int8"]
        program = bytes(edge.to_executorch().buffer)
    except Exception as error:  # torch.export and ExecuTorch raise whatever their passes do
        raise PTQ4VMError(
            f"ExecuTorch can't express this model: {error}. Try another target."
        ) from error
    if executed < layers["int8"]:
        raise PTQ4VMError(
            f"XNNPACK runs only {executed} of {layers['int8']} quantized layers as integers. "
            f"Calibrate again with {target_options('executorch')}."
        )
    with atomic_write(path) as temporary:
        temporary.write_bytes(with_checksum(program))
    return path


def _join_codes(graph: fx.Graph) -> None:
    """Quantize the parts of each quantized concatenation, in place. XNNPACK then joins bytes."""
    quantize, dequantize = _OPERATORS.quantize_per_tensor, _OPERATORS.dequantize_per_tensor
    for join in graph.find_nodes(op="call_function", target=_ATEN.cat.default):
        readers = list(join.users)
        is_quantized = [reader.target for reader in readers] == [quantize.default]
        # XNNPACK would compute such a part as integers, which it can't between two grids.
        if not is_quantized or any(map(_reads_only_codes, join.all_input_nodes)):
            continue
        grid, parts = readers[0].args[1:], []
        with graph.inserting_before(join):
            for part in join.args[0]:
                codes = graph.call_function(quantize.default, (part, *grid))
                parts.append(graph.call_function(dequantize.default, (codes, *grid)))
                codes.meta = part.meta | {"val": part.meta["val"].to(torch.int8)}
                parts[-1].meta = dict(part.meta)
        join.update_arg(0, parts)


def _reads_only_codes(node: fx.Node) -> bool:
    dequantize = _OPERATORS.dequantize_per_tensor.default
    sources = {source.target for source in node.all_input_nodes}
    return node.target == dequantize or sources == {dequantize}


def _unshare_dequantized(graph: fx.Graph) -> None:
    """Give each reader of a quantized tensor a dequantization of its own, in place.

    XNNPACK's delegate fuses a dequantization into some readers, but not into others. If readers of
    both kinds share one, the program doesn't load (seen in ExecuTorch 1.5.1).
    """
    for node in list(graph.nodes):
        if "dequantize_per_tensor" in str(node.target):
            for reader in list(node.users)[1:]:
                with graph.inserting_after(node):
                    reader.replace_input_with(node, graph.node_copy(node))


def _count_layers(graphs: Iterable[fx.Graph]) -> dict[str, int]:
    """Count convolutions and linear layers by the kind of their weights."""
    counts = {"int8": 0, "float32": 0}
    for graph in graphs:
        for node in graph.nodes:
            name = str(node.target)
            if node.op == "call_function" and any(layer in name for layer in _LAYERS):
                counts["int8" if "dequantize" in str(node.args[1]) else "float32"] += 1
    return counts


def _split(x: Tensor, size: int, dim: int = 0) -> list[Tensor]:
    starts = range(0, x.shape[dim], size)
    return [_ATEN.slice.Tensor(x, dim, start, start + size) for start in starts]


def _average(x: Tensor, size: Sequence[int]) -> Tensor:
    return x.mean((2, 3), keepdim=True) if list(size) == [1, 1] else NotImplemented


def _pool(
    x: Tensor,
    kernel: Sequence[int],
    stride: Sequence[int] = (),
    padding: Sequence[int] = (0, 0),
    ceil_mode: bool = False,
    *others: Any,
) -> Tensor:
    fits = all(side % size == 0 for side, size in zip(x.shape[2:], kernel, strict=True))
    if not ceil_mode or not fits or list(stride) != list(kernel) or any(padding):
        return NotImplemented
    return _ATEN.avg_pool2d(x, kernel, stride, padding, False, *others)


_DELEGABLE = {
    _ATEN.split.Tensor: _split,
    _ATEN.adaptive_avg_pool2d.default: _average,
    _ATEN.avg_pool2d.default: _pool,
    _ATEN.alias.default: lambda x: x,
    _ATEN.clone.default: lambda x, **_: x,
}
"""Exact replacements of operators that XNNPACK doesn't execute.

Each such operator would end a delegate. One between a layer and a later layer that also reads the
first one's output would close a cycle between delegates, which ExecuTorch refuses.
"""

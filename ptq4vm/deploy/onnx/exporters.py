"""PyTorch's two ONNX exporters.

The one based on TorchScript is deprecated, but several times as fast, so it is used where PyTorch
has it. The one based on ``torch.export`` takes its place otherwise.
"""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import onnx
import torch
from onnx.helper import find_min_ir_version_for, make_node, make_tensor_value_info
from torch import Tensor, nn
from torch.export import Dim

from ptq4vm.deploy.layers.channel_factors import JoinedFactors
from ptq4vm.deploy.onnx.exact_sizes import ExactSizes, SameSizes
from ptq4vm.deploy.onnx.few_channels import faster_functions
from ptq4vm.deploy.onnx.missing_functions import MissingFunctions
from ptq4vm.deploy.passes.simplify import rename, set_nodes
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.devices import full_float32
from ptq4vm.models.tracing.export import describe_error, errors_only
from ptq4vm.models.tracing.network import ModuleNetwork
from ptq4vm.settings.export import ExportOptions

_FIRST_OPSET = 18
"""Lowest opset that the exporter based on ``torch.export`` writes."""


def has_torchscript_exporter() -> bool:
    """Return whether PyTorch has the TorchScript exporter, and the extension API that we use."""
    return hasattr(torch.onnx, "register_custom_op_symbolic")


@full_float32()
def trace_to(
    path: Path,
    function: nn.Module,
    example: tuple[Tensor, ...],
    inputs: Sequence[str],
    outputs: Sequence[str],
    options: ExportOptions,
    constant: Sequence[str] = (),
) -> None:
    """Write the graph of a function as torch's exporter makes it.

    The first input is the frame. An input of int64 is a size, whose items the function may use as
    sizes of tensors. ``constant`` has the inputs and outputs whose size never changes.

    Raises:
        PTQ4VMError: the exporter based on ``torch.export`` is needed, and can't do this.
    """
    write = _by_torchscript if has_torchscript_exporter() else _by_torch_export
    with torch.no_grad():
        write(path, function, example, inputs, outputs, options, constant)


@contextmanager
def _faster_forms(function: nn.Module, options: ExportOptions) -> Iterator[None]:
    fixed_size = not options.dynamic_size
    with (
        ExactSizes() if fixed_size else nullcontext(),
        faster_functions(function, options),
        SameSizes() if fixed_size else nullcontext(),
        JoinedFactors(),  # the last one sees each call first
    ):
        yield


def _by_torchscript(
    path: Path,
    function: nn.Module,
    example: tuple[Tensor, ...],
    inputs: Sequence[str],
    outputs: Sequence[str],
    options: ExportOptions,
    constant: Sequence[str],
) -> None:
    axes = {}
    if options.dynamic_size:
        input_maps = [name for name, x in zip(inputs, example, strict=True) if x.dim() == 4]
        for name in (*input_maps, *outputs):
            if name not in constant:
                axes[name] = {2: f"{name}_height", 3: f"{name}_width"}
    with warnings.catch_warnings(), _faster_forms(function, options), MissingFunctions():
        # Of every size made constant, and of every crop that isn't folded.
        warnings.simplefilter("ignore", torch.jit.TracerWarning)
        warnings.filterwarnings("ignore", "Constant folding", UserWarning)
        torch.onnx.export(
            function,
            example,
            str(path),
            input_names=inputs,
            output_names=outputs,
            opset_version=options.graph_opset,
            dynamic_axes=axes,
            dynamo=False,
        )


def _by_torch_export(
    path: Path,
    function: nn.Module,
    example: tuple[Tensor, ...],
    inputs: Sequence[str],
    outputs: Sequence[str],
    options: ExportOptions,
    constant: Sequence[str],
) -> None:
    if options.opset is not None and options.opset < _FIRST_OPSET:
        raise PTQ4VMError(
            f"PyTorch {torch.__version__} can't write opset {options.opset}. Choose "
            f"{_FIRST_OPSET} or later."
        )
    sizes = [name for name, x in zip(inputs, example, strict=True) if x.dtype == torch.int64]
    arguments = []
    open_sides: list[dict[int, Any] | None] = []
    for name, x in zip(inputs, example, strict=True):
        if name in sizes:
            # torch.export can't branch on a size that is a tensor's value, only on its shape.
            arguments.append(torch.zeros(x.tolist(), dtype=x.dtype))
            open_sides.append(dict.fromkeys(range(len(x)), Dim.DYNAMIC))
            continue
        arguments.append(x)
        is_open = options.dynamic_size and x.dim() == 4 and name not in constant
        # States may turn out to have one size. A frame that does is an error.
        side = Dim.DYNAMIC if name == inputs[0] else Dim.AUTO
        open_sides.append({2: side, 3: side} if is_open else None)
    try:
        with _quiet():
            program: Any = torch.onnx.export(
                _Traced(function, options).eval(),
                tuple(arguments),
                input_names=inputs,
                output_names=outputs,
                opset_version=max(options.graph_opset, _FIRST_OPSET),
                dynamic_shapes=(tuple(open_sides),) if any(open_sides) else None,
                verbose=False,
            )
    except torch.onnx.OnnxExporterError as error:
        reason = error.__cause__ if isinstance(error.__cause__, Exception) else error
        raise PTQ4VMError(
            f"PyTorch can't export this model to ONNX. {describe_error(reason)}. Rewrite this "
            "operation."
        ) from error
    model = program.model_proto
    _drop_notes(model)
    _take_sizes_as_values(model, sizes)
    _copy_shared_vectors(model)
    model.ir_version = find_min_ir_version_for(model.opset_import, ignore_unknown=True)
    onnx.save(model, path)


@contextmanager
def _quiet() -> Iterator[None]:
    """Silence the exporter's internal messages."""
    with warnings.catch_warnings(), errors_only("torch.onnx"), errors_only("onnxscript"):
        warnings.simplefilter("ignore", FutureWarning)
        yield


class _Traced(nn.Module):
    """Wrapper that replaces each int64 input with its shape."""

    def __init__(self, function: nn.Module, options: ExportOptions) -> None:
        super().__init__()
        self.network = function.network  # so that weights have the same names in both exporters
        self._forward = function.forward
        self._options = options
        if isinstance(self.network, ModuleNetwork):
            # It would look up the frame size, which is a symbol here and was checked before.
            self.network._require_size = lambda src: None  # type: ignore[method-assign]

    def forward(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        """Return the function's results."""
        arguments = [x.shape if x.dtype == torch.int64 else x for x in tensors]
        with _faster_forms(self, self._options):
            return self._forward(*arguments)


def _drop_notes(model: onnx.ModelProto) -> None:
    """Remove source file paths, and shapes that later passes would invalidate."""
    graph = model.graph
    del graph.value_info[:]
    for part in (graph, *graph.node, *graph.input, *graph.output, *graph.initializer):
        del part.metadata_props[:]
    # Sizes are named by formulas, which runtimes would take for promises that sizes are equal.
    for value in (*graph.input, *graph.output):
        for axis, side in enumerate(value.type.tensor_type.shape.dim):
            if side.dim_param:
                side.dim_param = f"{value.name}_{axis}"


def _take_sizes_as_values(model: onnx.ModelProto, names: Sequence[str]) -> None:
    """If only the shape of an input is read, make that shape the input."""
    rename(model, {name: f"{name}_tensor" for name in names})
    nodes = []
    for value in model.graph.input:
        if value.name in names:
            rank = len(value.type.tensor_type.shape.dim)
            value.CopyFrom(make_tensor_value_info(value.name, onnx.TensorProto.INT64, [rank]))
            nodes.append(make_node("ConstantOfShape", [value.name], [f"{value.name}_tensor"]))
    set_nodes(model, [*nodes, *model.graph.node])


def _copy_shared_vectors(model: onnx.ModelProto) -> None:
    """Give each reader of a grid or bias its own copy, see :func:`simplify.unshare_constants`."""
    vectors = {tensor.name: tensor for tensor in model.graph.initializer if len(tensor.dims) < 2}
    read = set()
    for index, node in enumerate(model.graph.node):
        for position, name in enumerate(node.input):
            if name in vectors and name in read:
                copy = model.graph.initializer.add()
                copy.CopyFrom(vectors[name])
                copy.name = node.input[position] = f"{name}_{index}_{position}"
            read.add(name)

"""Strict loading and checksums of weights; :mod:`ptq4vm.models.download` fetches published ones."""

import hashlib
import re
from collections.abc import Set
from pathlib import Path

import numpy as np
import onnx
import torch
from google.protobuf.message import DecodeError
from onnx import TensorProto, numpy_helper
from torch import Tensor, nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import MattingModel
from ptq4vm.utils.torch_files import load_safetensors, load_training_file, name_tensors

_SAVE_ALONE = (
    "Save only the weights with `torch.save(model.state_dict(), path)`, or use a .safetensors or "
    ".onnx file."
)
_TRAINING_COPY = "current_model_state."
"""Where Lightning's WeightAveraging keeps the raw weights; ``state_dict`` has their average."""
_WRAPPERS = {"module", "_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"}
"""Names that DataParallel, torch.compile, activation checkpointing and FSDP give their content."""
_FLOATS = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
_WHOLE_NUMBERS = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8)

_FIRST_CONVOLUTIONS = {
    "backbone.features.0.0.weight": ((16, 3, 3, 3), "rvm_mobilenetv3"),
    "backbone.conv1.weight": ((64, 3, 7, 7), "rvm_resnet50"),
    "backbone.model.features.0.0.weight": ((32, 3, 3, 3), "modnet"),
}
"""First convolution of each network, with its shape, for the identification of weights files."""


def load_weights(network: nn.Module, path: str | Path) -> None:
    """Load a weights file into a network strictly.

    ``.safetensors`` contains a state dict alone. ``.onnx`` is the FP32 export of RVM's authors
    (:func:`read_onnx`). All other files, such as ``.pth``, ``.ckpt`` and ``.bin``, contain a state
    dict, alone or in a training checkpoint. PyTorch reads them without running pickled code, as
    with ``weights_only=True``; other objects in them are ignored. Names may have a prefix, and
    the parts that wrappers add, such as ``module`` and ``_orig_mod``. A file with several different
    sets of weights is refused. If the network's refiner has no parameters, the refiner in the file
    is ignored. Counters and indices may be floats, as in averaged or halved checkpoints.

    Args:
        network: Changed in place; unchanged if an error is raised.
        path: The weights file.

    Raises:
        PTQ4VMError: The file is missing, unreadable or foreign; keys or shapes differ from the
            network's; or tensors are sparse, quantized, without values, or not finite.
    """
    path = Path(path)
    if not path.is_file():
        raise PTQ4VMError(f"The weights file {path} doesn't exist. Check the path.")
    expected = network.state_dict()
    state = _select(path, _read(path, network), network, expected.keys())
    _check_kinds(path, state)
    state = _restore_integers(state, expected)
    _check_fit(path, state, expected)
    for name, tensor in state.items():
        # In the network's dtype: a finite float64 value may overflow float32. The network itself
        # may have infinite values, in masks of attention.
        infinite = ~tensor.to(expected[name].dtype).isfinite() & expected[name].isfinite().cpu()
        if infinite.any():
            count = int(infinite.sum())
            raise PTQ4VMError(
                f"{path} has {count} NaN or infinite values in {name}. Use a checkpoint from "
                "before the training diverged, or download the file again."
            )
    network.load_state_dict(state, strict=True)


def weights_checksum(network: nn.Module) -> str:
    """Return 16 hexadecimal digits of a SHA-256 over the state dict.

    The checksum covers names, dtypes, shapes and values.
    """
    digest = hashlib.sha256()
    for name, tensor in sorted(network.state_dict().items()):
        # Checksums of format 2 lack the input scales of linear layers. Their weights show them.
        if name.endswith((".input_scale", ".input_shift")) and tensor.dim() == 1:
            continue
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
        # A copy: a tensor of fewer than two values counts as contiguous with any stride.
        values = tensor.detach().cpu().clone(memory_format=torch.contiguous_format).reshape(-1)
        # As bytes, since numpy has no bfloat16.
        digest.update(values.view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()[:16]


def _read(path: Path, network: nn.Module) -> dict[str, Tensor]:
    suffix = path.suffix.lower()
    if suffix == ".onnx":
        return read_onnx(path, network, dict(_FIRST_CONVOLUTIONS.values()))
    if suffix == ".safetensors":
        try:
            return load_safetensors(path.read_bytes())[0]
        except (OSError, ValueError) as error:
            raise PTQ4VMError(
                f"{path} isn't a valid safetensors file: {error}. Download it again."
            ) from error
    content = load_training_file(path, "a PyTorch state dict", _SAVE_ALONE)
    state = name_tensors(content)
    if not state:
        keys = ", ".join(map(str, list(content)[:5])) if isinstance(content, dict) else ""
        inside = f"a dict of {keys}" if keys else type(content).__name__
        raise PTQ4VMError(f"Expected a PyTorch state dict in {path}, got {inside}. {_SAVE_ALONE}")
    return state


def _unwrapped(stored: dict[str, Tensor], expected: Set[str]) -> dict[str, Tensor]:
    """Remove what wrappers around parts of a network add to names, unless the network has it."""
    own = {part for name in expected for part in name.split(".")}
    added = _WRAPPERS - own
    renamed: dict[str, Tensor] = {}
    for name, tensor in stored.items():
        first, *others = name.split(".")  # a wrapper around the whole network is a prefix
        renamed[".".join([first, *(part for part in others if part not in added)])] = tensor
    # Equal names would hide one of two sets of weights.
    return renamed if len(renamed) == len(stored) else stored


def _select(
    path: Path, stored: dict[str, Tensor], network: nn.Module, expected: Set[str]
) -> dict[str, Tensor]:
    """Return the tensors of a file that have the network's names after a common prefix.

    Prefixes are keys of training checkpoints, and names that wrappers, averages and training
    frameworks add. If no prefix has all names, the one with the fewest missing is used.
    """
    prefixes = {"": None}
    for name in stored:
        for dot in re.finditer(r"\.", name):
            prefixes[name[: dot.end()]] = None
    matching: dict[str, dict[str, Tensor]] = {}
    closest: dict[str, Tensor] = {}
    for prefix in prefixes:
        if prefix.startswith((*matching, _TRAINING_COPY)):
            continue  # a part of weights that fit, or not the result of the training
        state = _behind(prefix, stored, network, expected)
        if expected <= state.keys():
            matching[prefix] = state
        elif len(expected & state.keys()) > len(expected & closest.keys()) or not closest:
            closest = state
    if len(matching) > 1:
        _require_one_set(path, matching, expected)
    return next(iter(matching.values()), closest)


def _require_one_set(path: Path, sets: dict[str, dict[str, Tensor]], expected: Set[str]) -> None:
    """Refuse sets of weights that differ. Nothing in the file says which one is deployed."""
    first, *others = sets.values()
    for other in others:
        _check_kinds(path, first)
        _check_kinds(path, other)
        if not all(torch.equal(first[name], other[name]) for name in expected):
            names = ", ".join(prefix.strip(".") for prefix in sets)
            raise PTQ4VMError(
                f"{path} has several different sets of weights: {names}. Save the one that you "
                "deploy in a file of its own, with `torch.save(model.state_dict(), path)`."
            )


def _behind(
    prefix: str, stored: dict[str, Tensor], network: nn.Module, expected: Set[str]
) -> dict[str, Tensor]:
    """Return the tensors whose names begin with the prefix, under the network's names."""
    state = {
        name.removeprefix(prefix): tensor
        for name, tensor in stored.items()
        if name.startswith(prefix)
    }
    state = _unwrapped(state, expected)
    if isinstance(network, MattingModel):
        state = network.rename_weights(state)
    if not any(name.startswith("refiner.") for name in expected):
        state = {name: tensor for name, tensor in state.items() if not name.startswith("refiner.")}
    return state


def _check_kinds(path: Path, state: dict[str, Tensor]) -> None:
    for name, tensor in state.items():
        kinds = {
            "sparse or nested": tensor.is_nested or tensor.layout != torch.strided,
            "on the meta device and has no values": tensor.is_meta,
            "quantized by PyTorch": tensor.is_quantized,
        }
        for kind, is_kind in kinds.items():
            if is_kind:
                raise PTQ4VMError(
                    f"{path} has the tensor {name}, which is {kind}. Save the float network with "
                    "its values, and convert sparse tensors with `tensor.to_dense()`."
                )


def _restore_integers(state: dict[str, Tensor], expected: dict[str, Tensor]) -> dict[str, Tensor]:
    """Restore integer tensors that became floats when a checkpoint was averaged or halved."""
    restored = dict(state)
    for name, own in expected.items():
        stored = state.get(name)
        if name.endswith("num_batches_tracked"):
            # Matting doesn't use BatchNorm's counters. In float16 they may be infinite.
            if stored is None or stored.dtype in _FLOATS:
                restored[name] = own
        elif stored is not None and not own.is_floating_point() and _holds_integers(stored):
            restored[name] = stored.round().to(own.dtype)
    return restored


def _holds_integers(tensor: Tensor) -> bool:
    """Return True for floats near integers that are small enough to be stored exactly."""
    if tensor.dtype not in _FLOATS:
        return False
    is_near = (tensor - tensor.round()).abs() < 0.01
    is_exact = tensor.abs() < 2 / torch.finfo(tensor.dtype).eps
    return bool((is_near & is_exact).all())


def _check_fit(path: Path, state: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    problems = {
        "missing": [name for name in expected if name not in state],
        "unexpected": [name for name in state if name not in expected],
        "of another shape or type": [
            f"{name} {tuple(state[name].shape)} {state[name].dtype}, expected "
            f"{tuple(tensor.shape)} {tensor.dtype}"
            for name, tensor in expected.items()
            if name in state and not _fits(state[name], tensor)
        ],
    }
    listed = []
    for problem, names in problems.items():
        if names:
            more = ", …" if len(names) > 3 else ""
            listed.append(f"{len(names)} {problem}: {', '.join(names[:3])}{more}")
    if not listed:
        return
    hint = ""
    missing = problems["missing"]
    if missing and len(listed) == 1 and all(name.startswith("refiner.") for name in missing):
        hint = " It was saved with refiner='fast_guided_filter'."
    for weight_name, (_, model) in _FIRST_CONVOLUTIONS.items():
        if weight_name in problems["unexpected"]:
            hint = f" The file looks like {model}."
    raise PTQ4VMError(
        f"The weights in {path} don't fit this network ({'; '.join(listed)}).{hint} Use a network "
        "and weights of the same variant."
    )


def _fits(got: Tensor, expected: Tensor) -> bool:
    kinds = _FLOATS if expected.is_floating_point() else _WHOLE_NUMBERS
    return got.shape == expected.shape and got.dtype in (expected.dtype, *kinds)


# ---- the authors' ONNX export of Robust Video Matting ------------------------------------------

_TRAINING_ONLY = "project_seg"
_ONNX_FLOATS = (TensorProto.FLOAT, TensorProto.FLOAT16, TensorProto.DOUBLE)
Norm = tuple[str, nn.BatchNorm2d]
"""Batch norm with its name."""


def read_onnx(
    path: Path, network: nn.Module, advice: dict[tuple[int, ...], str]
) -> dict[str, Tensor]:
    """Return a state dict for ``network`` from an ONNX export with folded batch norms.

    Few tensors of the export are named, so convolutions are matched by their order, which is the
    same as in the network. Each batch norm becomes the identity plus the convolution's bias.
    :func:`load_weights` checks that all fit.

    Args:
        path: The ``.onnx`` file.
        network: Network that defines the expected convolutions. If its refiner has no parameters,
            the refiner in the file is ignored.
        advice: Network names by the shape of their first convolution, for the error message.

    Raises:
        PTQ4VMError: The file is unreadable, or belongs to another network.
    """
    stored = _read_convolutions(path)
    convolutions = _convolutions(network)
    expected = network.state_dict()
    if not any(name.startswith("refiner.") for name in expected):
        stored = stored[: len(convolutions)]  # The refiner is executed last.
    likely = None
    if stored:
        _, first_weight, _ = stored[0]
        likely = advice.get(tuple(first_weight.shape))
    is_other = likely not in (None, getattr(network, "name", None))
    if is_other or len(stored) != len(convolutions):
        hint = f" It looks like {likely}." if is_other else ""
        raise PTQ4VMError(
            f"{path} has the weights of another network: {len(stored)} convolutions, expected "
            f"{len(convolutions)}.{hint} Use the weights of this network."
        )
    # The export lacks the training-only projection.
    state = {
        name: torch.zeros_like(value)
        for name, value in expected.items()
        if name.startswith(_TRAINING_ONLY)
    }
    for (name, named_norm), (stored_name, weight, bias) in zip(convolutions, stored, strict=True):
        weight_name = stored_name if stored_name.endswith(".weight") else f"{name}.weight"
        state[weight_name] = weight
        if bias is None:
            continue
        if named_norm is None:
            state[f"{name}.bias"] = bias
        else:
            norm_name, norm = named_norm
            state |= {
                f"{norm_name}.bias": bias,
                f"{norm_name}.weight": torch.ones_like(bias),
                f"{norm_name}.running_mean": torch.zeros_like(bias),
                # The gain 1 / sqrt(var + eps) is then 1.
                f"{norm_name}.running_var": torch.full_like(bias, 1 - norm.eps),
                f"{norm_name}.num_batches_tracked": torch.tensor(0),
            }
    return state


def _read_convolutions(path: Path) -> list[tuple[str, Tensor, Tensor | None]]:
    """Return name, weight and bias of each convolution, in order of execution.

    A convolution that is used several times is listed once.
    """
    try:
        graph = onnx.load(str(path), load_external_data=False).graph
    except (DecodeError, OSError, ValueError, TypeError) as error:
        raise PTQ4VMError(
            f"{path} isn't a valid ONNX model: {error}. Download it again."
        ) from error
    stored = {tensor.name: tensor for tensor in graph.initializer}
    for tensor in stored.values():
        # Not followed: an untrusted file could name any path.
        if tensor.data_location != TensorProto.DEFAULT or tensor.external_data:
            raise PTQ4VMError(
                f"{path} keeps {tensor.name} in another file, which isn't read. Write all weights "
                "into one file with `onnx.save(onnx.load(path), new_path)`."
            )
    convolutions = {}
    for node in graph.node:
        if node.op_type == "Conv":
            names = node.input[1:]
            missing = [name for name in names if name not in stored]
            if missing or not names:
                raise PTQ4VMError(
                    f"{path} doesn't store the weights {missing} of the convolution {node.name}. "
                    "Use the authors' FP32 export."
                )
            weight = _to_tensor(stored[names[0]], path)
            bias = _to_tensor(stored[names[1]], path) if len(names) > 1 else None
            convolutions[names[0]] = (names[0], weight, bias)
    return list(convolutions.values())


def _to_tensor(stored: TensorProto, path: Path) -> Tensor:
    if stored.data_type not in _ONNX_FLOATS:
        kinds = {data_type: name for name, data_type in TensorProto.DataType.items()}
        type_name = kinds.get(stored.data_type, f"unknown type {stored.data_type}")
        raise PTQ4VMError(
            f"Expected weights of 16, 32 or 64-bit floats in {path}, got {type_name} in "
            f"{stored.name}. Use the authors' FP32 export."
        )
    try:
        return torch.from_numpy(np.array(numpy_helper.to_array(stored)))
    except (ValueError, TypeError) as error:
        raise PTQ4VMError(
            f"Can't read the values of {stored.name} in {path}: {error}. Download the file again."
        ) from error


def _convolutions(network: nn.Module) -> list[tuple[str, Norm | None]]:
    """Return the names of the executed convolutions in order, each with its batch norm."""
    convolutions: list[tuple[str, Norm | None]] = []
    for name, module in network.named_modules():
        if isinstance(module, nn.Conv2d) and not name.startswith(_TRAINING_ONLY):
            convolutions.append((name, None))
        # In these networks a batch norm is defined right after its convolution.
        elif isinstance(module, nn.BatchNorm2d) and convolutions:
            convolutions[-1] = (convolutions[-1][0], (name, module))
    return convolutions

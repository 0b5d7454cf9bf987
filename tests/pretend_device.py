"""Pretended GPUs: tensors in CPU memory that have CUDA's devices and keep its rules on them.

Inside :func:`pretend_gpus`, ``x.to("cuda")`` answers ``cuda:0`` as its device. Mixing devices in
an operation raises, as do ``.numpy()`` of a GPU's tensor, collective operations on tensors of the
CPU and, where deterministic algorithms are asked for, operations without one. Convolutions round to
TF32 unless that is off. All else has the CPU's values, so that whole fits run. pretend_graph.py
stands in for CUDA graphs. What kernels, NCCL, memory and speed are like, only a GPU can show.

A tensor's storage knows its device, and views share it. Two modes of torch see every call:
:class:`_Functions` those of Python, such as ``.device``, ``.to`` and ``device=``; and
:class:`_Operations` each operation below them, backward passes included.
"""

import threading
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache, partial
from unittest import mock

import pretend_graph
import torch
import torch.nn.functional as F
from torch import Tensor, distributed
from torch._decomp.decompositions import _upsample_linear_vec
from torch.nn.utils import clip_grad
from torch.overrides import TorchFunctionMode
from torch.utils._foreach_utils import _group_tensors_by_device_and_dtype
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from ptq4vm import types
from ptq4vm.data import workers
from ptq4vm.utils import seeds

_CPU = torch.device("cpu")
_state = {"gpus": 0, "current": 0}


@contextmanager
def pretend_gpus(count=1, free=2**34, old=()):
    """Pretend that there are GPUs of 16 GiB, with so many bytes free on each.

    Those whose numbers are in ``old`` have a compute capability that PyTorch doesn't support.

    Yields:
        Set of devices that were waited for, or whose memory was asked for.
    """
    asked = set()
    with ExitStack() as stack:
        for where, name, answer in _answers(count, free, old, asked):
            stack.enter_context(mock.patch.object(where, name, answer))
        stack.enter_context(mock.patch.dict("os.environ", PYTORCH_DDP_USE_SIDE_STREAM="0"))
        stack.enter_context(mock.patch.dict(_state, gpus=count, current=0))
        stack.enter_context(_Operations())
        stack.enter_context(_Functions())
        yield asked


def _answers(count, free, old, asked):
    """Return what is replaced in torch: owner, name and answer."""
    cuda = {
        "init": None, "is_available": True, "device_count": count,
        "get_device_name": "Pretended GPU", "get_arch_list": ["sm_90"],
        "is_bf16_supported": True, "memory_stats": {}, "empty_cache": None,
        "get_rng_state_all": [], "set_rng_state_all": None, "manual_seed": None,
        "get_rng_state": None, "set_rng_state": None, "current_stream": None,
        "manual_seed_all": None, "stream": nullcontext(), "device": nullcontext(),
    }  # fmt: skip
    of_one_gpu = {
        "mem_get_info": (free, 2**34), "memory_reserved": 0, "memory_allocated": 0,
        "max_memory_allocated": 2**30, "reset_peak_memory_stats": None, "synchronize": None,
    }  # fmt: skip
    run, begin, export = threading.Thread.run, distributed.init_process_group, torch.onnx.export

    def run_in_modes(thread):  # each thread has modes of its own
        with _Operations(), _Functions():
            run(thread)

    def export_plainly(*args, **kwargs):  # the exporter's tracer doesn't see through the modes
        with _disable_current_modes(), torch._C.DisableTorchFunction():
            return export(*args, **kwargs)

    def answer_of_one_gpu(answer):
        def ask(device=None):
            asked.add(str(_parse(device)))
            return answer

        return ask

    def group_by_device(lists):  # torch does it in C++, which sees the CPU
        groups = _group_tensors_by_device_and_dtype(lists).items()
        return {(_device_of(group[0][0][0]), dtype): group for (_, dtype), group in groups}

    def set_device(device):
        _state["current"] = _parse(device).index

    return [
        *((torch.cuda, name, lambda *_, a=answer, **__: a) for name, answer in cuda.items()),
        *((torch.cuda, name, answer_of_one_gpu(answer)) for name, answer in of_one_gpu.items()),
        (F, "interpolate", _interpolate),
        # The thread that pins batches has no modes.
        (workers, "_GPU_WORKERS", {"loading": 0, "composing": 0}),
        (types, "CUDA_FORMAT", torch.channels_last),  # so that values have the bits of a CPU's
        (seeds, "Generator", _Generator),
        (clip_grad, "_group_tensors_by_device_and_dtype", group_by_device),
        (torch.cuda, "CUDAGraph", pretend_graph.PretendedGraph),
        (torch.cuda, "graph", pretend_graph.capture),
        (torch.version, "cuda", "13.0" if old else torch.version.cuda),
        (torch.cuda, "get_device_capability", lambda gpu=0: (6, 1) if gpu in old else (9, 0)),
        (torch.cuda, "current_device", lambda: _state["current"]),
        (torch.cuda, "set_device", set_device),
        (torch.cuda, "Stream", mock.Mock),
        (torch.accelerator, "current_accelerator", lambda *_, **__: torch.device("cuda")),
        (torch.accelerator, "current_stream", lambda: mock.Mock(is_capturing=lambda: False)),
        (threading.Thread, "run", run_in_modes),
        (torch.onnx, "export", export_plainly),
        # Gloo carries the messages, of tensors on GPUs alone.
        (distributed, "init_process_group", lambda _, **kwargs: begin("gloo", **kwargs)),
        (distributed, "barrier", lambda **_: distributed.all_reduce(torch.zeros(1, device="cuda"))),
        (distributed, "_verify_params_across_processes", lambda *_: None),
        (distributed.distributed_c10d, "_get_object_coll_device", lambda *_: _parse("cuda")),
    ]


# ---- devices -------------------------------------------------------------------------------------


def _gpu_of(x):
    """Return the GPU that a tensor pretends to lie on, or None."""
    return getattr(x.untyped_storage(), "gpu", None)


def _device_of(x):
    with torch._C.DisableTorchFunction():
        return x.device if x.device != _CPU else _gpu_of(x) or _CPU


def _put(x, device):
    """Give the storage of a tensor a device."""
    with torch._C.DisableTorchFunction():
        if x.device == _CPU:
            x.untyped_storage().gpu = None if device == _CPU else device
    return x


def _parse(device):
    """Return a device with its number: cuda alone is the current GPU."""
    device = torch.device("cuda" if device is None else device)
    if device.type == "cuda":
        device = torch.device("cuda", _state["current"] if device.index is None else device.index)
        if device.index >= _state["gpus"]:
            raise RuntimeError("CUDA error: invalid device ordinal")
    return device


class _Generator(torch.Generator):
    def __new__(cls, device):
        generator = super().__new__(cls)
        generator.place = _parse(device)
        return generator


class _Move(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, device):
        pretend_graph.refuse_in_capture("a copy between devices")
        ctx.source = _device_of(x)
        return _put(x.clone(), device)

    @staticmethod
    def backward(ctx, grad):
        return _put(grad.clone(), ctx.source), None


def _move(x, device=None, *_, **__):
    return x if _parse(device) == _device_of(x) else _Move.apply(x, _parse(device))


def _saved_location(storage):
    gpu = getattr(storage, "gpu", None)
    return None if gpu is None else str(gpu)


def _restore(storage, location):
    if _state["gpus"] and location.startswith("cuda"):
        storage.gpu = _parse(location)
        return storage
    return None


torch.serialization.register_package(5, _saved_location, _restore)


# ---- calls of Python -----------------------------------------------------------------------------


def _to(x, *args, copy=False, **kwargs):
    if args and isinstance(args[0], Tensor):
        args = (_device_of(args[0]), args[0].dtype, *args[1:])
    device, dtype, _, layout = torch._C._nn._parse_to(*args, **kwargs)
    if device is not None and device.type == "meta":
        return x.to(*args, **kwargs)
    x = x.to(dtype=dtype or x.dtype, memory_format=layout or torch.preserve_format, copy=copy)
    return x if device is None else _move(x, device)


def _numpy(x, *_, force=False, **__):
    if _device_of(x) != _CPU and not force:
        raise TypeError(f"can't convert {_device_of(x)} device type tensor to numpy. Use .cpu()")
    return x.numpy(force=force)


def _tolist(x):
    pretend_graph.refuse_in_capture("tolist")
    return x.tolist()


def _pin(x, *_):
    if _device_of(x) != _CPU:
        raise RuntimeError("only dense CPU tensors can be pinned")
    return x


_plain_interpolate = F.interpolate


def _interpolate(input, size=None, scale_factor=None, mode="nearest", align_corners=None, **more):
    """Choose the operation for a pretended GPU as torch does for a real one."""
    is_linear = mode == "bilinear" and not more.get("antialias")
    if not is_linear or input.is_cpu or not torch.are_deterministic_algorithms_enabled():
        return _plain_interpolate(input, size, scale_factor, mode, align_corners, **more)
    if isinstance(size, int):
        size = (size, size)
    if isinstance(scale_factor, int | float):
        scale_factor = (scale_factor, scale_factor)
    return _upsample_linear_vec(input, size, bool(align_corners), scale_factor)


_CALLS = {
    Tensor.device.__get__: _device_of,
    Tensor.is_cuda.__get__: lambda x: _device_of(x) != _CPU,
    Tensor.is_cpu.__get__: lambda x: _device_of(x) == _CPU,
    Tensor.to: _to,
    Tensor.cuda: _move,
    Tensor.cpu: lambda x, **_: _move(x, _CPU),
    Tensor.pin_memory: _pin,
    Tensor.numpy: _numpy,
    Tensor.tolist: _tolist,
    Tensor.__array__: _numpy,
    Tensor.__deepcopy__: lambda x, memo: _put(x.__deepcopy__(memo), _device_of(x)),
    Tensor.new_tensor: lambda x, *args, **kwargs: _put(
        x.new_tensor(*args, **kwargs), _device_of(x)
    ),
}


def _check_generator(generator, args, device):
    if device is None:
        device = _device_of(args[0]) if args and isinstance(args[0], Tensor) else _CPU
    wanted, found = torch.device(device).type, getattr(generator, "place", _CPU).type
    if wanted not in (found, "meta"):
        raise RuntimeError(f"Expected a '{wanted}' device type for generator but found '{found}'")


class _Functions(TorchFunctionMode):
    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func is Tensor.backward:
            with self:  # Python code in the backward pass asks for devices too
                options = {key: value for key, value in kwargs.items() if key != "gradient"}
                return torch.autograd.backward(args[0], kwargs.get("gradient"), **options)
        if func in _CALLS:
            return _CALLS[func](*args, **kwargs)
        if kwargs.get("generator") is not None:
            _check_generator(kwargs["generator"], args, kwargs.get("device"))
        if kwargs.get("device") is None or torch.device(kwargs["device"]).type == "meta":
            return func(*args, **kwargs)
        device = _parse(kwargs["device"])
        if func in (torch.as_tensor, torch.asarray) and isinstance(args[0], Tensor):
            return _to(args[0], device, kwargs.get("dtype"))
        if device != _CPU and func in (torch.tensor, torch.as_tensor):
            pretend_graph.refuse_in_capture("a copy of Python's values")
        return _put(func(*args, **{**kwargs, "device": _CPU}), device)


# ---- operations ----------------------------------------------------------------------------------

_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_COPIES = ("aten::copy_", "aten::set_", "aten::_to_copy")
_BY_INDEX = ("aten::index", "aten::index_put", "aten::index_put_", "aten::_index_put_impl_")
_JOINS = ("aten::cat", "aten::stack")
_BACKWARD = ("grid_sampler_2d", "_adaptive_avg_pool2d", "reflection_pad2d", "upsample_bilinear2d")
_NOT_DETERMINISTIC = ("aten::histc", *(f"aten::{name}_backward" for name in _BACKWARD))
"""Those of images that `torch.use_deterministic_algorithms` lists."""
_CONVOLUTIONS = ("aten::convolution", "aten::convolution_backward")


class _Operations(TorchDispatchMode):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunction():
            if func.namespace == "prim":  # of torch.export
                return func(*args, **kwargs)
            if _is_composite(func):
                with self:  # in inference mode, composite operations arrive whole
                    return func._op_dk(_COMPOSITE, *args, **kwargs)
            tensors = _tensors((*args, *kwargs.values()))
            gpus = [_gpu_of(x) for x in tensors]
            if func.namespace == "c10d" and gpus[0] is None:
                raise RuntimeError("No backend type associated with device type cpu")  # as NCCL
            gpu = _gpu_of_result(func._schema, tensors, gpus) if any(gpus) else None
            kernel = func
            if gpu is not None:
                _require_deterministic(func._schema.name)
                has_cpu_index = func._schema.name in _BY_INDEX and None in gpus
                if func._schema.name in pretend_graph.WAITS or has_cpu_index:
                    pretend_graph.refuse_in_capture(func._schema.name)
                if func._schema.name in _CONVOLUTIONS and torch.backends.cudnn.allow_tf32:
                    kernel = partial(_call_in_tf32, func)
            result = kernel(*args, **kwargs)
            if graph := pretend_graph.capturing.get():
                graph.record(func, args, kwargs, result, kernel)
            if gpu is not None:
                old_storages = {x.untyped_storage()._cdata for x in tensors}
                for x in _tensors((result,)):
                    if x.untyped_storage()._cdata not in old_storages:
                        _put(x, gpu)
            return result


def _call_in_tf32(func, *args, **kwargs):
    return func(*(_in_tf32(x) if isinstance(x, Tensor) else x for x in args), **kwargs)


def _in_tf32(x):
    """Return float32 values rounded to TF32's mantissa of 10 bits."""
    if x.dtype != torch.float32:
        return x
    return (((x.view(torch.int32) + 2**12) >> 13) << 13).view(torch.float32)


def _require_deterministic(name):
    if name in _NOT_DETERMINISTIC and torch.are_deterministic_algorithms_enabled():
        raise RuntimeError(f"{name} does not have a deterministic implementation")


@cache
def _is_composite(func):
    return torch._C._dispatch_has_kernel_for_dispatch_key(func.name(), _COMPOSITE.name)


def _tensors(values):
    """Return the tensors among values, and in lists of them."""
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, list | tuple):
            tensors += _tensors(value)
    return tensors


def _gpu_of_result(schema, tensors, gpus):
    """Return the GPU of an operation's result, or None; raise where CUDA does."""
    if schema.name in _COPIES:
        return gpus[0]
    gpu = next(device for device in gpus if device is not None)
    others = [place for place, device in enumerate(gpus) if device != gpu]
    if schema.name in _BY_INDEX and gpus[0] == gpu:  # indices may lie on the CPU
        others = [len(gpus) - 1] if "put" in schema.name and gpus[-1] != gpu else []
    # One number on the CPU may take part, but not be written to or joined with others.
    if schema.name not in _JOINS and len(others) == 1 and others[0] >= schema.is_mutable:
        others = [place for place in others if gpus[place] or tensors[place].dim() > 0]
    if others:
        raise RuntimeError(
            "Expected all tensors to be on the same device, but found at least two devices, "
            f"{gpu} and {gpus[others[0]] or _CPU}! ({schema.name})"
        )
    return gpu

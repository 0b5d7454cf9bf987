"""The choice of a device, a check that PyTorch can use it, and full float32 precision on GPUs."""

import re
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch

from ptq4vm.errors import PTQ4VMError


def default_device() -> torch.device:
    """Return the machine's accelerator, or the CPU if it has none.

    Raises:
        PTQ4VMError: PyTorch can't use the first GPU.
    """
    require_usable_gpu()
    return torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")


def pick_device(name: str | None) -> torch.device:
    """Return the device of this name; by default :func:`default_device`.

    Raises:
        PTQ4VMError: The device is not available, or PyTorch can't use it.
    """
    if name is None:
        return default_device()
    try:
        device = torch.device(name)
        if device.type == "cuda":
            require_usable_gpu(device.index or 0)
        device = torch.empty(0, device=device).device
    except (RuntimeError, AssertionError) as error:  # the latter from a CPU build
        raise PTQ4VMError(f"Device {name!r} is not available: {error}") from error
    if device.type == "meta":
        raise PTQ4VMError("Device 'meta' can't compute. Choose cpu or cuda, or leave it out.")
    return device


def send(x: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a tensor to a device. A copy from the CPU to CUDA doesn't wait for earlier kernels."""
    if x.is_cpu and device.type == "cuda":
        return x.contiguous().pin_memory().to(device, non_blocking=True)
    return x.to(device)


def read_together[Key](tensors: Mapping[Key, torch.Tensor]) -> dict[Key, torch.Tensor]:
    """Copy tensors of one device and type to the CPU, with a single wait for the device."""
    if all(x.is_cpu for x in tensors.values()):
        return dict(tensors)
    joined = torch.cat([x.flatten() for x in tensors.values()]).cpu()
    parts = joined.split([x.numel() for x in tensors.values()])
    return {key: part.view(x.shape) for (key, x), part in zip(tensors.items(), parts, strict=True)}


def require_usable_gpu(number: int = 0) -> None:
    """Check that PyTorch can use the GPU with this index, if the machine has a GPU.

    Raises:
        PTQ4VMError: The GPU is unusable.
    """
    if (problem := find_gpu_problem(number)) is not None:
        raise PTQ4VMError(
            f"{problem} Or set CUDA_VISIBLE_DEVICES to another GPU, or to nothing for the CPU."
        )


def find_gpu_problem(number: int = 0) -> str | None:
    """Return why PyTorch can't use the GPU with this index, and how to fix it.

    None if it can, or if the machine has no GPU.
    """
    if torch.cuda.device_count() == 0:
        return None
    try:
        with warnings.catch_warnings():  # several lines for each GPU
            warnings.simplefilter("ignore")
            torch.cuda.init()
    except (RuntimeError, AssertionError) as error:
        reason = str(error).partition("\n")[0].partition(". ")[0]
        return f"CUDA can't use the GPU: {reason}. Update the NVIDIA driver."
    major, minor = torch.cuda.get_device_capability(number)
    if torch.version.cuda is None or _has_kernels(major, minor):
        return None
    name = torch.cuda.get_device_name(number)
    return (
        f"This build of PyTorch doesn't support {name}, of compute capability {major}.{minor}. "
        "Install a build that does."
    )


def _has_kernels(major: int, minor: int) -> bool:
    """Return whether this build of PyTorch has kernels for a compute capability.

    Those of ``sm_86`` run on 8.6 to 8.9; ``compute_86`` is translated for anything later.
    """
    for name in torch.cuda.get_arch_list():
        kind, number = re.findall(r"[a-z]+|\d+", name)[:2]
        later = 10 * major + minor >= int(number)
        if later and (kind == "compute" or major == int(number) // 10):
            return True
    return False


@contextmanager
def full_float32() -> Iterator[None]:
    """Compute in full float32 inside the context, whatever precision the caller has set.

    By default PyTorch rounds the inputs of convolutions on a GPU to the 11 bits of TF32. This also
    works as a decorator.
    """
    backends = torch.backends
    # The public getters don't tell a value that was set from one that is inherited.
    before = backends._get_fp32_precision_state()
    # Lightning and torch.export read the older flags, which raises unless the newer ones agree.
    full: dict[str, str | bool] = dict.fromkeys(before, "none")
    full |= {"float32_matmul_precision": "highest", "cudnn_allow_tf32": False}
    backends._set_fp32_precision_state(full)
    try:
        yield
    finally:
        backends._set_fp32_precision_state(before)

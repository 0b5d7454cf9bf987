"""Choose and print the device for commands that run PyTorch."""

from typing import TYPE_CHECKING

import torch

from ptq4vm.models.devices import default_device, require_usable_gpu
from ptq4vm.parsing.options import console

if TYPE_CHECKING:  # commands that only matte must not import Lightning
    import lightning.pytorch as L


def print_device(device: torch.device, runtime: str = "") -> None:
    """Print the device in use, followed by ``runtime`` or else PyTorch's thread count."""
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    runtime = runtime or f"{_threads()} of PyTorch"
    console.print(f"device      {name}, {runtime}", soft_wrap=True)


def print_processes(trainer: L.Trainer) -> None:
    """Print a trainer's devices and processes."""
    device, processes = trainer.strategy.root_device, trainer.world_size
    count = "1 process" if processes == 1 else f"{processes} processes"
    if trainer.num_nodes > 1:
        count += f" on {trainer.num_nodes} machines"
    gpus = f"{count}, on GPU {', '.join(map(str, trainer.device_ids))}"
    launcher = trainer.strategy.launcher
    forks = launcher is not None and launcher.is_interactive_compatible
    if device.type == "cuda" and forks:
        # Asking for the GPU's name would start CUDA, which forked processes then can't use.
        console.print(f"device      cuda, {gpus}", soft_wrap=True)
    elif device.type == "cuda":
        require_usable_gpu(device.index)  # with an old driver, even its name is an error
        print_device(device, gpus)
    else:
        print_device(device, f"{count} with {'1 thread' if forks else _threads()}")


def _threads() -> str:
    count = torch.get_num_threads()
    return "1 thread" if count == 1 else f"{count} threads"


def trainer_device(accelerator: object) -> torch.device:
    """Return the device that Lightning would choose for an accelerator, including ``auto``.

    Raises:
        PTQ4VMError: PyTorch can't use the requested GPU.
    """
    return torch.device("cpu") if accelerator == "cpu" else default_device()

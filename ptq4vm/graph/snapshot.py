"""Copies a network at the end of a fit, even if user code has attached hooks or tensors."""

import copy
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import Rounding


def snapshot(network: MattingModel) -> MattingModel:
    """Copy a network that is about to be folded.

    The copy shares the rounding modules, since folding removes them from the original. It also
    shares the hooks: deep-copying a bound method would detach it from its phase or callback.
    """
    modules = list(network.modules())
    shared: list[object] = [module for module in modules if isinstance(module, Rounding)]
    for module in modules:
        for hooks in (module._forward_pre_hooks, module._forward_hooks, module._backward_hooks):
            for hook in hooks.values():
                if getattr(hook, "__self__", hook) not in modules:
                    shared.append(hook)
    with _DetachedCopies():
        return copy.deepcopy(network, {id(part): part for part in shared})


@contextmanager
def substituted(root: nn.Module, modules: Mapping[str, nn.Module]) -> Iterator[None]:
    """Temporarily replace the named submodules."""
    originals = {name: root.get_submodule(name) for name in modules}
    for name, module in modules.items():
        root.set_submodule(name, module)
    try:
        yield
    finally:
        for name, module in originals.items():
            root.set_submodule(name, module)


class _DetachedCopies(TorchFunctionMode):
    """Context in which ``deepcopy`` drops the gradient history of a tensor instead of raising."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__ and not args[0].is_leaf:
            return args[0].detach().clone()
        return func(*args, **(kwargs or {}))

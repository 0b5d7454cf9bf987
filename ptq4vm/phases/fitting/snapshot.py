"""A copy of a network at the end of a fit, whatever the user's code has attached to it."""

import copy
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode

from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import Rounding


def snapshot(network: MattingModel) -> MattingModel:
    """Copy a network that is about to be folded.

    The copy has the same roundings, since folding removes them from the network. It also has the
    same hooks: copying a method would copy its phase or callback, which the hook is meant to reach.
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


class _DetachedCopies(TorchFunctionMode):
    """Context in which ``deepcopy`` drops the gradient history of a tensor instead of raising."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__ and not args[0].is_leaf:
            return args[0].detach().clone()
        return func(*args, **(kwargs or {}))

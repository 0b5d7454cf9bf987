"""Refuses a subclass whose override of a Lightning hook would leave out a part of the fit."""

import inspect
from collections.abc import Collection
from types import CodeType

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.user_code import is_custom

_HOOKS = ("on_", "configure_")
"""How the names of most of Lightning's hooks begin."""
_OTHER_HOOKS = {"setup", "teardown", "validation_step", "state_dict", "load_state_dict"}
_OUTSIDE_A_FIT = ("on_test", "on_predict")


def require_super(module: object, replaceable: Collection[str] = ()) -> None:
    """Check that each override of a hook that ptq4vm defines calls the hook of its base class.

    This reads the names in the override's code, so that a fit is refused before its first step.

    Args:
        module: a phase or a datamodule.
        replaceable: hooks that a subclass may replace, since they do just what their name says.

    Raises:
        PTQ4VMError: An override doesn't name the hook.
    """
    classes = type(module).__mro__
    for hook in _hooks_of(classes):
        if hook in replaceable:
            continue
        for kind in classes:
            if hook not in vars(kind):
                continue
            if not is_custom(kind):
                break
            code = getattr(inspect.unwrap(vars(kind)[hook]), "__code__", None)
            if code is not None and not _names(code, hook):
                raise PTQ4VMError(
                    f"{kind.__name__}.{hook} replaces a hook that the fit needs. Call "
                    f"super().{hook}(...) in it, or move your code into a Callback."
                )


def _hooks_of(classes: tuple[type, ...]) -> list[str]:
    """Return the hooks of a fit that ptq4vm's classes among these define."""
    ours = [kind for kind in classes if kind.__module__.partition(".")[0] == "ptq4vm"]
    hooks = []
    for name in sorted({name for kind in ours for name in vars(kind)}):
        is_hook = name in _OTHER_HOOKS or name.startswith(_HOOKS)
        if is_hook and not name.startswith(_OUTSIDE_A_FIT):
            hooks.append(name)
    return hooks


def _names(code: CodeType, name: str) -> bool:
    inner = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return name in code.co_names or any(_names(each, name) for each in inner)

"""Messages to the user of an earlier name."""

import sys
import warnings
from pathlib import Path

_INSIDE = (str(Path(__file__).parent), "<frozen importlib")
_raised: set[str] = set()


def message(earlier: str, today: str) -> str:
    """Return the advice to write today's name."""
    return f"{earlier} is an earlier name, which still works. Write {today}."


def other_budget(budget: float) -> str:
    """Return what a budget means, for those who know another meaning."""
    return f"budget {budget:g} adds this share to the bit operations of W4A4."


def other_ratio(ratio: float) -> str:
    """Return which ratio ``auto`` has chosen, for those who know another default."""
    return f"downsample_ratio is {ratio:.3g}, as auto chooses it; 1 is the frame's own size."


def warn(earlier: str, today: str) -> None:
    """Raise a DeprecationWarning, once for each earlier name, at the user's line."""
    warn_once(message(earlier, today))


def warn_once(text: str) -> None:
    """Raise a DeprecationWarning, once for each text, at the user's line."""
    if text in _raised:
        return
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_INSIDE):
        frame = frame.f_back
    warnings.warn_explicit(
        text,
        DeprecationWarning,
        filename=frame.f_code.co_filename,
        lineno=frame.f_lineno,
        module=frame.f_globals.get("__name__"),
    )
    _raised.add(text)

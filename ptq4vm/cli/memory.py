"""A command's memory: reuse what is freed, and say which settings to lower if it runs out."""

import ctypes
import platform
import re

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
"""Parameters of glibc's ``mallopt``."""
_DATA = "--data.height and --data.width"
_OOM_ADVICE = {
    "adapt": "Choose --accelerator cpu.",
    "sensitivity": f"Lower {_DATA}, or choose --device cpu.",
    **dict.fromkeys(
        ("fit", "quantize"),
        f"Lower --data.global_batch_size or --data.batch_size, --data.seq_length, or {_DATA}.",
    ),
    **dict.fromkeys(("validate", "test", "predict"), "Lower --data.eval_chunk."),
    "matte": "Lower --streams or --downsample_ratio, or choose --device cpu.",
    "evaluate": "Lower --downsample_ratio, or choose --accelerator cpu.",
    "benchmark": "Choose a smaller --size, or --device cpu.",
    "export": "Choose a smaller --size.",
}
"""Advice by command. A smaller batch helps most, and changes the result least."""
_OOM_MARKERS = ("out of memory", "can't allocate memory", "not enough memory", "ALLOC_FAILED")
"""Substrings that identify an out-of-memory RuntimeError (CUDA, PyTorch on CPU, cuDNN, cuBLAS)."""


def keep_freed_memory() -> None:
    """Let glibc keep up to 1 GB of freed memory for the next tensors.

    By default it returns that memory to the system, which clears each page again when it is used.
    On a CPU, that takes a tenth of the time of a fit.
    """
    if platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, 2**25)  # the highest that it takes
        mallopt(_M_TRIM_THRESHOLD, 2**30)


def explain_memory(error: BaseException, command: str) -> str | None:
    """Return a one-line message for a PyTorch or NumPy out-of-memory error, else None."""
    text = str(error)
    is_sign = isinstance(error, RuntimeError) and any(sign in text for sign in _OOM_MARKERS)
    if not is_sign and not isinstance(error, MemoryError):
        return None
    place = "GPU memory" if re.search("CUDA|CUDNN|CUBLAS|HIP|MPS", text) else "memory"
    size = re.search(r"allocate (\d[\d.]* \w+)", text)
    request = f" (it needed {size[1]} more)" if size else ""
    advice = _OOM_ADVICE.get(command, "Close other programs, or use smaller frames.")
    return f"{command} ran out of {place}{request}. {advice}"

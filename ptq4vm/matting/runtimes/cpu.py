"""Cores and instructions of this machine's CPU."""

import os
import platform
from importlib import import_module
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.machine import available_cores

MAX_THREADS = 4096
_WITHOUT_VNNI = ("SSE41", "AVX", "AVX2", "AVX512_CORE")
"""Values of ``ONEDNN_MAX_CPU_ISA`` that keep OpenVINO's kernels from using VNNI."""


def count_threads(threads: int | None) -> int:
    """Return ``threads``, which must be in range, or the number of cores if it is None."""
    if threads is None:
        return available_cores()
    if threads < 1:
        raise PTQ4VMError(f"Expected at least one thread, got {threads}. Leave it out for all.")
    if threads > MAX_THREADS:
        raise PTQ4VMError(f"Expected at most {MAX_THREADS} threads, got {threads}. Use fewer.")
    return threads


def integer_instructions() -> str:
    """Return the instruction set of the integer kernels: ``VNNI``, ``AVX2``, ``SSE`` or empty.

    It is empty on CPUs other than x86.
    """
    features = cpu_features()
    has_vnni = features & {"avx512_vnni", "avx_vnni", "avx512_clx", "avx512_icl", "avx512_spr"}
    if has_vnni and _instruction_limit() not in _WITHOUT_VNNI:
        return "VNNI"
    if "avx2" in features:
        return "AVX2"
    return "SSE" if "sse2" in features else ""


def adds_in_16_bits() -> bool:
    """Return whether OpenVINO and ONNX Runtime add pairs of products in 16 bits, not in 32."""
    return integer_instructions() in ("AVX2", "SSE")


def has_bfloat16() -> bool:
    """Return whether OpenVINO computes float layers in bfloat16 by default on this CPU."""
    is_limited = _instruction_limit() in (*_WITHOUT_VNNI, "AVX2_VNNI", "AVX512_CORE_VNNI")
    return bool(cpu_features() & {"avx512_bf16", "amx_bf16"}) and not is_limited


def _instruction_limit() -> str:
    limit = os.environ.get("ONEDNN_MAX_CPU_ISA") or os.environ.get("DNNL_MAX_CPU_ISA", "")
    return limit.upper()


def is_arm() -> bool:
    """Return whether the CPU is 64-bit Arm, on Linux, macOS or Windows."""
    return platform.machine() in ("aarch64", "arm64", "ARM64")


def cpu_kind() -> str:
    """Return the architecture and the integer instructions, which decide a runtime's kernels."""
    return f"{platform.machine()} {integer_instructions()}".strip()


def cpu_name() -> str:
    """Return the CPU's model name; empty if the system doesn't tell it."""
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:  # not on Linux
        return platform.processor()
    listed = (line for line in lines if line.startswith("model name"))
    return next(listed, "").partition(":")[2].strip()


def cpu_features() -> set[str]:
    """Return names of the CPU's features, in lower case."""
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
        listed = (line for line in lines if line.startswith(("flags", "Features")))  # x86, Arm
        return set(next(listed, "").partition(":")[2].split())
    except OSError:  # not on Linux, where NumPy knows some, such as groups of AVX-512
        features = import_module("numpy._core._multiarray_umath").__cpu_features__
        return {name.lower() for name, is_there in features.items() if is_there}

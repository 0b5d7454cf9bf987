"""Common interface of the runtimes: sessions, inputs and outputs."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from ptq4vm.errors import ModelError

Array = NDArray[np.float32 | np.int8 | np.uint8]


class Port(NamedTuple):
    """Input or output of a model."""

    name: str
    shape: tuple[int | None, ...]
    """None for a side that can have any length."""
    dtype: str
    """NumPy's name of the type."""


class ModelSettings(NamedTuple):
    """Settings for opening a dynamic-size model."""

    constants: Mapping[str, NDArray[Any]] = {}
    """Values of inputs that don't change from frame to frame."""
    shapes: Mapping[str, Sequence[int]] = {}
    """Shapes of the other inputs."""
    outputs: Sequence[str] = ()
    """Outputs to compute; all if empty."""
    states: Sequence[tuple[str, str]] = ()
    """Input and output of each recurrent state (B, C, H, W)."""
    byte_frames: bool = False
    """Frames and mattes are uint8 instead of floats in [0, 1]; in OpenVINO only."""
    bfloat16: bool = False
    """Float layers compute in bfloat16; in OpenVINO only."""
    saves_memory: bool = False
    """Free each tensor after its last use, which is slower; in ONNX Runtime only."""


class Session(Protocol):
    """Model in a runtime. Several threads may run it at a time."""

    inputs: Sequence[Port]
    outputs: Sequence[Port]

    def run(self, feed: Mapping[str, Array]) -> list[Array]:
        """Return the outputs in order for the inputs by name."""

    def count_layers(self) -> dict[str, int]:
        """Return the numbers of convolutions and linear layers executed as int8 and float32."""


def require_process(process: int) -> None:
    """Refuse to use a runtime that was opened before a fork, by the process with this id.

    A fork doesn't copy threads: a runtime would wait for them forever.
    """
    if os.getpid() != process:
        raise ModelError(
            "This process was forked after its parent had opened a model. Open models only in the "
            "worker processes, or start those by spawn instead of fork."
        )

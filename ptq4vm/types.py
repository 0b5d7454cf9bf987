"""Data types shared between subpackages.

Data are NamedTuples because Lightning cannot move frozen dataclasses inside batches.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

CAMERA_NOISE = 2
"""Largest change of a color by the noise that distances to the float network are compared with.

In grey levels of 255; less than the noise of a webcam.
"""

CUDA_FORMAT = torch.contiguous_format
"""Memory format of float32 images on CUDA.

For channels-last ones, cuDNN compiles depthwise kernels for each new size, which takes seconds.
"""


def image_format(x: Tensor) -> torch.memory_format:
    """Return the faster memory format for images and kernels of this device and type."""
    return CUDA_FORMAT if x.is_cuda and x.dtype == torch.float32 else torch.channels_last


def in_image_format(x: Tensor) -> Tensor:
    """Return an image or a kernel, (N, C, h, w), in its :func:`image_format`."""
    order = image_format(x)
    if order == torch.channels_last:
        return x.contiguous(memory_format=order)
    # `contiguous` would keep the strides of dimensions of size 1, and convolutions read those too.
    return x.flatten().view(x.shape)


RecurrentState = tuple[Tensor, ...]
"""Recurrent state of a network, one (B, C, h, w) tensor each; empty for a per-frame network."""


class MattingOutput(NamedTuple):
    """Output of a network for one frame (B, C, H, W) or a sequence (B, T, C, H, W)."""

    fgr: Tensor
    """Foreground color, 3 channels, RGB in [0, 1]."""
    pha: Tensor
    """Alpha, 1 channel in [0, 1]."""
    state: RecurrentState
    """Recurrent state to pass in with the next frame."""


class MattingClip(NamedTuple):
    """Successive frames of one clip, (T, C, H, W), as floats in [0, 1].

    A batch of clips is (B, T, C, H, W).
    """

    src: Tensor
    """Input frames, 3 channels, RGB."""
    pha: Tensor | None = None
    """Ground-truth alpha, 1 channel; None if unknown.

    Of an evaluation clip in which only some frames are annotated, NaN in the others.
    """
    fgr: Tensor | None = None
    """Ground-truth foreground color, RGB; None if unknown."""
    name: str = ""
    """Clip name, `<set>/<clip>`."""
    start: int = 0
    """Index within the clip of the first frame; 0 starts from the initial recurrent state."""
    frames: tuple[str, ...] = ()
    """File names of the frames without suffix, if each frame has its own file."""
    float_pha: Tensor | None = None
    """Alpha of the float network, if requested."""
    mask: Tensor | None = None
    """Alpha from which the masks of networks that take one are made; None: ``pha``."""
    downsample_ratio: float | None = None
    """Ratio at which an evaluation clip is scored, unless the network has a ratio of its own."""


class CalibrationClip(NamedTuple):
    """Cached calibration sequence with its precomputed targets; batched: (B, T, C, H, W)."""

    index: Tensor  # type: ignore[assignment]  # shadows tuple.index, which is not needed
    """Index of the sequence in the calibration set, () or (B,) int64."""
    src: Tensor
    pha: Tensor
    """Ground-truth alpha; the float network's alpha if unknown or withheld."""
    fgr: Tensor | None
    teacher_pha: Tensor
    """Alpha of the float network."""
    teacher_state: RecurrentState
    """Recurrent state of the float network after each frame, (T, C, h, w) each."""
    flow: Tensor
    """Backward flow between adjacent frames, (T-1, 2, H, W), as in :class:`MattingClip`."""
    visible: Tensor
    """Visibility mask, (T-1, 1, H, W) float.

    1 where the flow passes the forward-backward check, 0 where it is occluded.
    """
    first_state: RecurrentState
    """Recurrent state before the first frame, (C, h, w) each: zero, or the float network's."""


class Teacher(NamedTuple):
    """Interface to the float network that produces the calibration targets."""

    forward: Callable[..., MattingOutput]
    """Function of src (B, T, 3, H, W) and an initial state or None.

    Returns fgr and pha, (B, T, C, H, W), and every state after every frame, (B, T, C, h, w) each.
    """
    key: str
    """Cache key; it changes with the network, its weights and its downsample ratio."""
    cache_folder: str = ""
    """Subfolder for what is cached of its outputs; none for those of a CPU."""
    mask: str | None = None
    """As of :class:`ptq4vm.models.MattingModel`."""
    finder: Teacher | None = None
    """Network that finds the people to mask, if this one takes a mask."""
    probe: Callable[[], dict[str, Any] | None] | None = None
    """Returns what tells it from other networks of the same key; see ``graph/probe.py``."""
    takes_ratio: bool = False
    """True if ``forward`` takes a clip's ``downsample_ratio`` as a keyword."""
    takes_warmup: bool = False
    """True if ``forward`` takes ``warmup``, a number of first frames that give no outputs."""

    def at_ratio(self, ratio: float | None) -> Teacher:
        """Return the teacher for an evaluation clip with this ``downsample_ratio``."""
        if not self.takes_ratio or ratio in (None, 1):
            return self
        return self._replace(forward=partial(self.forward, downsample_ratio=ratio))


class FlowEstimator(NamedTuple):
    """Interface to an optical flow method."""

    forward: Callable[[Tensor], tuple[Tensor, Tensor]]
    """Function from src (T, 3, H, W) to flow (T-1, 2, H, W) and visible (T-1, 1, H, W).

    The outputs are those of :class:`CalibrationClip`.
    """
    key: str
    on_cpu: bool = False
    """True if it computes on the CPU, so that forked workers can run it."""


class NetworkFacts(NamedTuple):
    """Bits, size and compute of a network at one frame size."""

    bits: str
    """Bits as a label, e.g. ``W4A8``; ``W32A32`` for a float network."""
    placement: str
    """Placement of the quantizers; empty for a float network."""
    runtime: str
    """``torch``, ``onnxruntime`` or ``openvino``."""
    layers: str
    """Convolutions and linear layers by arithmetic, e.g. ``77 int8``; empty for torch."""
    size_mb: float
    """File size in 10^6 bytes; for torch, size of the weights at their bit widths."""
    bit_operations: float
    """Σ MACs x weight bits x activation bits of one frame, in 10^9."""
    effective_flops: float | None
    """Σ MACs x 2 W A / (W + A) / 32 of one frame, in 10^9; None in a file without it."""


class FrameModel(Protocol):
    """Interface to a matting network that is run frame by frame.

    A :class:`ptq4vm.models.MattingModel` in PyTorch and a
    :class:`ptq4vm.deploy.ExportedNetwork` in a runtime both have it.
    """

    name: str
    """Registry name of the network."""

    @property
    def runs_on(self) -> torch.device:
        """Device on which the network computes."""

    @property
    def fixed_ratio(self) -> float | None:
        """The only downsample ratio of the network; None if any can be set."""

    @property
    def fixed_batch(self) -> int | None:
        """The only number of frames that it processes at once; None if any."""

    @property
    def frame_bits(self) -> int:
        """32 for float frames in [0, 1], 16 for float16 ones.

        8 if it also takes uint8 frames, without conversion.
        """

    @property
    def facts(self) -> NetworkFacts | None:
        """Facts stored with the network; None if they are to be derived from its layers."""

    @property
    def downsample_ratio(self) -> float:
        """Scale of the network's body relative to the frame size, in (0, 1]."""

    @downsample_ratio.setter
    def downsample_ratio(self, ratio: float) -> None: ...

    def to(self, device: torch.device) -> Any:
        """Move the network, in place, if it can be moved."""

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a context in which the network is in evaluation mode."""

    def initial_state(self, src: Tensor) -> RecurrentState:
        """Return the zero state for frames like ``src`` (B, 3, H, W)."""

    def forward_frame(self, src: Tensor, state: RecurrentState) -> MattingOutput:
        """Process one frame, (B, 3, H, W) RGB in [0, 1], given the previous state."""

    def unroll(self, src: Tensor, state: RecurrentState | None = None) -> MattingOutput:
        """Process a sequence, (B, T, 3, H, W), and return the state after its last frame."""


@dataclass(frozen=True)
class Speed:
    """Benchmark results of one network."""

    model: str
    bits: str
    runtime: str
    """``torch``, or the runtime of an exported model, such as ``openvino``."""
    layers: str
    """Convolutions and linear layers by arithmetic, e.g. ``77 int8``; empty for torch."""
    size_mb: float
    """File size in 10^6 bytes; for torch, size of the weights at their bit widths."""
    median_ms: float
    """Median time per frame in milliseconds, averaged over the streams of a batched model."""
    p90_ms: float
    """90th percentile of the time per frame, in milliseconds."""
    fps: float
    """Frames per second, 1000 / ``median_ms``."""
    memory_mb: float
    """Peak resident memory in 10^6 bytes, less the process's peak before loading the network, 0 on
    Windows; on a GPU, peak memory of its tensors there."""
    rounds_ms: tuple[float, ...] = ()
    """Time per frame in each round; empty if the rounds weren't kept."""

    @property
    def precision(self) -> str:
        """Data type of the float layers on a CPU."""
        return "bfloat16" if "bfloat16" in self.layers else "float32"

"""Matting of frames in memory."""

from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from typing import Any

import numpy as np

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.masks import ReadFrame
from ptq4vm.matting.opening import open_model
from ptq4vm.matting.outputs import Matte
from ptq4vm.matting.runner import matte_frames
from ptq4vm.matting.runtimes.model import Precision, Ratio
from ptq4vm.video.cuts import Cuts, cut_test
from ptq4vm.video.frames import Frame


def matte(
    model: Any,
    frames: Iterable[Frame],
    *,
    cuts: Cuts = "auto",
    downsample_ratio: Ratio = "auto",
    runtime: str | None = None,
    device: str | None = None,
    precision: Precision | None = None,
    threads: int | None = None,
) -> Generator[Matte]:
    """Matte frames one by one, carrying the recurrent state; memory use doesn't grow.

    Args:
        model: as for :func:`open_model`.
        frames: (H, W, 3) uint8 RGB frames of one size, read one per matte.
        cuts: frames at which the state is reset: ``auto`` for cuts that are found, ``off``, frame
            indices from 0, or a predicate that is called with each frame in order.
        downsample_ratio: as in :class:`MatteSettings`.
        runtime: as for :func:`open_model`.
        device: as for :func:`open_model`.
        precision: as for :func:`open_model`.
        threads: maximum number of threads; None for all cores.

    Yields:
        Frame, foreground and alpha as uint8 arrays, and whether a shot begins there.

    Raises:
        ModelError: there is no such model, or its mattes have a wrong shape, NaN or infinity.
        PTQ4VMError: a frame has another size or type.

    Example:
        >>> import numpy as np
        >>> from ptq4vm.matting import matte
        >>> frames = np.zeros((2, 64, 96, 3), np.uint8)
        >>> [result.pha.shape for result in matte("rvm_mobilenetv3", frames)]
        [(64, 96), (64, 96)]
    """
    backend = open_model(model, runtime=runtime, device=device, precision=precision)
    if backend.mask is not None:
        raise PTQ4VMError("This model takes a mask. Call matte_video with mask.")
    is_cut = cut_test(cuts)
    remaining = iter(frames)
    first = next(remaining, None)
    if first is None:
        return

    def read() -> Iterator[ReadFrame]:
        for number, frame in enumerate(chain([first], remaining)):
            if frame.dtype != np.uint8 or frame.shape != (*first.shape[:2], 3):
                raise PTQ4VMError(
                    f"Expected (H, W, 3) uint8 frames of one size, got {frame.shape} {frame.dtype} "
                    f"at frame {number}."
                )
            yield ReadFrame(frame, is_cut(frame))

    height, width = first.shape[:2]
    function = backend.open((height, width), downsample_ratio, threads=threads)
    yield from matte_frames(function, read())

"""Reads and augments the sampled sequences, in worker processes if there are any."""

from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from typing import Any

import cv2
import torch
from torch import Generator, Tensor
from torch.utils.data import DataLoader

from ptq4vm.data.calibration.sampling import SequencePosition
from ptq4vm.data.calibration.transforms import (
    CameraAugmentation,
    ClipAugmentation,
    color_light,
    crop_or_downscale,
)
from ptq4vm.data.sources.base import DataSettings, LayeredSource, compose
from ptq4vm.data.sources.composites import CutOuts
from ptq4vm.data.workers import worker_options
from ptq4vm.types import FlowEstimator, MattingClip
from ptq4vm.utils.seeds import derive_seed

CutOut = tuple[Tensor, Tensor]
"""Foreground and alpha of a person."""


def compose_sequence(
    position: SequencePosition, settings: DataSettings, number: int, cut_out: CutOut | None = None
) -> MattingClip:
    """Read and augment a sampled sequence, as (T, C, H, W) floats.

    Alpha and foreground are included only if ``settings.labels`` is set. The augmentation seed is
    derived from ``settings.seed`` and ``number``, the index of the sequence in the set.
    ``cut_out`` is the person of a ``CutOuts`` sequence, if the caller has it already.
    """
    source, clip, start = position
    stop = start + settings.seq_length
    seed = derive_seed(settings.seed, number)
    is_whole = settings.framing == "whole"
    augmentation = _default_augmentation(is_whole) if settings.augment is True else settings.augment
    layers = None
    if cut_out is not None and isinstance(source, CutOuts):
        layers = source.with_background(clip, start, stop, *cut_out)
    elif augmentation and isinstance(source, LayeredSource):
        layers = source.read_layers(clip, start, stop)
    if layers is None:
        sequence = source.read(clip, start, stop)
        sequence = augmentation.clip(sequence, seed) if augmentation else sequence
    else:
        layers = augmentation.layers(layers, seed) if augmentation else layers
        sequence = compose(layers, source.names[clip], start)
    if settings.enlarge > 1 and settings.size is not None:
        sequence = crop_or_downscale(sequence, settings.size, seed, keeps_heads=is_whole)
    if augmentation:
        sequence = color_light(sequence, settings.colored_light, derive_seed(seed + 1, 0))
    if not settings.labels:
        sequence = sequence._replace(pha=None, fgr=None)
    return sequence


@cache
def _default_augmentation(is_whole: bool) -> ClipAugmentation:
    return CameraAugmentation() if is_whole else ClipAugmentation()


def prefetch_sequences(
    positions: list[SequencePosition],
    settings: DataSettings,
    numbers: list[int],
    flow: FlowEstimator,
    on_gpu: bool = False,
) -> Iterator[dict[str, Tensor]]:
    """Yield the given sequences in order and in storage format, by ``num_workers`` workers.

    They have their optical flow if the CPU estimates it. A forked worker can't use CUDA. So with
    the float model on a GPU (``on_gpu``), some workers read the people of ``CutOuts``, the calling
    process cuts them out, and the other workers compose them.
    """
    workers = min(settings.num_workers or 0, len(numbers))
    sources = {number: positions[number].source for number in numbers}
    cut_here = [number for number in numbers if on_gpu and type(sources[number]) is CutOuts]
    readers = workers // 2 if cut_here else 0
    read = partial(_read_person, positions, settings.seq_length)
    pools = 2 if readers else 1
    people = _in_workers(read, cut_here, readers, pools, settings)

    def with_cut_outs() -> Iterator[tuple[int, CutOut | None]]:
        for number in numbers:
            source: Any = sources[number]
            yield number, source.cut_out(*next(people)) if number in cut_here else None

    compose_one = partial(_stored_tensors, positions, settings, flow)
    return _in_workers(compose_one, with_cut_outs(), workers - readers, pools, settings)


def _read_person(
    positions: list[SequencePosition], length: int, number: int
) -> tuple[MattingClip, int]:
    source: Any
    source, clip, start = positions[number]
    return source.read_person(clip, start, start + length)  # type: ignore[no-any-return]


def _stored_tensors(
    positions: list[SequencePosition],
    settings: DataSettings,
    flow: FlowEstimator,
    item: tuple[int, CutOut | None],
) -> dict[str, Tensor]:
    number, cut_out = item
    clip = compose_sequence(positions[number], settings, number, cut_out)
    stored = {}
    for name in ("src", "pha", "fgr"):
        frames = getattr(clip, name)
        if frames is not None:
            stored[name] = (frames * 255).round().to(torch.uint8)
    return stored | stored_flow(stored["src"].float() / 255, flow) if flow.on_cpu else stored


def stored_flow(src: Tensor, estimator: FlowEstimator) -> dict[str, Tensor]:
    """Return optical flow and visibility of frames, (T, 3, H, W), in storage format."""
    if len(src) > 1:
        flow, visible = estimator.forward(src)
    else:
        flow, visible = src[:0, :2], src[:0, :1]
    return {"flow": flow.half(), "visible": visible.to(torch.uint8)}


class _Results:
    """A dataset whose keys are the arguments of a function."""

    def __init__(self, function: Callable[[Any], Any]) -> None:
        self._function = function

    def __getitem__(self, item: Any) -> Any:
        return self._function(item)


def _in_workers(
    function: Callable[[Any], Any],
    items: Iterable[Any],
    workers: int,
    pools: int,
    settings: DataSettings,
) -> Iterator[Any]:
    """Map a function of a sequence over items, in order. The workers start at once."""
    # An upper bound of what a sequence sends and gets, warm-up frames included.
    frames = 2 * settings.seq_length + CutOuts.warmup
    sample = torch.empty(frames, 4, *settings.drawn_size or (1, 1), device="meta")
    loader = DataLoader(
        _Results(function),  # type: ignore[arg-type, var-annotated]
        batch_size=None,
        sampler=items,
        collate_fn=lambda result: result,
        generator=Generator(),  # leave the global generator unchanged
        # Each worker has one core. With 1, OpenCV would join the threads that a fork lacks.
        worker_init_fn=lambda _: cv2.setNumThreads(0),
        **worker_options(workers, lambda: sample, pools=pools),
    )
    return iter(loader)

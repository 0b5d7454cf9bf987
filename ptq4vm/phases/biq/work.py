"""The work of each epoch of a BIQ fit, from which the time left is estimated.

The factors are fitted to RVM's times on a CPU. Its blocks differ by a factor of 20.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph.blocks import owns
from ptq4vm.graph.trace import example_frame, on_meta_device, trace
from ptq4vm.phases.biq.plan import Stage

_VALUE, _WEIGHT = 50, 150
"""Work for each activation and for each weight, in multiplications."""


class EpochWork(NamedTuple):
    """Work of an epoch, in an arbitrary unit."""

    begin: float
    """Before the first step: caching, ranges and the solver."""
    step: float


def estimate_work(stages: Sequence[Stage], cache: ActivationCache, solves: bool) -> list[EpochWork]:
    """Return the work of each epoch."""
    of_blocks = _block_work(cache)
    passes = cache.store.num_sequences * (2 if solves else 1)  # in steps on one sequence
    epochs = []
    for stage in stages:
        work = sum(of_blocks[name] for name in stage.blocks)
        begin, step = (1.0, 1.0) if stage.part is None else stage.part.work
        first = EpochWork(begin * passes * work, step * cache.batch_size * work)
        epochs += [first, *(first._replace(begin=0) for _ in stage.epochs[1:])]
    return epochs


def _block_work(cache: ActivationCache) -> dict[str, int]:
    """Return the work of each block for one frame."""
    network = cache.networks["float"]
    size = cache.store.read("float/src", slice(1)).shape[-2:]
    layers = on_meta_device(lambda shapes: trace(shapes, example_frame(shapes, *size)), network)
    work = dict.fromkeys(cache.blocks["float"], 1)  # a layer may run only for some frames
    for name, block in cache.blocks["float"].items():
        for layer in layers:
            if owns(block, layer.name):
                module: Any = network.get_submodule(layer.name)
                work[name] += layer.macs + _VALUE * layer.values + _WEIGHT * module.weight.numel()
    return work

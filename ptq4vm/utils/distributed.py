"""Collective operations on torch.distributed. They also work without a process group."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from torch import Tensor, distributed
from torch.utils._pytree import tree_map_only

from ptq4vm.errors import PTQ4VMError

_is_alone = ContextVar("is_alone", default=False)


def world_size() -> int:
    """Return the number of processes that work together."""
    has_group = distributed.is_available() and distributed.is_initialized()
    return distributed.get_world_size() if has_group and not _is_alone.get() else 1


@contextmanager
def alone() -> Iterator[None]:
    """Let rank 0 do all of a job that ranks would otherwise share, while the others wait."""
    with _is_alone.set(True):
        yield


def rank() -> int:
    """Return the rank of this process; 0 without a process group, see :func:`is_main_process`."""
    return distributed.get_rank() if world_size() > 1 else 0


def shard[Items: Sequence[Any]](items: Items) -> Items:
    """Return this rank's shard, a strided slice. Shards differ in length by at most one."""
    return items[rank() :: world_size()]  # type: ignore[return-value]


def gather[Result](value: Result) -> list[Result]:
    """Gather the values of all processes, in order of rank; a collective call.

    Tensors in lists, tuples and dictionaries arrive on the CPU, since processes use different
    devices. With a single process, the value is returned unchanged.
    """
    if world_size() == 1:
        return [value]
    values: list[Any] = [None] * world_size()
    distributed.all_gather_object(values, tree_map_only(Tensor, Tensor.cpu, value))
    return values


def gather_shards[Result](items: Sequence[Result]) -> list[Result]:
    """Undo :func:`shard`: gather all items in their original order; a collective call."""
    shares = gather(list(items))
    return [own[turn] for turn in range(len(shares[0])) for own in shares if turn < len(own)]


def merge[Result](values: Mapping[str, Result]) -> dict[str, Result]:
    """Merge the dictionaries of all ranks; a collective call."""
    return {name: value for shard in gather(values) for name, value in shard.items()}


def run_on_all_ranks[Result](work: Callable[[], Result]) -> Result:
    """Run ``work`` on every rank. If one rank fails, raise on all ranks to avoid a deadlock.

    Raises:
        PTQ4VMError: another process failed.
        Exception: whatever ``work`` raised on this rank.
    """
    result, failure = None, None
    try:
        result = work()
    except Exception as error:
        failure = error
    failed = gather(None if failure is None else f"{type(failure).__name__}: {failure}")
    if failure is not None:
        raise failure
    for number, message in enumerate(failed):
        if message is not None:
            raise PTQ4VMError(f"Process {number} failed: {message}")
    return result  # type: ignore[return-value]


def run_on_main(work: Callable[..., Any], *arguments: Any) -> None:
    """Run ``work`` on rank 0 while the others wait. See :func:`run_on_all_ranks` for errors."""
    run_on_all_ranks(lambda: work(*arguments) if rank() == 0 else None)


def broadcast_from_main[Result](work: Callable[..., Result], *arguments: Any) -> Result:
    """Run ``work`` on rank 0 and broadcast its result. See :func:`run_on_all_ranks` for errors.

    Use this to check for files that rank 0 writes. An NFS client caches a failed lookup for up to a
    minute, so other machines might not see a new file.
    """
    result = run_on_all_ranks(lambda: work(*arguments) if rank() == 0 else None)
    return gather(result)[0]  # type: ignore[return-value]


def main_process_first[Result](work: Callable[[], Result]) -> Result:
    """Run ``work`` on rank 0 first, so that the other ranks can reuse the files it writes.

    See :func:`run_on_all_ranks` for errors.
    """
    result = run_on_all_ranks(lambda: work() if rank() == 0 else None)
    others = run_on_all_ranks(lambda: work() if rank() > 0 else None)
    return others if rank() > 0 else result  # type: ignore[return-value]


def is_main_process() -> bool:
    """Return True for rank 0, also before there is a process group.

    Without a group, the environment variables of torchrun, Lightning or SLURM decide.
    """
    if world_size() > 1:
        return rank() == 0
    # The order matters. torchrun sets LOCAL_RANK as well as RANK. Ranks that Lightning launches
    # inherit SLURM_PROCID from the parent shell.
    for names in (("RANK",), ("LOCAL_RANK", "NODE_RANK"), ("SLURM_PROCID",)):
        if names[0] in os.environ:
            return all(int(os.environ.get(name, 0)) == 0 for name in names)
    return True

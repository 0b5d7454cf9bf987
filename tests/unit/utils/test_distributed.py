"""Tests of processes that share a run."""

import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils import distributed


def test_one_process_does_it_all():
    assert (distributed.world_size(), distributed.rank()) == (1, 0)
    assert distributed.shard([1, 2, 3]) == [1, 2, 3]
    assert distributed.gather("a") == ["a"]
    assert distributed.main_process_first(lambda: 5) == distributed.run_on_all_ranks(lambda: 5) == 5


@pytest.mark.parametrize("rank", [0, 1])
def test_what_fails_in_one_process_fails_in_all(monkeypatch, rank):
    """Simulate both ranks of one exchange in which rank 1 runs out of disk space."""
    monkeypatch.setattr(distributed, "world_size", lambda: 2)
    monkeypatch.setattr(distributed, "rank", lambda: rank)
    monkeypatch.setattr(distributed, "gather", lambda value: [None, "OSError: disk full"])

    def work():
        if rank == 1:
            raise OSError("disk full")

    with pytest.raises((PTQ4VMError, OSError)[rank], match="disk full"):
        distributed.run_on_all_ranks(work)


def test_the_first_process_works_before_the_others(monkeypatch):
    monkeypatch.setattr(distributed, "world_size", lambda: 2)
    log = []
    monkeypatch.setattr(distributed, "gather", lambda value: log.append("met") or [value])
    for rank in range(2):
        monkeypatch.setattr(distributed, "rank", lambda rank=rank: rank)
        assert distributed.main_process_first(lambda rank=rank: log.append(rank) or rank) == rank
    assert log == [0, "met", "met", "met", 1, "met"]
    distributed.run_on_main(log.append, "never in the second")
    assert "never in the second" not in log


def test_only_the_first_process_looks_for_a_file(monkeypatch):
    sent = iter([[None, None], [True, None]])  # no errors, then the answers
    monkeypatch.setattr(distributed, "rank", lambda: 1)
    monkeypatch.setattr(distributed, "gather", lambda value: next(sent))
    assert distributed.broadcast_from_main(pytest.fail, "the second process has looked") is True


VARIABLES = ("RANK", "LOCAL_RANK", "NODE_RANK", "GROUP_RANK", "SLURM_PROCID")


@pytest.mark.parametrize(
    ("variables", "is_main"),
    [
        ({}, True),
        ({"RANK": "0", "LOCAL_RANK": "0", "GROUP_RANK": "0"}, True),  # torchrun
        ({"RANK": "8", "LOCAL_RANK": "0", "GROUP_RANK": "1"}, False),
        ({"LOCAL_RANK": "0", "NODE_RANK": "0"}, True),  # Lightning
        ({"LOCAL_RANK": "1", "NODE_RANK": "0"}, False),
        ({"LOCAL_RANK": "0", "NODE_RANK": "1"}, False),
        ({"SLURM_PROCID": "0"}, True),
        ({"SLURM_PROCID": "3"}, False),
        # Lightning's processes, started from a shell within a job.
        ({"SLURM_PROCID": "0", "LOCAL_RANK": "1", "NODE_RANK": "0"}, False),
    ],
)
def test_the_main_process_is_known_before_there_is_a_group(monkeypatch, variables, is_main):
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert distributed.is_main_process() == is_main

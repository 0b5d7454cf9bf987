from types import SimpleNamespace

import pytest

from ptq4vm.utils.machine import available_memory

VERSION_2 = ("0::", "", "memory.max", "memory.current", "inactive_file", "max")
VERSION_1 = (
    "5:cpu,cpuacct:/other\n4:memory:", "memory", "memory.limit_in_bytes", "memory.usage_in_bytes",
    "total_inactive_file", 2**63,
)  # fmt: skip


@pytest.mark.parametrize(("line", "root", "limit", "use", "cache", "none"), [VERSION_2, VERSION_1])
def test_the_limit_of_a_slurm_job_counts(
    tmp_path, monkeypatch, line, root, limit, use, cache, none
):
    """The process is in a step's group, and the job's group above it has the limit."""
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=9000))
    for group, maximum in (("slurm", 8000), ("slurm/job_7", 3000), ("slurm/job_7/step_0", none)):
        folder = tmp_path / root / group
        folder.mkdir(parents=True)
        (folder / limit).write_text(f"{maximum}\n")
        (folder / use).write_text("1500\n")
        (folder / "memory.stat").write_text(f"{cache} 500\n")
    membership = tmp_path / "cgroup"
    membership.write_text(f"{line}/slurm/job_7/step_0\n")
    assert available_memory(tmp_path, membership) == 2000
    assert available_memory(tmp_path, tmp_path / "no such file") == 9000

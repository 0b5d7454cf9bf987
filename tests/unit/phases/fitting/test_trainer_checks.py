"""Tests of the options of a Trainer that phases refuse before the work starts."""

import os

import lightning.pytorch as L
import pytest
import tiny
from jobs import QUIET, make_data
from pretend_device import pretend_gpus

from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.phases.fitting.trainer_checks import usable_options
from ptq4vm.quantizers import QConfig

HALF = ("16-mixed", "bf16-mixed", "16-true", 16, "bf16")


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("stage", ["fit", "validate", "test", "predict"])
def test_each_stage_refuses_half_precision_before_the_data_are_prepared(stage, tmp_path):
    weights = str(tiny.save_weights(tmp_path / "tiny.safetensors"))
    phase = BlockReconstructionModule("tiny", weights, qconfig=QConfig("W8A8"))
    with pretend_gpus():
        for precision in HALF:
            trainer = L.Trainer(**{**QUIET, "accelerator": "gpu"}, precision=precision)
            with pytest.raises(PTQ4VMError, match=r"precision (bf)?16-.* is not supported"):
                getattr(trainer, stage)(phase, datamodule=make_data(tmp_path / "cache"))
    assert not (tmp_path / "cache").exists()


def test_options_with_half_precision_are_refused():
    for precision in HALF:
        with pytest.raises(PTQ4VMError, match=f"precision {precision} is not supported"):
            usable_options({"precision": precision})
    for precision in (None, 32, "32", "32-true"):
        usable_options({"accelerator": "cpu", "precision": precision})


def test_a_trainer_gets_the_gpus_that_work():
    with pretend_gpus(4, old=(0, 2)):
        choices = {1: [1], None: [1], 2: [1, 3], "auto": [1, 3], -1: [1, 3], "1,3": "1,3"}
        for devices, expected in choices.items():
            chosen = usable_options({"accelerator": "auto", "devices": devices})
            assert chosen == {"accelerator": "auto", "devices": expected}
        for devices, problem in ((3, "can use 2 GPUs"), ([0], "capability 6.1"), ("1,2", "6.1")):
            with pytest.raises(PTQ4VMError, match=problem):
                usable_options({"accelerator": "gpu", "devices": devices})
        assert usable_options({"accelerator": "cpu", "devices": 4})["devices"] == 4
    with pretend_gpus(4):
        assert usable_options({"accelerator": "gpu", "devices": 3})["devices"] == 3


@pytest.fixture
def slurm(monkeypatch):
    """Return a function that sets the variables of a job in place of the former ones."""

    def use(**variables):
        for name in [name for name in os.environ if name.startswith(("SLURM_", "TORCHELASTIC"))]:
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    use()
    return use


def test_one_command_in_a_job_of_several_tasks_is_one_process(slurm):
    for variables in ({}, {"SLURM_NTASKS_PER_NODE": "4"}, {"SLURM_STEP_NUM_TASKS": "1"}):
        slurm(SLURM_NTASKS="4", SLURM_PROCID="0", SLURM_LOCALID="0", SLURM_NODEID="0", **variables)
        trainer = L.Trainer(**usable_options({**QUIET}))
        assert trainer.world_size == 1


def test_processes_of_srun_belong_together_or_are_explained(slurm):
    slurm(SLURM_NTASKS="4", SLURM_STEP_NUM_TASKS="4", SLURM_NTASKS_PER_NODE="4")
    usable_options({})
    assert os.environ["SLURM_NTASKS"] == "4"
    slurm(SLURM_NTASKS="4", SLURM_STEP_NUM_TASKS="4")
    with pytest.raises(PTQ4VMError, match="--cpus-per-task=4"):
        usable_options({})
    slurm(SLURM_NTASKS="4", SLURM_STEP_NUM_TASKS="4", TORCHELASTIC_RUN_ID="1")
    usable_options({})

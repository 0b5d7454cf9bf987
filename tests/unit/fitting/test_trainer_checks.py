"""Tests of the options of a Trainer that phases refuse before the work starts."""

import os

import lightning.pytorch as L
import pytest
import tiny
from jobs import QUIET, make_data
from pretend_device import pretend_gpus

from ptq4vm.errors import PTQ4VMError
from ptq4vm.fitting.trainer_checks import check_options
from ptq4vm.phases import BlockReconstructionModule, MattingModule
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
            check_options({"precision": precision})
    for precision in (None, 32, "32", "32-true"):
        check_options({"accelerator": "cpu", "precision": precision})


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(("stage", "is_phase"), [("fit", True), ("test", True), ("test", False)])
def test_a_stock_trainer_refuses_an_old_gpu_before_the_data_are_prepared(stage, is_phase, tmp_path):
    weights = str(tiny.save_weights(tmp_path / "tiny.safetensors"))
    phase = BlockReconstructionModule("tiny", weights)
    module = phase if is_phase else MattingModule(phase.teacher)
    with pretend_gpus(2, old=(1,)):
        trainer = L.Trainer(**QUIET | {"accelerator": "auto", "devices": [1]})
        with pytest.raises(PTQ4VMError, match=r"capability 6\.1"):
            getattr(trainer, stage)(module, datamodule=make_data(tmp_path / "cache"))
    assert not (tmp_path / "cache").exists()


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
        check_options(QUIET)
        assert L.Trainer(**QUIET).world_size == 1


def test_processes_of_srun_belong_together_or_are_explained(slurm):
    slurm(SLURM_NTASKS="4", SLURM_STEP_NUM_TASKS="4", SLURM_NTASKS_PER_NODE="4")
    check_options({})
    assert os.environ["SLURM_NTASKS"] == "4"
    slurm(SLURM_NTASKS="4", SLURM_STEP_NUM_TASKS="4")
    with pytest.raises(PTQ4VMError, match="--cpus-per-task=4"):
        check_options({})
    slurm(SLURM_NTASKS="4", SLURM_STEP_NUM_TASKS="4", TORCHELASTIC_RUN_ID="1")
    check_options({})

"""`load_fit` gives the results of the command, and takes Python objects."""

import json
import os
from pathlib import Path

import lightning.pytorch as L
import nbformat
import numpy as np
import pytest
import tiny
import torch
import yaml
from jobs import SMALL, end_wandb, execute, flags
from lightning.pytorch.accelerators import CUDAAccelerator
from lightning.pytorch.loggers import CSVLogger
from nbclient import NotebookClient
from safetensors.torch import load_file

from ptq4vm import QConfig, load_fit
from ptq4vm.data import Builtin
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import create_model
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.reporting.run_folder import read_record

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
QDROP, GAC = "fit/qdrop_w4a4.yaml", "fit/gac_ofa_w4a4.yaml"
TINY = {"model.network": "tiny", "model.weights": "tiny.pth"}


@pytest.fixture
def short(cache, tmp_path, monkeypatch):
    """Return the options of a short fit, in an empty working directory."""
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(Path("tiny.pth"))
    data = {**SMALL, "steps_per_epoch": 2, "cache_dir": str(cache)}
    return {f"data.{name}": value for name, value in data.items()}


def fit(config, options, **arguments):
    phase, data, trainer = load_fit(config, options)
    trainer.fit(phase, datamodule=data, **arguments)
    return phase.output


def assert_same_tensors(first, second):
    torch.testing.assert_close(load_file(first), load_file(second), rtol=0, atol=0)


def assert_same_as_command(config, options):
    options = {**options, "seed_everything": 3}
    phase, data, trainer = load_fit(config, options)
    assert execute("fit --config", config, *flags(**options)) == 0
    L.seed_everything(8)
    trainer.fit(phase, datamodule=data)
    assert os.environ["PL_GLOBAL_SEED"] == "8"
    loaded = phase.output.parent
    command = loaded.with_name("version_0")
    assert loaded.name == "version_1"
    assert_same_tensors(phase.output, command / phase.output.name)
    for name in ("config.yaml", "metrics.json"):
        assert (loaded / name).read_text() == (command / name).read_text()
    for key in ("settings", "options"):
        assert read_record(loaded)[key] == read_record(command)[key]


@pytest.mark.parametrize("name", ["biq_w8a8", "biq_w4a8", "biq_w4a4", "brecq_w4a4"])
def test_loader_and_command_agree(name, short):
    assert_same_as_command(f"fit/{name}.yaml", short | TINY)


def test_loader_and_command_agree_on_both_phases(short):
    assert_same_as_command(QDROP, short | TINY)
    assert_same_as_command(GAC, short | {"trainer.max_epochs": 1})


@pytest.mark.stress  # only RVM has a slim decoder
def test_loader_and_command_agree_on_the_slim_decoder(short):
    options = {"trainer.max_epochs": 1, "data.height": 64, "data.width": 96}
    assert_same_as_command("fit/slim.yaml", short | options)


def test_both_phases_take_a_network_object_and_get_their_own_wandb_runs(short):
    network = create_model("tiny", "tiny.pth")
    try:
        start = fit([QDROP, "logger/wandb.yaml"], short | {"network": network})
        options = {"model.weights": network, "model.checkpoint": start, "trainer.max_epochs": 1}
        end = fit([GAC, "logger/wandb.yaml"], short | options)
    finally:
        end_wandb()
    assert len({read_record(model.parent)["wandb_run"] for model in (start, end)} - {None}) == 2
    assert_same_tensors(start, fit(QDROP, short | TINY))
    with pytest.raises(PTQ4VMError, match="weights-in-memory"):
        load_fit(start.with_name("config.yaml"))


class Interrupt(L.Callback):
    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 3:
            raise InterruptedError


def test_a_stopped_fit_resumes_by_option_or_by_argument(short, capsys):
    options = short | {"network": create_model("tiny", "tiny.pth")}
    phase, data, trainer = load_fit(QDROP, options | {"trainer.callbacks+": Interrupt()})
    with pytest.raises(InterruptedError):
        trainer.fit(phase, data)
    assert "options of load_fit" in capsys.readouterr().out
    with pytest.raises(PTQ4VMError, match="load_fit again"):
        trainer.fit(phase, data)
    phase, data, trainer = load_fit(QDROP, options | {"ckpt_path": "last"})
    by_argument = fit(QDROP, options, ckpt_path="last")
    trainer.fit(phase, data)
    assert capsys.readouterr().out.count(str(Path("version_0/checkpoints/last.ckpt"))) == 2
    assert_same_tensors(phase.output, by_argument)
    assert_same_tensors(phase.output, fit(QDROP, options))


class MyPhase(BlockReconstructionModule):
    pass


def test_values_may_be_classes_and_objects(short):
    logger = CSVLogger("logs")
    options = {"model": MyPhase, "model.qconfig": QConfig("W4A8"), "data.source": Builtin()}
    options |= {"model.rounding_lr": np.float64(1e-5), "trainer": {"logger": logger}}
    phase, data, trainer = load_fit(Path("fit/biq_w8a8.yaml"), short | TINY | options)
    assert not Path("runs").exists()
    assert (type(phase), phase.qconfig.bits, trainer.logger) == (MyPhase, "W4A8", logger)
    assert (phase.settings.rounding, phase.settings.rounding_lr) == ("solved", 1e-5)
    trainer.fit(phase, data)
    assert "result/mad_to_float" in Path(logger.log_dir, "metrics.csv").read_text()
    saved = yaml.safe_load(phase.output.with_name("config.yaml").read_text())
    assert saved["data"]["source"]["class_path"].endswith("Builtin")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"data.hieght": 3}, "data.height"),
        ({"trainer.loger": CSVLogger("logs")}, "trainer.loger"),
        ({"trainer.logger": Interrupt()}, "Interrupt"),
        ({"optimizer": object()}, "optimizer"),
        ({"network": torch.nn.ReLU()}, "from_module"),
        ({"network": tiny.TinyMatting()}, "own weights"),
    ],
)
def test_wrong_options_are_explained(options, message, short):
    with pytest.raises(PTQ4VMError, match=message):
        load_fit(QDROP, short | TINY | options)


@pytest.mark.posix
def test_loading_for_forks_does_not_start_cuda(short, monkeypatch):
    monkeypatch.setattr("sys.ps1", ">>> ", raising=False)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "init", lambda: pytest.fail("CUDA was started"))
    options = {"trainer.devices": 2, "trainer.accelerator": "cpu"}
    assert load_fit(QDROP, short | TINY | options)[2].world_size == 2


@pytest.mark.posix
def test_a_fork_for_gpus_after_cuda_has_started_is_explained(short, monkeypatch):
    options = {"trainer.devices": 2, "trainer.accelerator": "cpu", "trainer.strategy": "ddp_fork"}
    phase, data, trainer = load_fit(QDROP, short | TINY | options)
    trainer.strategy.accelerator = CUDAAccelerator()
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    with pytest.raises(PTQ4VMError, match=r"used CUDA.* Restart"):
        trainer.fit(phase, datamodule=data)
    assert not Path("runs").exists()


CELL = """
import ptq4vm, tiny
from ptq4vm.phases import GACModule

class Mine(GACModule):
    pass

options |= {"network": tiny.TinyMatting().eval(), "trainer.devices": 2}
options |= {"trainer.accelerator": "cpu"}
biq, data, trainer = ptq4vm.load_fit(["fit/qdrop_w4a4.yaml", "logger/wandb.yaml"], options)
trainer.fit(biq, datamodule=data)
options |= {"model": Mine, "model.checkpoint": biq.output, "trainer.max_epochs": 1}
gac, data, trainer = ptq4vm.load_fit(["fit/gac_ofa_w4a4.yaml", "logger/wandb.yaml"], options)
trainer.fit(gac, datamodule=data)
"""


@pytest.mark.posix
@pytest.mark.stress
def test_two_devices_in_a_kernel(short, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(tiny.__file__).parent), prepend=os.pathsep)
    cell = nbformat.v4.new_code_cell(f"options = {short!r}{CELL}")
    NotebookClient(nbformat.v4.new_notebook(cells=[cell]), timeout=300).execute()
    records = [read_record(path.parent) for path in Path("runs").rglob("metrics.json")]
    assert [record["settings"]["fit"]["processes"] for record in records] == [2, 2]
    shown = json.dumps(cell.outputs)
    assert (shown.count("block 2/3, loss"), shown.count("ptq4vm.load_model(")) == (1, 2), shown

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
from forked import Forked, ranks
from jobs import SMALL, end_wandb, execute, flags, write_clips
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.loggers import CSVLogger
from nbclient import NotebookClient
from safetensors.torch import load_file

from ptq4vm import QConfig, VideoMattingDataModule, load_fit, load_model
from ptq4vm.data import Builtin, ClipSource, EvaluationTree
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import create_model, weights_checksum
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.results.run_folder import read_record
from ptq4vm.types import MattingClip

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


@pytest.mark.parametrize("name", ["biq_w8a8", "biq_w4a4"])
def test_loader_and_command_agree(name, short):
    assert_same_as_command(f"fit/{name}.yaml", short | TINY)


def test_loader_and_command_agree_on_both_phases(short):
    assert_same_as_command(QDROP, short | TINY)
    assert_same_as_command(GAC, short | {"trainer.max_epochs": 1, "model.keep_better_start": False})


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
    (last,) = Path("runs").rglob("last.ckpt")
    assert "ckpt_path=" in capsys.readouterr().out
    phase, data, trainer = load_fit(QDROP, options | {"ckpt_path": "last"})
    assert Path(trainer.ckpt_path).samefile(last)
    by_argument = fit(QDROP, options, ckpt_path=last)
    trainer.fit(phase, data)
    assert_same_tensors(phase.output, by_argument)
    assert_same_tensors(phase.output, fit(QDROP, options))

    trainer.test(phase, data)  # scores the result, and not the checkpoint
    assert weights_checksum(phase.network) == weights_checksum(load_model(phase.output))


def repeat(model):
    """Run the config.yaml of a fit, and check that it gives the same model from the same clips."""
    assert (
        execute("fit --trainer.default_root_dir again --config", model.parent / "config.yaml") == 0
    )
    (again,) = Path("again").rglob(model.name)
    assert_same_tensors(again, model)
    assert read_record(again.parent)["files"] == read_record(model.parent)["files"]


def test_the_saved_configuration_has_the_datamodule_that_ran(short, cache):
    write_clips(Path())
    phase, _, trainer = load_fit(QDROP, short | TINY | {"seed_everything": 3})
    clips = {"source": EvaluationTree("clips"), "evaluation": "judged", "cache_dir": cache}
    data = VideoMattingDataModule(".", **SMALL, **clips)
    data.steps_per_epoch = 3
    trainer.fit(phase, data)
    assert read_record(phase.output.parent)["seed"] == 3
    repeat(phase.output)


class Gray(ClipSource):
    names = ("set/clip",)

    def __init__(self, level: float = 0.8):
        self._level = level

    def num_frames(self, index):
        return 8

    def files(self, index, start, stop):
        return []

    def read(self, index, start, stop):
        return MattingClip(torch.full((stop - start, 3, 32, 48), self._level), name="set/clip")


GRAY = {"data.settle": 1, "trainer.limit_val_batches": 0}


def test_the_saved_configuration_has_the_arguments_of_a_custom_source(short):
    source = {"class_path": Gray, "init_args": {"level": 0.3}}
    repeat(fit(QDROP, short | TINY | GRAY | {"data.source": [source]}))


@pytest.mark.parametrize("kind", ["loader", "source"])
def test_data_that_no_file_can_describe_gets_no_configuration(kind, short):
    phase, data, trainer = load_fit(QDROP, short | TINY | GRAY | {"data.source": Gray(0.3)})
    loader = torch.utils.data.DataLoader(torch.rand(2, 2, 3, 32, 48))
    with pytest.warns(UserWarning, match="no config.yaml"):
        trainer.fit(phase, loader if kind == "loader" else data)
    assert not list(Path().rglob("config.yaml"))


def test_a_fit_after_a_validation_saves_its_configuration(short):
    options = {"model.checkpoint": fit(QDROP, short | TINY), "trainer.max_epochs": 1}
    phase, data, trainer = load_fit(GAC, short | options)
    trainer.validate(phase, data)
    trainer.fit(phase, data)
    repeat(phase.output)


TWO = {"trainer.devices": 2, "trainer.accelerator": "cpu"}


def fit_both_phases(options):
    start = fit(QDROP, options | TINY)
    fit(GAC, options | {"model.checkpoint": start, "trainer.max_epochs": 1})


def test_a_script_fits_in_two_processes(short):
    both = Forked(ranks, 2, fit_both_phases, short | TWO, folder=Path.cwd())
    _, errors = both.communicate()
    assert both.returncode == 0, errors
    folders = [path.parent for path in Path("runs").rglob("config.yaml")]
    assert [folder.name for folder in folders] == ["version_0", "version_0"]
    for record in map(read_record, folders):
        assert (record["settings"]["fit"]["processes"], bool(record["finished"])) == (2, True)


def test_a_stopped_fit_resumes_in_a_spawned_process(short):
    options = short | TINY | {"trainer.accelerator": "cpu", "model.qconfig.range_method": "minmax"}
    with pytest.raises(InterruptedError):
        fit(QDROP, options | {"trainer.callbacks+": Interrupt()})
    spawned = {"ckpt_path": "last", "trainer.strategy": "ddp_spawn"}
    phase, data, trainer = load_fit(QDROP, options | spawned)
    trainer.fit(phase, data)
    assert trainer.ckpt_path is None
    assert phase.output.with_name("config.yaml").is_file()
    assert weights_checksum(phase.network) == weights_checksum(load_model(phase.output))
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
    assert load_fit(QDROP, short | TINY | TWO)[2].world_size == 2


@pytest.mark.posix
def test_a_fork_for_gpus_after_cuda_has_started_is_explained(short, monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.lightning_cli.loader.CUDAAccelerator", CPUAccelerator)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    with pytest.raises(PTQ4VMError, match=r"used CUDA.* Restart"):
        load_fit(QDROP, short | TINY | TWO | {"trainer.strategy": "ddp_fork"})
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
    assert "block 2/3" in shown
    assert shown.count("To use the model: ptq4vm.load_model(") == 2, shown

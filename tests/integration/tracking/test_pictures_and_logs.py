"""Trackers get pictures only on request, and each job gets its own log."""

import shlex
from pathlib import Path

import pytest
import tiny
from jobs import SMALL, end_wandb, execute, flags, refused
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ptq4vm import BlockReconstructionModule, VideoMattingDataModule
from ptq4vm.recipes import find_shipped
from ptq4vm.utils.seeds import isolated_seed

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
DATA = flags("data.", **SMALL, settle=1)
FIT = "--config fit/biq_w8a8.yaml --model.network tiny --model.weights tiny.pth"
QUANTIZE = "quantize tiny --model.weights tiny.pth --data builtin --export false"
BOARD = "--config logger/tensorboard.yaml"
OF_FIT = {"calibration/sheet", "val/alpha/clip_0", "result/alpha/worst"}
OFF = "--trainer.logger.init_args.log_pictures false"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    tiny.save_weights(Path("tiny.pth"))


def pictures_on_board():
    (folder,) = {path.parent for path in Path().rglob("events.*")}
    tags = EventAccumulator(str(folder)).Reload().Tags()
    assert tags["scalars"]
    return set(tags["images"])


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (f"fit {FIT}", set()),
        (f"fit {FIT} {BOARD} {OFF}", set()),
        (f"fit {BOARD} {FIT} --trainer.callbacks []", OF_FIT),
        (f"fit {FIT} --trainer.callbacks+ CalibrationSheet", {"calibration/sheet"}),
        (f"{QUANTIZE} {BOARD} --trainer.callbacks []", OF_FIT),
    ],
)
def test_tensorboard_gets_pictures_only_on_request(line, expected):
    assert execute(line, *DATA) == 0
    assert pictures_on_board() == expected


def test_a_stock_cli_logs_pictures():
    args = ["fit", f"--config={find_shipped('logger/tensorboard.yaml')}", "--trainer.callbacks=[]"]
    args += [*flags("model.", network="tiny", weights="tiny.pth"), *DATA]
    with isolated_seed():
        LightningCLI(
            BlockReconstructionModule, VideoMattingDataModule, save_config_callback=None, args=args
        )
    assert pictures_on_board() == OF_FIT


@pytest.mark.parametrize("line", [f"fit {FIT}", QUANTIZE])
def test_weights_and_biases_gets_no_footage_without_its_line(line):
    assert execute(f"{line} --config logger/wandb.yaml {OFF}", *DATA) == 0
    end_wandb()
    (run,) = Path("runs/wandb").glob("offline-run-*")
    assert [path.name for path in run.glob("files/media/*")] == ["table"]  # of the blocks


@pytest.mark.usefixtures("_no_report")
@pytest.mark.parametrize(
    ("line", "kind", "name"),
    [(f"fit {FIT}", TensorBoardLogger, "tensorboard"), (QUANTIZE, CSVLogger, "csv")],
)
def test_a_log_that_another_job_has_just_taken_is_left_alone(monkeypatch, line, kind, name):
    taken = Path("runs", name, "version_0")
    taken.mkdir(parents=True)
    monkeypatch.setattr(kind, "_get_next_version", lambda _: 0)  # it has counted before that job
    assert execute(f"{line} --config logger/{name}.yaml", *DATA) == 0
    assert not list(taken.iterdir())
    assert list(taken.with_name("version_1").iterdir())


@pytest.mark.parametrize("seed", [-1, 2**32])
def test_a_seed_that_lightning_cannot_take_is_refused(capsys, seed):
    assert "seed_everything" in refused(capsys, f"fit {FIT} --seed_everything={seed}")


@pytest.mark.posix
@pytest.mark.parametrize("command", ["validate", "predict"])
def test_advice_quotes_the_users_path(capsys, command):
    path = "my runs $(date)/quantized.safetensors"
    advice = refused(capsys, f"{command} {FIT} --ckpt_path", path).split("`")[1]
    assert path in shlex.split(advice)


@pytest.mark.parametrize("name", ["data.csv", "metrics.json", "config.yaml"])
def test_a_fit_replaces_no_file_of_the_users(capsys, name):
    Path(name).write_text("{}")
    logger = "--trainer.default_root_dir . --trainer.logger CSVLogger --trainer.logger.save_dir ."
    here = ["--trainer.logger.name=", "--trainer.logger.version=."]
    assert name in refused(capsys, f"fit {FIT} {logger}", *here, *DATA)
    assert Path(name).read_text() == "{}"

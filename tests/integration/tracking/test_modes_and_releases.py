"""W&B does what the logger says, and a release continues the run of its fit."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import tiny
import wandb
from jobs import SMALL, end_wandb, execute, flags
from lightning.pytorch.loggers import WandbLogger
from wandb_runs import read_artifacts
from wandb_server import wandb_server

from ptq4vm import load_fit
from ptq4vm.fitting.callbacks import log_release
from ptq4vm.pipeline import QuantizeResult
from ptq4vm.results.run_folder import read_run

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
FIT = Path("runs/biq_w8a8/lightning_logs/version_0")
ONLINE = {"trainer.logger.init_args.offline": False}
STUDY = [{"row": "fit", "difference": 0.5}]


@pytest.fixture(autouse=True)
def sent(tmp_path, monkeypatch):
    """Work in a new project, with a stand-in for W&B's server; return the bodies that it gets."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    tiny.save_weights(Path("tiny.pth"))
    end_wandb()
    monkeypatch.delenv("WANDB_MODE", raising=False)
    for name in ("WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "WANDB_DATA_DIR", "NETRC"):
        monkeypatch.setenv(name, str(tmp_path / name))
    with wandb_server(sent=(bodies := [])) as (variables, _):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield bodies
        end_wandb()


@pytest.fixture
def fit(cache):
    """Return a function that runs a short fit, and returns its trainer."""

    def run(options={}, logger=("logger/wandb.yaml",)):  # noqa: B006
        data = {f"data.{name}": value for name, value in SMALL.items()}
        data |= {"data.cache_dir": cache, "data.steps_per_epoch": 1}
        given = {"network": "tiny", "model.weights": "tiny.pth", **data, **options}
        phase, clips, trainer = load_fit(["fit/biq_w8a8.yaml", *logger], given)
        trainer.fit(phase, datamodule=clips)
        return trainer

    return run


def has_pictures(bodies):
    return any(body.startswith(b"\x89PNG") for body in bodies)


def test_each_run_has_the_mode_of_its_logger_after_a_login(fit, sent):
    wandb.login()
    variables = dict(os.environ)
    run = fit().logger.experiment
    assert (run.offline, run.settings.console, run.settings.x_disable_meta) == (True, "off", True)
    assert fit({"trainer.logger": WandbLogger(offline=True)}, logger=()).logger.experiment.offline
    wandb.finish()
    assert not [body for body in sent if b"upsertBucket" in body]
    assert {name for name in os.environ.keys() - variables.keys() if "WANDB" in name} <= {
        "WANDB_SERVICE"
    }

    assert not fit(ONLINE).logger.experiment.offline
    wandb.finish()
    assert has_pictures(sent)
    with wandb.init() as own:
        assert (own.offline, own.settings.x_disable_meta) == (False, False)
        assert own.settings.console != "off"


def test_an_offline_fit_leaves_an_open_online_run_as_it_is(fit, sent):
    with wandb.init() as own:
        runs = [fit().logger.experiment, fit().logger.experiment]
        assert [run.offline for run in runs] == [True, True]
        assert len({own.id, *(run.id for run in runs)}) == 3
        assert wandb.run is own
    end_wandb()
    assert not has_pictures(sent)
    assert len(read_artifacts(Path("runs/wandb"))) == 2


def test_the_users_variables_and_settings_hold(fit, monkeypatch):
    wandb.login()
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_X_DISABLE_META", "false")
    logger = WandbLogger(settings=wandb.Settings(console="wrap"))
    run = fit({"trainer.logger": logger}, logger=()).logger.experiment
    assert (run.offline, run.settings.console, run.settings.x_disable_meta) == (True, "wrap", False)


def test_a_disabled_run_stays_disabled(fit, sent, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "disabled")
    assert fit(ONLINE).logger.experiment.disabled
    end_wandb()
    monkeypatch.delenv("WANDB_MODE")
    log_release(read_run(FIT), STUDY)
    assert not sent


def sync(place, folder, sent):
    """Upload runs from a working directory; return the number of artifacts that are committed."""
    sent.clear()
    command = [sys.executable, "-m", "wandb", "sync", "--no-skip-synced", folder]
    subprocess.run(command, cwd=place, capture_output=True, timeout=60, check=True)
    return sum(b"commitArtifact(" in body for body in sent)


@pytest.mark.parametrize("is_outside", [False, True])
def test_a_run_is_synced_with_its_model_from_any_folder(is_outside, fit, sent, tmp_path, capsys):
    save_dir = tmp_path / "outside" if is_outside else Path("runs").absolute()
    save_dir.mkdir()
    fit({"trainer.logger.init_args.save_dir": save_dir})
    end_wandb()
    model = (FIT / "quantized.safetensors").read_bytes()
    sync(tmp_path, save_dir / "wandb", sent)
    assert model in sent  # as a file of the run
    folder, place = re.search(r"run `wandb sync (.*)` in (.*)", capsys.readouterr().err).groups()
    assert sync(place, folder, sent) == 2  # the model, and the table of blocks
    assert not [body for body in sent if str(tmp_path).encode() in body]


def test_an_online_run_gets_no_path(fit, sent, tmp_path):
    fit(ONLINE)
    end_wandb()
    assert (FIT / "quantized.safetensors").read_bytes() in sent
    assert not [body for body in sent if str(tmp_path).encode() in body]


# ---- releases ------------------------------------------------------------------------------------


@pytest.fixture
def _no_timing(monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.release_job.write_report", lambda *_: None)
    monkeypatch.setattr("ptq4vm.pipeline.timing.measure_speed", lambda *_, **__: [])


def judge(folder):
    """Export and judge a model with a limit that it passes; tell W&B nothing."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ptq4vm.pipeline.release_job.log_release", lambda *_: None, raising=False)
        assert execute("release --max_difference 1e6", folder) == 0


def passed_files():
    logged = read_artifacts(Path("runs/wandb"))
    return [run for _, aliases, run in logged if "passed" in aliases]


@pytest.mark.usefixtures("_no_timing")
@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_release_continues_the_offline_run_of_a_moved_fit(
    is_earlier, fit, sent, tmp_path, monkeypatch
):
    run_id = fit().logger.experiment.id
    end_wandb()
    judge(FIT)
    if is_earlier:  # version 0.13 stored the logger only in config.yaml
        record = json.loads((FIT / "run.json").read_text())
        del record["wandb_logger"]
        (FIT / "run.json").write_text(json.dumps(record))
        text = (FIT / "config.yaml").read_text()
        (FIT / "config.yaml").write_text(text.replace("ptq4vm.phases.loggers", "not_to_import"))
    monkeypatch.chdir(tmp_path)
    shutil.move("project", "moved")
    monkeypatch.setenv("WANDB_MODE", "online")
    for _ in range(2):
        log_release(read_run("moved" / FIT), STUDY)
        assert wandb.run is None
    monkeypatch.chdir("moved")
    assert passed_files() == [run_id]
    end_wandb()
    assert not sent
    assert sync(".", "runs/wandb", sent) >= 4  # the model, its file and two tables


@pytest.mark.usefixtures("_no_timing")
def test_a_release_continues_an_online_run_beside_the_users(fit, sent, tmp_path):
    run_id = fit(ONLINE).logger.experiment.id
    wandb.finish()
    judge(FIT)
    sent.clear()
    with wandb.init(mode="offline") as own:
        log_release(read_run(FIT), STUDY)
        assert wandb.run is own
    (created,) = (
        body for body in sent if b"createArtifact(" in body and b'"alias":"passed"' in body
    )
    assert run_id.encode() in created
    assert any(b"verdict/passed" in body for body in sent)
    assert any(b"table-file" in body for body in sent)
    assert not [body for body in sent if str(tmp_path).encode() in body]

    record = json.loads((FIT / "run.json").read_text())
    record["wandb_logger"]["base_url"] += "/other"
    (FIT / "run.json").write_text(json.dumps(record))
    with pytest.warns(UserWarning, match="WANDB_BASE_URL"):
        log_release(read_run(FIT), [])


@pytest.mark.usefixtures("_no_timing")
def test_a_release_sends_no_file_unless_the_fit_has_sent_its_model(fit):
    fit(logger=())
    log_release(read_run(FIT), STUDY)
    assert not list(Path().rglob("wandb"))
    fit({"trainer.logger": WandbLogger(save_dir="runs", offline=True)}, logger=())
    judge(second := FIT.with_name("version_1"))
    log_release(read_run(second), STUDY)
    assert wandb.run is None
    assert list(Path("runs/wandb").rglob("verdicts*.table.json"))
    assert not read_artifacts(Path("runs/wandb"))


@pytest.mark.usefixtures("_no_timing")
def test_a_release_of_quantize_logs_to_the_run_of_each_fit(cache):
    data = flags("data.", **SMALL, cache_dir=cache)
    line = "quantize tiny --output run --model.weights tiny.pth --export false --bits [W8A8,W6A6]"
    assert execute(line, "--config=logger/wandb.yaml", *data) == 0
    end_wandb()
    judge("run")
    run = QuantizeResult(Path("run")).run
    log_release(run, STUDY)
    assert wandb.run is None
    assert set(passed_files()) == {fit.record["wandb_run"] for fit in run.fits.values()}

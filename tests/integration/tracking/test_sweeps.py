"""The shipped sweeps over fits, started as W&B's agent starts them, with a server on loopback."""

import csv
import json
import os
import subprocess
from pathlib import Path

import pytest
import tiny
import yaml
from forked import Forked
from jobs import SMALL, end_wandb, execute, flags
from wandb.sdk.launch.sweeps.utils import create_sweep_command_args
from wandb_server import wandb_server

from ptq4vm.recipes import recipes_folder

pytestmark = [pytest.mark.posix, pytest.mark.filterwarnings("ignore::UserWarning")]
SHORT = {f"data.{name}": value for name, value in SMALL.items()}
SHORT |= {"data.root": "builtin", "data.steps_per_epoch": 2, "trainer.val_check_interval": 1.0}
TINY = {"model.network": "tiny", "model.weights": "tiny.pth"}
FIT = "fit --config fit/biq_w4a8.yaml --model.network tiny --model.weights tiny.pth"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.delenv("WANDB_MODE", raising=False)
    tiny.save_weights(Path("tiny.pth"))


@pytest.fixture
def runs(monkeypatch, tmp_path):
    with wandb_server() as (variables, runs):
        for name in ("WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "WANDB_DATA_DIR"):
            variables[name] = str(tmp_path / "wandb")
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield runs


def commands_of(name, changes):
    """Return the arguments of each `lightning` in a trial with a sweep's last values."""
    sweep = yaml.safe_load((recipes_folder().parent / "sweep" / f"{name}.yaml").read_text())
    chosen = {key: x.get("values", [x.get("value")])[-1] for key, x in sweep["parameters"].items()}
    parameters = {key: {"value": value} for key, value in sorted((chosen | changes).items())}
    Path("parameters.yaml").write_text(yaml.safe_dump({"wandb_version": 1, **parameters}))
    Path("lightning").write_text("#!/bin/sh\nprintf '%s\\t' \"$@\"; echo\n")
    Path("lightning").chmod(0o755)
    assert sweep["command"][-1] == "${args}"
    command = [*sweep["command"][:-1], *create_sweep_command_args({"args": parameters})["args"]]
    path = {"PATH": f"{Path.cwd()}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(command, env=path, capture_output=True, text=True, check=True)
    return [line.split("\t")[:-1] for line in done.stdout.splitlines()]


def lightning(words):
    status = execute("", *words)
    end_wandb()
    return status


def run(words, **variables):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        job = Forked(lightning, words, folder=Path.cwd())
    _, errors = job.communicate()
    assert job.returncode == 0, errors
    return errors


def as_trial(words, trial):
    parameters = str(Path("parameters.yaml").resolve())
    agent = {"WANDB_PROJECT": "ptq4vm", "WANDB_ENTITY": "team", "WANDB_SWEEP_ID": "sweep1"}
    return run(words, WANDB_RUN_ID=trial, WANDB_SWEEP_PARAM_PATH=parameters, **agent)


def scores(folder):
    path = Path(f"runs/{folder}/metrics.json")
    return json.loads(path.read_text())["rows"][-1]["fidelity"]["mad"]


def test_a_trial_of_a_fit_reports_its_score_to_the_sweep(runs):
    changes = SHORT | TINY | {"trainer.gradient_clip_val": None}
    (words,) = commands_of("fit", changes)
    as_trial(words, "trial1")
    assert runs["trial1"]["sweep"] == "sweep1"
    written = scores("biq_w8a8/lightning_logs/version_0")
    assert runs["trial1"]["summary"]["result/mad_to_float"] == pytest.approx(written)


def test_gac_starts_from_the_model_of_its_own_trial(runs):
    changes = SHORT | {f"biq.{name}": value for name, value in TINY.items()}
    changes |= {"gac.trainer.max_epochs": 1, "gac.model.keep_better_start": False}
    biq, gac = commands_of("biq_gac", changes)
    assert "--model.drop_prob=0.5" in set(biq) - set(gac)
    assert "--model.lr=0.003" in set(gac) - set(biq)
    as_trial(biq, "trial1")
    as_trial([*biq, "--model.drop_prob=0.0"], "trial2")  # another agent, with the same seed
    assert not runs  # a score of the first fit would stand for the trial if GAC failed
    as_trial(gac, "trial1")
    start = Path(runs["trial1"]["config"]["start"]["value"]["model"])
    assert start.parent.name == "version_0"
    written = scores("gac_ofa_w4a4/lightning_logs/version_0")
    assert runs["trial1"]["summary"]["result/mad_to_float"] == pytest.approx(written)


@pytest.mark.parametrize("running", ["qdrop", "gac"])
def test_the_agent_stops_either_fit_of_a_trial(running):
    sweep = yaml.safe_load((recipes_folder().parent / "sweep/biq_gac.yaml").read_text())
    stand_in = f"#!/bin/sh\ncase $2 in *{running}*) echo $$; exec sleep 60;; esac\n"
    Path("lightning").write_text(stand_in)
    Path("lightning").chmod(0o755)
    path = {"PATH": f"{Path.cwd()}{os.pathsep}{os.environ['PATH']}"}
    # On a busy machine, the shell may pause right after it has started the fit.
    command = [part.replace("first=$!", "sleep 0.5; first=$!") for part in sweep["command"][:-1]]
    with subprocess.Popen(command, env=path, stdout=subprocess.PIPE) as trial:
        fit = int(trial.stdout.readline())
        trial.terminate()
        assert trial.wait(30) != 0
    with pytest.raises(ProcessLookupError):
        os.kill(fit, 0)


def test_a_killed_trial_takes_its_first_fit_with_it():
    sweep = yaml.safe_load((recipes_folder().parent / "sweep/biq_gac.yaml").read_text())
    Path("lightning").write_text("#!/bin/sh\nsleep 0.5; echo started; exec sleep 60\n")
    Path("lightning").chmod(0o755)
    path = {"PATH": f"{Path.cwd()}{os.pathsep}{os.environ['PATH']}"}
    with subprocess.Popen(sweep["command"][:-1], env=path, stdout=subprocess.PIPE) as trial:
        assert trial.stdout.readline() == b"started\n"
        trial.kill()
        trial.wait()
        assert trial.communicate(timeout=20) == (b"", None)  # the fit holds the pipe while it runs


def resume_online(words):
    import wandb

    assert execute("", *words, "--ckpt_path=last") == 0
    assert wandb.run.settings.resume == "allow"
    end_wandb()


def test_a_resumed_fit_asks_to_continue_its_online_run(runs):
    words = [*FIT.split(), "--config=logger/wandb.yaml", *flags(**SHORT)]
    words += ["--trainer.limit_val_batches=0", "--trainer.logger.init_args.offline=false"]
    Forked(lightning, [*words, "--trainer.max_steps=3"], folder=Path.cwd()).communicate()
    job = Forked(resume_online, words, folder=Path.cwd())
    _, errors = job.communicate()
    assert job.returncode == 0, errors
    assert len(runs) == 1


def test_wandb_mode_puts_a_run_online_unless_an_option_says_otherwise(runs):
    words = [*FIT.split(), "--config=logger/wandb.yaml", *flags(**SHORT)]
    words.append("--trainer.limit_val_batches=0")
    run([*words, "--trainer.logger.init_args.offline=true"], WANDB_MODE="online")
    assert not runs
    run(words, WANDB_MODE="online")
    assert len(runs) == 1


def test_a_trial_without_a_logger_says_that_the_sweep_gets_nothing(monkeypatch):
    monkeypatch.setenv("WANDB_SWEEP_ID", "sweep1")
    with pytest.warns(UserWarning, match="logger/wandb.yaml"), pytest.raises(SystemExit):
        execute(FIT, "--print_config")


@pytest.mark.usefixtures("_coarse_ranges")
@pytest.mark.stress
def test_a_study_of_three_seeds_and_two_settings_gives_its_table(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")
    short = flags(**SHORT)
    for rate in (0.001, 0.1):
        for seed in (0, 1, 2):
            assert execute(f"{FIT} --model.scale_lr {rate} --seed_everything {seed}", *short) == 0
        for seed in (0, 1, 2):
            gac = "fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint runs/biq_w4a8"
            gac += f" --trainer.max_epochs 1 --seed_everything {seed}"
            assert execute(gac, *short) == 0
    capsys.readouterr()
    assert execute("compare runs/biq_w4a8 runs/gac_ofa_w4a4 --csv table.csv --latex table.tex") == 0
    said = capsys.readouterr().out
    assert "start.scale_lr=0.1" in said
    assert "share their start" not in said
    with Path("table.csv").open() as file:
        _, *rows = csv.DictReader(file)
    names = [(row["method"], row["scale_lr"], row["start.scale_lr"], row["seeds"]) for row in rows]
    assert names == [
        ("biq_w4a8", "0.001", "", "3"), ("biq_w4a8", "0.1", "", "3"),
        ("gac_ofa_w4a4", "", "0.001", "3"), ("gac_ofa_w4a4", "", "0.1", "3"),
    ]  # fmt: skip
    by_seed = [scores(f"gac_ofa_w4a4/lightning_logs/version_{number}") for number in (3, 4, 5)]
    assert float(rows[3]["mad_to_float"]) == pytest.approx(sum(by_seed) / 3)
    assert r"start.scale\_lr" in Path("table.tex").read_text()

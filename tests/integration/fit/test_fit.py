"""Tests of `ptq4vm fit` as users of Lightning run it: again, longer, with defaults."""

import csv
import json
import shutil
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import torch
import wandb
import yaml
from forked import Forked, program, ranks
from jobs import PLAIN_GAC, SMALL, contents, end_wandb, execute, flags, make_data, refused

from ptq4vm.graph import load_model
from ptq4vm.models import download
from ptq4vm.phases import BlockReconstructionModule, GACModule

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
CONFIGS = Path(__file__).parents[3] / "lightning_configs"
BLOCKS = 3
RUN = Path("lightning_logs/version_0")


@pytest.fixture(scope="module")
def trained(tmp_path_factory, cache):
    """Fit in an empty folder, with Lightning's defaults and the user's own config.yaml."""
    folder = tmp_path_factory.mktemp("fit")
    tiny.save_weights(folder / "tiny.safetensors")
    write_config(folder, cache)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        assert execute("fit --config config.yaml") == 0
    return folder


def write_config(folder, cache):
    model = {"network": "tiny", "weights": "tiny.safetensors", "affine_lr": 0.01}
    model["rounding"] = "adaround"
    settings = {
        "model": {"class_path": "ptq4vm.phases.BlockReconstructionModule", "init_args": model},
        "data": {**SMALL, "source": "Builtin", "steps_per_epoch": 2, "cache_dir": str(cache)},
        "trainer": {"accelerator": "cpu", "enable_progress_bar": False},
    }
    (folder / "config.yaml").write_text("# my own\n" + yaml.safe_dump(settings))


@pytest.fixture
def folder(trained, tmp_path, monkeypatch):
    """Return a copy of the folder after the fit, which is the current one."""
    shutil.copytree(trained, tmp_path / "fit")
    monkeypatch.chdir(tmp_path / "fit")
    return tmp_path / "fit"


def gac(*more):
    """Run global calibration after the fit in the current folder."""
    settings = yaml.safe_load(Path("config.yaml").read_text())
    del settings["model"]
    Path("gac.yaml").write_text(yaml.safe_dump(settings))
    line = "fit --config gac.yaml --model GACModule --trainer.default_root_dir gac"
    model = {"checkpoint": "lightning_logs", "weights": "tiny.safetensors", "flow_weight": 0.0}
    model = PLAIN_GAC | model
    return execute(line, *flags("model.", **model), *more)


def same(first, second):
    """Return whether two networks have the same values."""
    first, second = first.state_dict(), second.state_dict()
    if first.keys() != second.keys():
        return False
    return all(torch.equal(first[name], second[name]) for name in first)


def test_the_second_fit_gets_a_folder_of_its_own(folder, capsys):
    before = contents(folder)
    assert execute("fit --config config.yaml") == 0
    after = contents(folder)
    assert {name: after[name] for name in before} == before
    output = capsys.readouterr().out
    for name in ("quantized.safetensors", "config.yaml", "hparams.yaml"):
        path = f"lightning_logs/version_1/{name}"
        assert after[path]
        assert path in output or name == "hparams.yaml"
    assert list(folder.glob("lightning_logs/version_1/checkpoints/*.ckpt"))
    assert "drop_prob" in (folder / RUN / "hparams.yaml").read_text()


def test_a_fit_is_a_run_that_can_be_traced(folder, capsys):
    record = json.loads((folder / RUN / "run.json").read_text())
    (start,) = record["starts"]
    assert {"time", "git", "machine", "versions"} <= start.keys()
    assert (record["seed"], record["settings"]["network"]) == (0, "tiny")
    capsys.readouterr()
    assert execute("runs lightning_logs") == 0
    assert "version_0" in capsys.readouterr().out
    assert execute("compare lightning_logs/version_0 lightning_logs/version_0") == 0
    output = capsys.readouterr().out
    assert "W8A8" in output


def test_two_processes_write_one_version(folder):
    args = ("fit", "--config=config.yaml", "--trainer.devices=2")
    both = Forked(ranks, 2, program, tiny.__file__, *args, folder=folder)
    output, errors = both.communicate()
    assert both.returncode == 0, errors
    assert output.count("quantized model") == 1
    versions = sorted(path.name for path in (folder / "lightning_logs").iterdir())
    assert versions == ["version_0", "version_1"]
    assert (folder / "lightning_logs/version_1/quantized.safetensors").is_file()


@pytest.mark.parametrize("logger", ["false", "WandbLogger"])
def test_a_users_config_file_is_kept(folder, logger):
    before = Path("config.yaml").read_text()
    options = ["--trainer.logger.offline=true"] if logger == "WandbLogger" else []
    assert execute(f"fit --config config.yaml --trainer.logger {logger}", *options) == 0
    end_wandb()
    assert Path("config.yaml").read_text() == before


def test_a_fit_validates_a_network_of_float_and_quantized_blocks(folder):
    """The distance to the float network grows from block to block, and ends with the model's."""
    logger = "--trainer.logger CSVLogger --trainer.logger.save_dir csv"
    assert execute(f"fit --config config.yaml {logger} --trainer.log_every_n_steps 1") == 0
    (table,) = Path("csv").rglob("metrics.csv")
    rows = list(csv.DictReader(table.read_text().splitlines()))
    distances = [float(row["val/mad_to_float"]) for row in rows if row["val/mad_to_float"]]
    assert len(distances) == BLOCKS
    assert 0 < distances[0] < distances[-1]
    blocks = [row for row in rows if row["biq/block"]]  # as the report reads them
    assert [float(row["biq/block"]) for row in blocks] == [0, 1, 2]
    assert all(row["biq/nearest"] and row["biq/hard"] for row in blocks)
    (path,) = Path("csv").rglob("quantized.safetensors")
    assert execute("validate --config config.yaml --trainer.logger CSVLogger") == 2  # no ranges
    assert same(load_model(path), load_model(RUN / "quantized.safetensors"))


def test_a_trainer_with_defaults_validates_both_phases(folder, cache):
    weights = "tiny.safetensors"
    for phase in (
        BlockReconstructionModule("tiny", weights),
        GACModule(RUN, weights, flow_weight=0.0),
    ):
        trainer = L.Trainer(accelerator="cpu", max_epochs=phase.epochs or 1)
        trainer.fit(phase, datamodule=make_data(cache, steps_per_epoch=2))
        scores = trainer.callback_metrics
        assert scores["val/mad_to_float"] > 0
        assert scores["val/mad"] != scores["val/float/mad"]


def test_a_few_batches_can_be_overfitted(folder):
    options = flags("trainer.", overfit_batches=1, max_epochs=20, check_val_every_n_epoch=20)
    options += flags("trainer.", logger="CSVLogger", log_every_n_steps=1)
    # The tiny network is far from the true alpha, so there is much to learn.
    options += flags("model.", lr=0.05, teacher_weight=0, fgr_weight=0, state_weight=0)
    assert gac(*options, "--trainer.logger.save_dir=gac") == 0
    rows = csv.DictReader(Path("gac", RUN, "metrics.csv").read_text().splitlines())
    losses = [float(row["gac/loss"]) for row in rows if row["gac/loss"]]
    assert len(losses) == 20
    assert losses[-1] < 0.9 * losses[0]


@pytest.mark.parametrize(
    "options",
    [{}, {"rounding": "codes"}, {"learn_rounding": "false", "affine_lr": 0}],
    ids=["adaround", "codes", "nearest"],
)
def test_a_lightning_checkpoint_is_a_model(folder, options):
    if options:
        assert execute("fit --config config.yaml", *flags("model.init_args.", **options)) == 0
    version = Path(f"lightning_logs/version_{int(bool(options))}")
    (checkpoint,) = version.rglob("*.ckpt")
    model = load_model(checkpoint)
    assert same(model, load_model(version / "quantized.safetensors"))
    assert model.qconfig == load_model(version / "quantized.safetensors").qconfig


@pytest.mark.parametrize("options", [{}, {"weight_lr": 0.01, "average": 0.5}])
def test_a_checkpoint_of_global_calibration_is_a_model(folder, options):
    options = flags("model.", **options, keep_better_start=False)
    assert gac("--trainer.max_epochs=1", *options) == 0
    (checkpoint,) = Path("gac").rglob("*.ckpt")
    (quantized,) = Path("gac").rglob("quantized.safetensors")
    assert same(load_model(checkpoint), load_model(quantized))


def test_a_checkpoint_from_amid_the_fit_is_refused_as_a_model(folder, capsys):
    keep = "--trainer.callbacks ModelCheckpoint --trainer.callbacks.save_top_k=-1"
    assert execute(f"fit --config config.yaml {keep}") == 0
    (first,) = Path().rglob("epoch=0*.ckpt")
    assert "--ckpt_path" in refused(capsys, f"export {first} --size 32x48 --out a.onnx")


def test_a_finished_fit_is_trained_longer(folder, capsys):
    assert gac("--trainer.max_epochs=1") == 0
    (checkpoint,) = Path("gac").rglob("*.ckpt")
    longer = ("--trainer.max_epochs=3", f"--ckpt_path={checkpoint}")
    capsys.readouterr()
    assert gac(*longer) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert f"{checkpoint}, after step 2: epoch 2" in output
    (last,) = Path("gac/lightning_logs/version_1").rglob("*.ckpt")
    assert torch.load(last, weights_only=True)["epoch"] == 2
    capsys.readouterr()
    assert gac("--trainer.max_epochs=2", f"--ckpt_path={last}") == 2
    assert "--trainer.max_epochs" in capsys.readouterr().err


def test_global_calibration_is_resumed_from_its_own_start(folder):
    assert gac("--trainer.max_epochs=1") == 0
    assert execute("fit --config config.yaml --seed_everything 1") == 0  # a newer start
    (checkpoint,) = Path("gac").rglob("*.ckpt")
    assert gac("--trainer.max_epochs=2", f"--ckpt_path={checkpoint}") == 0
    for version in range(2):
        saved = yaml.safe_load(
            Path(f"gac/lightning_logs/version_{version}/config.yaml").read_text()
        )
        start = Path(saved["model"]["init_args"]["checkpoint"])
        assert start == RUN / "quantized.safetensors"


def test_last_is_the_newest_checkpoint_of_all_versions(folder, capsys):
    (last,) = Path().rglob("*.ckpt")
    other = last.rename(last.with_name("other.ckpt"))
    assert "leave --ckpt_path out" in refused(capsys, "fit --config config.yaml --ckpt_path last")
    other.rename(last)
    assert execute("fit --config config.yaml --ckpt_path last") == 0
    assert str(last) in capsys.readouterr().out


@pytest.mark.parametrize("flow", ["dis", "raft --model.flow_weights raft_small"])
def test_the_configuration_is_printed_without_a_download(flow, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path))
    for name in ("from_url", "_from_wheel"):
        monkeypatch.setattr(download, name, lambda *_, **__: pytest.fail("a download"))
    line = f"fit --config fit/biq_w8a8.yaml --print_config --model.flow {flow}"
    if flow != "dis":
        line += f" --model.network tiny --model.weights {tiny.save_weights(tmp_path / 'tiny.pth')}"
    with pytest.raises(SystemExit, match="0"):
        execute(line)
    assert yaml.safe_load(capsys.readouterr().out)["model"]["init_args"]["target"] == "openvino"


def test_weights_and_biases_gets_the_model_and_what_it_is_compared_with(folder, monkeypatch):
    before = contents(folder)
    keys = set()
    models = []
    log, log_artifact = wandb.Run.log, wandb.Run.log_artifact

    def log_keys(run, data, *args, **options):
        keys.update(data)
        return log(run, data, *args, **options)

    def keep_model(run, artifact, *args, **options):
        models.append(artifact)
        return log_artifact(run, artifact, *args, **options)

    monkeypatch.setattr(wandb.Run, "log", log_keys)
    monkeypatch.setattr(wandb.Run, "log_artifact", keep_model)
    logger = f"--config {CONFIGS}/logger/wandb.yaml"
    assert execute(f"fit --config config.yaml {logger} --data.eval_clips 2") == 0
    end_wandb()
    table, model = models
    assert table.type == "table"
    assert (model.type, model.name[:-6]) == ("model", f"tiny-{model.metadata['method']}-W8A8-")
    assert list(model.manifest.entries) == ["quantized.safetensors"]
    assert {"val/mad", "val/float/mad", "val/mad_to_float"} <= keys
    assert len([key for key in keys if key.startswith("val/video/")]) == 2
    assert [path.name for path in (folder / "runs").iterdir()] == ["wandb"]
    after = contents(folder)
    assert {name: after[name] for name in before} == before

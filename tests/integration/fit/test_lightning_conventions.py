"""What a user of Lightning expects of the two phases and the datamodule."""

import json
import shutil
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import torch
import yaml
from jobs import (
    NEAREST,
    PLAIN_GAC,
    QUIET,
    SMALL,
    end_wandb,
    execute,
    flags,
    make_data,
    refused,
    stress,
)
from lightning.pytorch.callbacks import Timer
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader, TensorDataset

from ptq4vm import QConfig, VideoMattingDataModule
from ptq4vm.calibration import make_teacher
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model
from ptq4vm.models import create_model, weights_checksum
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.pipeline import FitRecord, evaluate
from ptq4vm.pipeline.evaluation import cache_noise
from ptq4vm.results.rows import read_scores
from ptq4vm.results.run_folder import read_run

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]


class Interrupt(L.Callback):
    """Ctrl-C within the second epoch, once."""

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 3 and not Path("interrupted").exists():
            Path("interrupted").touch()
            raise KeyboardInterrupt


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")


@pytest.fixture
def data(cache):
    return make_data(cache, steps_per_epoch=2)


def make_biq(**settings):
    settings["rounding"] = "adaround"
    return BlockReconstructionModule("tiny", "tiny.pth", qconfig=QConfig("W4A4"), **settings)


def fit(phase, data, name, **options):
    """Fit with a record in a folder of this name; return the trainer and the record."""
    record = FitRecord()
    logger = CSVLogger(name)
    trainer = L.Trainer(
        accelerator="cpu", default_root_dir=name, logger=logger, callbacks=[record], **options
    )
    trainer.fit(phase, data)
    return trainer, record


def test_hyperparameters_are_logged_and_restore_all_three_classes(data):
    biq = make_biq(rounding_lr=0.02)
    first, _ = fit(biq, data, "biq")
    gac = GACModule(biq.output, lr=0.003)
    second, _ = fit(gac, data, "gac", max_epochs=1)
    src = torch.rand(1, 2, 3, 32, 48)
    for phase, trainer, setting in ((biq, first, "rounding_lr"), (gac, second, "lr")):
        logged = yaml.safe_load(Path(trainer.log_dir, "hparams.yaml").read_text())
        assert (logged[setting], logged["height"]) == (getattr(phase.settings, setting), 32)
        path = trainer.checkpoint_callback.best_model_path
        loaded = type(phase).load_from_checkpoint(path)
        assert loaded.hparams == phase.hparams
        expected = load_model(phase.output).unroll(src).pha
        assert (loaded.eval()(src).pha - expected).abs().mean() < 1e-3
        assert VideoMattingDataModule.load_from_checkpoint(path).fingerprint() == data.fingerprint()


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_training_batches_need_only_setup(data):
    data.setup("fit")
    batch = next(iter(data.train_dataloader()))
    assert batch.teacher_pha.shape == (1, 2, 1, 32, 48)


def test_global_calibration_learns_from_a_plain_loader(data):
    biq = make_biq(learn_rounding=False, learn_scales=False)
    fit(biq, data, "biq")
    clips = torch.rand(4, 2, 3, 32, 48)
    teacher = create_model("tiny", "tiny.pth")

    def error(path):
        return (load_model(path).unroll(clips).pha - teacher.unroll(clips).pha).abs().mean()

    only_alpha = {"lr": 3e-4, "flow_weight": 0.0, "fgr_weight": 0.0, "state_weight": 0.0}
    gac = GACModule(biq.output, **PLAIN_GAC | only_alpha)
    _, record = fit(gac, DataLoader(TensorDataset(clips), batch_size=2), "gac", max_epochs=10)
    assert error(gac.output) < error(biq.output)
    assert read_run(record.folder).record["finished"]
    for phase, batches, message in (
        (GACModule(biq.output), clips * 255, r"in \[0, 1\]"),
        (GACModule(biq.output), clips[:, 0], "no time dimension.*B, T, 3, H, W"),
    ):
        with pytest.raises(PTQ4VMError, match=message):
            L.Trainer(**QUIET).fit(phase, DataLoader(batches))


def test_a_phase_is_fitted_once(data):
    phase = make_biq()
    L.Trainer(**QUIET).fit(phase, data)
    with pytest.raises(PTQ4VMError, match="new one"):
        L.Trainer(**QUIET).fit(phase, data)


def test_scores_are_those_of_the_written_model(cache):
    data = make_data(cache, steps_per_epoch=3)
    biq = make_biq()
    _, first = fit(biq, data, "biq", val_check_interval=2)
    gac = GACModule(biq.output, average=0.5, lr=0.01)
    _, second = fit(gac, data, "gac", max_epochs=1)
    teacher = create_model("tiny", "tiny.pth")
    data.add_references(make_teacher(teacher))
    noise = read_scores(cache_noise(teacher, data, "float", "cpu")).fidelity.mad
    for phase, record in ((biq, first), (gac, second)):
        expected = evaluate(load_model(phase.output), data, accelerator="cpu")["mad_to_float"]
        written = read_run(record.folder).final[phase.model_bits]
        assert written.fidelity.mad == pytest.approx(expected, rel=1e-2)
        logged = record.scores.logged()
        assert logged["result/times_noise"] == pytest.approx(expected / noise, rel=5e-2)
    assert second.scores.start == first.scores.result


@pytest.mark.parametrize("interval", ["step", "epoch"])
def test_a_time_limit_leaves_no_model_and_an_unfinished_record(interval, data):
    biq = make_biq()
    fit(biq, data, "biq")
    record = FitRecord(Path("cut"))
    timer = Timer({"microseconds": 1}, interval)
    timer.on_fit_start = lambda *_: None  # which would end the fit before its first step
    trainer = L.Trainer(**QUIET, max_epochs=3, callbacks=[record, timer])
    with pytest.raises(PTQ4VMError, match="max_time"):
        trainer.fit(GACModule(biq.output), data)
    assert {path.name for path in Path("cut").iterdir()} == {"run.json", "calibration.jpg"}
    assert read_run(Path("cut")).record["finished"] is None


def test_float_weights_are_found_checked_or_asked_for(data):
    biq = make_biq()
    fit(biq, data, "biq")
    expected = weights_checksum(biq.teacher)
    assert weights_checksum(GACModule(biq.output).teacher) == expected
    shutil.move("tiny.pth", "moved.pth")
    with pytest.raises(PTQ4VMError, match=r"tiny\.pth.*--model\.weights"):
        GACModule(biq.output)
    assert weights_checksum(GACModule(biq.output, "moved.pth").teacher) == expected
    torch.save(tiny.TinyMatting().state_dict(), "tiny.pth")
    assert weights_checksum(GACModule(biq.output).teacher) == expected  # the cache has noted it
    Path("moved.pth").unlink()
    with pytest.raises(PTQ4VMError, match="changed"):
        GACModule(biq.output)
    with pytest.warns(UserWarning, match="quantized from"):
        GACModule(biq.output, "tiny.pth")


# ---- the shipped configurations ------------------------------------------------------------------


def command(name, cache):
    """Return the command of a shipped fit with the tiny network."""
    words = flags("data.", **SMALL, steps_per_epoch=2, settle=1, cache_dir=cache)
    if name == "gac_ofa_w4a4":
        words += ["--model.checkpoint=runs/biq_w4a8", "--trainer.max_epochs=4"]
    else:
        words += ["--model.network=tiny", "--model.weights=tiny.pth"]
    file = NEAREST if name == "nearest" else f"fit/{name}.yaml"
    return f"fit --config {file} --trainer.accelerator cpu {' '.join(words)}"


@pytest.mark.parametrize("name", ["biq_w4a8", stress("brecq_w4a4"), "qdrop_w4a4", "gac_ofa_w4a4"])
def test_a_shipped_fit_resumes_to_the_same_model(name, cache, capsys):
    if name == "gac_ofa_w4a4":
        assert execute(command("biq_w4a8", cache)) == 0
    line = f"{command(name, cache)} --trainer.callbacks+ {__name__}.Interrupt"
    assert execute(line) == 130
    capsys.readouterr()
    assert execute(line, "--ckpt_path=last") == 0
    assert "step 2" in capsys.readouterr().out
    assert execute(line) == 0
    resumed, whole = sorted(Path("runs", name).rglob("quantized.safetensors"))
    assert resumed.read_bytes() == whole.read_bytes()


def test_a_resumed_fit_continues_its_wandb_run(cache):
    line = f"{command('biq_w4a8', cache)} --config logger/wandb.yaml"
    line += f" --trainer.callbacks+ {__name__}.Interrupt"
    for more, status in (([], 130), (["--ckpt_path=last"], 0), ([], 0)):
        end_wandb()
        assert execute(line, *more) == status
    end_wandb()
    records = sorted(Path("runs/biq_w4a8").rglob("run.json"))
    stopped, resumed, new = (json.loads(path.read_text())["wandb_run"] for path in records)
    assert stopped == resumed != new


@pytest.mark.stress
def test_fits_with_another_optimizer_or_scoring_are_not_seeds(cache):
    others = ([], [], ["--optimizer=SGD", "--optimizer.lr=0.1"], ["--model.scoring=png8"])
    for seed, more in enumerate(others):
        assert execute(command("biq_w4a8", cache), f"--seed_everything={seed}", *more) == 0
    assert execute("compare runs/biq_w4a8 --csv table.csv") == 0
    assert Path("table.csv").read_text().count("W4A8") == 3


def test_fits_in_one_slurm_job_have_their_own_folders(cache, monkeypatch):
    job = {"JOB_ID": 42, "NTASKS": 1, "JOB_NAME": "fits", "PROCID": 0, "LOCALID": 0, "NODEID": 0}
    for name, value in job.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    for _ in range(2):
        assert execute(command("nearest", cache)) == 0
    folders = sorted(path.parent.name for path in Path().rglob("quantized.safetensors"))
    assert folders == ["version_42", "version_42_1"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--lr_scheduler StepLR --lr_scheduler.step_size 1", "--optimizer"),
        ("--trainer.default_root_dir runs/${seed_everything}", "interpolation"),
        ("--ckpt_path best", "last"),
    ],
)
def test_settings_without_effect_are_refused_before_any_work(options, message, cache, capsys):
    assert message in refused(capsys, f"{command('biq_w4a8', cache)} {options}")
    assert not Path("runs").exists()


@pytest.mark.usefixtures("_no_report")
def test_a_run_with_other_trainer_options_is_not_done_before(cache, capsys):
    line = "quantize tiny --model.weights tiny.pth --recipe quick --data builtin --export false"
    line += " --data.steps_per_epoch 2"
    line += f" --output run --trainer.accelerator cpu {' '.join(flags('data.', **SMALL))}"
    line += f" --data.cache_dir {cache}"
    for _ in range(2):
        assert execute(line, "--trainer.accumulate_grad_batches=2") == 0
    assert "accumulate_grad_batches: 2 there" in refused(capsys, line)

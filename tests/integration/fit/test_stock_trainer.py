"""The three classes with Lightning's own Trainer and LightningCLI."""

import csv
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import torch
import yaml
from forked import Forked, ranks
from jobs import QUIET, SMALL, execute, flags, make_data
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.loggers import CSVLogger
from safetensors.torch import load_file
from tiny_parts import use_tiny_parts
from torch.utils.data import DataLoader

from ptq4vm import (
    BlockReconstructionModule,
    GACModule,
    VideoMattingDataModule,
    load_fit,
    load_model,
)
from ptq4vm.errors import PTQ4VMError
from ptq4vm.fitting.base import PTQPhase
from ptq4vm.models import weights_checksum
from ptq4vm.recipes import recipes_folder
from ptq4vm.results.run_folder import read_record

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
FITS = recipes_folder().parent / "fit"
FIRST = Path("lightning_logs/version_0")
CPU = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False}
TINY = {"network": "tiny", "weights": "tiny.pth"}
CLIPS = torch.rand(4, 2, 3, 32, 48, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["script"])
    tiny.save_weights(Path("tiny.pth"))


@pytest.fixture
def data(cache):
    return make_data(cache, steps_per_epoch=2)


def make_biq(qconfig="W8A8", **settings):
    return BlockReconstructionModule(**TINY, qconfig=qconfig, **settings)


def stock_cli(*arguments):
    return LightningCLI(
        PTQPhase, VideoMattingDataModule, subclass_mode_model=True, args=list(arguments), run=False
    )


def assert_complete(folder):
    assert read_record(folder)["finished"]
    assert (folder / "metrics.json").is_file()
    written = weights_checksum(load_model(folder / "quantized.safetensors"))
    assert weights_checksum(load_model(folder / "checkpoints/last.ckpt")) == written


def logged(folder, name):
    rows = csv.DictReader((folder / "metrics.csv").read_text().splitlines())
    return [float(row[name]) for row in rows if row[name]]


# ---- what a fit writes ---------------------------------------------------------------------------


@pytest.mark.parametrize("logger", [True, False])
def test_a_stock_trainer_writes_model_record_and_checkpoint(logger, data, capsys):
    phase = make_biq()
    L.Trainer(**CPU, logger=logger).fit(phase, data)
    assert_complete(FIRST)
    assert phase.output == FIRST / "quantized.safetensors"
    assert str(phase.output) in capsys.readouterr().out
    assert [path.name for path in Path().rglob("last*.ckpt")] == ["last.ckpt"]


def test_the_users_callbacks_stay(data):
    epochs = []
    count = LambdaCallback(on_train_epoch_end=lambda *_: epochs.append(1))
    keep = ModelCheckpoint("kept", save_top_k=-1)
    L.Trainer(**CPU, callbacks=[count, keep]).fit(make_biq(), data)
    assert len(epochs) == len(list(Path("kept").iterdir())) == 3
    assert_complete(FIRST)


def fit_on_two_devices(cache):
    L.Trainer(**CPU, devices=2).fit(make_biq(), make_data(cache, steps_per_epoch=2))


@pytest.mark.posix
def test_two_processes_write_one_folder(cache, tmp_path):
    both = Forked(ranks, 2, fit_on_two_devices, cache, folder=tmp_path)
    output, errors = both.communicate()
    assert both.returncode == 0, errors
    assert list(FIRST.parent.iterdir()) == [FIRST]
    assert_complete(FIRST)
    assert output.count("quantized model") == 1


def test_fits_that_start_together_share_no_folder_or_log(data):
    trainers = [L.Trainer(**CPU, logger=CSVLogger("."), log_every_n_steps=1) for _ in range(2)]
    phases = [make_biq(rounding_lr=rate) for rate in (0.1, 0.2)]
    # Lightning calls this hook before the logger of the first fit has written anything.
    phases[0].prepare_data = lambda: trainers[1].fit(phases[1], data.batches(1, 2))
    trainers[0].fit(phases[0], data)
    for number, rate in enumerate((0.1, 0.2)):
        folder = FIRST.with_name(f"version_{number}")
        assert phases[number].output.parent == folder
        assert max(logged(folder, "biq/lr")) == pytest.approx(rate)


def test_a_logger_whose_version_was_read_leaves_a_finished_fit_alone(data):
    trainers = [L.Trainer(**CPU, logger=CSVLogger("."), log_every_n_steps=1) for _ in range(2)]
    assert trainers[0].logger.log_dir == trainers[1].logger.log_dir
    trainers[0].fit(make_biq(), data)
    log = (FIRST / "metrics.csv").read_text()
    second = make_biq(rounding_lr=0.2)
    trainers[1].fit(second, data)
    assert (FIRST / "metrics.csv").read_text() == log
    assert max(logged(second.output.parent, "biq/lr")) == pytest.approx(0.2)


def test_the_choice_is_stored(cache):
    data = VideoMattingDataModule(**SMALL, cache_dir=cache)
    L.Trainer(**CPU, logger=CSVLogger(".")).fit(make_biq("W4A8", scale_lr=0.002), data)
    chosen = read_record(FIRST)["chosen"]
    for name, value in (("rounding_lr", 0.015), ("data.steps_per_epoch", 4)):
        assert chosen[name] == value
    assert not chosen.keys() & {"scale_lr", "data.height"}
    hparams = yaml.safe_load((FIRST / "hparams.yaml").read_text())
    assert (hparams["rounding_lr"], hparams["steps_per_epoch"]) == (0.015, 4)


# ---- all ways to fit -----------------------------------------------------------------------------


@pytest.mark.parametrize("bits", ["W8A8", "W4A4"])
def test_all_ways_to_fit_give_the_same_tensors(bits, cache, monkeypatch):
    use_tiny_parts(monkeypatch.setattr)
    file, short = FITS / f"biq_{bits.lower()}.yaml", {**SMALL, "cache_dir": str(cache)}
    model = TINY | ({"retrain_factor": 1} if bits == "W4A4" else {})
    options = {f"data.{name}": value for name, value in short.items()}
    options |= {f"model.{name}": value for name, value in model.items()}
    options |= {"data.steps_per_epoch": 2, "seed_everything": 3}
    options |= {"trainer.accelerator": "cpu", "trainer.limit_val_batches": 0}

    assert execute("fit --config", file, *flags(**options)) == 0
    loaded, data, trainer = load_fit(file, options)
    trainer.fit(loaded, data)
    cli = stock_cli(f"--config={file}", *flags(**options))
    cli.trainer.fit(cli.model, cli.datamodule)
    L.seed_everything(3)
    plain = BlockReconstructionModule(qconfig=bits, **model)
    L.Trainer(**CPU).fit(plain, VideoMattingDataModule(**short, steps_per_epoch=2))

    expected = load_file(Path("runs", file.stem, FIRST, "quantized.safetensors"))
    assert len({loaded.output, cli.model.output, plain.output}) == 3
    for phase in (loaded, cli.model, plain):
        torch.testing.assert_close(load_file(phase.output), expected, rtol=0, atol=0)


@pytest.mark.parametrize("file", sorted(FITS.glob("*.yaml")), ids=lambda file: file.stem)
def test_a_stock_cli_loads_each_file(file, data, official_weights):
    options = [] if file.stem == "slim" else flags("model.", **TINY)
    if file.stem.startswith("gac"):
        start = "runs/biq_w8a8" if file.stem == "gac_w8a8" else "runs/qdrop_w4a4"
        L.Trainer(**QUIET, default_root_dir=start).fit(make_biq(), data)
        options = []
    cli = stock_cli(f"--config={file}", *options, "--trainer.accelerator=cpu")
    stated = yaml.safe_load(file.read_text())
    assert stated["model"]["class_path"] == f"ptq4vm.phases.{type(cli.model).__name__}"
    assert Path(cli.trainer.default_root_dir) == Path("runs", file.stem)


# ---- GAC -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rounding", "lr", "scale_lr", "epochs"),
    [("adaround", 2.5e-3, 1e-2, 12), ("solved", 6e-4, 2.5e-3, 2)],
)
def test_gac_suits_its_start_and_ends_by_itself(rounding, lr, scale_lr, epochs, cache):
    data = make_data(cache, steps_per_epoch=1)
    network = tiny.TinyMatting().eval()  # its weights are in no file
    biq = BlockReconstructionModule(network, qconfig="W4A4", rounding=rounding)
    with pytest.raises(PTQ4VMError, match="Fit it first"):
        GACModule(biq)
    L.Trainer(**QUIET).fit(biq, data)
    gac, trainer = GACModule(biq), L.Trainer(**QUIET)
    trainer.fit(gac, data)
    assert gac.checkpoint == biq.output != gac.output
    assert (gac.settings.lr, gac.settings.scale_lr, trainer.global_step) == (lr, scale_lr, epochs)
    assert read_record(gac.output.parent)["chosen"]["max_epochs"] == epochs

    stated, trainer = GACModule(biq, lr=0.1, scale_lr=None), L.Trainer(**QUIET, max_epochs=1)
    trainer.fit(stated, data)
    assert (stated.settings.lr, stated.settings.scale_lr, trainer.global_step) == (0.1, None, 1)


def test_both_phases_log_their_learning_rate(data):
    def rates(phase, name, **options):
        logger = CSVLogger(".")
        L.Trainer(**QUIET | {"logger": logger}, log_every_n_steps=1, **options).fit(phase, data)
        return logged(Path(logger.log_dir), name)

    biq = make_biq(rounding_lr=0.2)
    assert rates(biq, "biq/lr") == pytest.approx([0.2, 0.1] * 3)  # a cosine in each block
    gac = GACModule(biq, lr=0.004, scale_lr=None, warmup_steps=None)
    assert rates(gac, "gac/lr", max_epochs=1) == pytest.approx([0.004, 0.002])


# ---- BIQ on a DataLoader -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sequences", "settings"),
    [
        (3, {"learn_scales": False, "rounding_lr": 0.0, "affine_lr": 0.0}),  # only the solver
        (1, {"retrain_factor": None}),
        (1, {"retrain_factor": 1}),
    ],
)
def test_biq_learns_from_a_dataloader_as_from_the_datamodule(
    sequences, settings, cache, monkeypatch
):
    use_tiny_parts(monkeypatch.setattr)
    data = make_data(cache, num_sequences=sequences)
    expected, phase = (make_biq("W4A4", **{"retrain_factor": None} | settings) for _ in range(2))
    L.Trainer(**QUIET).fit(expected, data)
    clips = torch.stack([data.calibration_set[index].src for index in range(sequences)])
    L.Trainer(**CPU).fit(phase, DataLoader(clips))
    assert read_record(phase.output.parent)["finished"]
    torch.testing.assert_close(load_file(phase.output), load_file(expected.output))


@pytest.mark.parametrize(
    ("clips", "message"),
    [(CLIPS[:, 0], "no time dimension"), ([CLIPS[0], CLIPS[1, :1]], "one shape")],
)
def test_biq_refuses_frames_without_time_and_clips_of_two_shapes(clips, message):
    with pytest.raises(PTQ4VMError, match=message):
        L.Trainer(**QUIET).fit(make_biq(), DataLoader(clips))

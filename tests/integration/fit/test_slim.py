"""Tests of the slim decoder as a fit, and of all that follows it, with RVM on small frames."""

import re
import shutil
from pathlib import Path

import lightning.pytorch as L
import pytest
import torch
from forked import Forked, ranks
from jobs import NEAREST, QUIET, SMALL, execute, flags, make_data, quantize, refused, write_clips
from lightning.pytorch.callbacks import ModelCheckpoint
from pretend_device import pretend_gpus

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model, read_header
from ptq4vm.models import create_model, weights_checksum
from ptq4vm.phases import BlockReconstructionModule, SlimModule
from ptq4vm.pipeline import QuantizeResult

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]


def fit(folder, cache, epochs=2, resume=None, **options):
    phase = SlimModule(output=folder / "slim.safetensors", crop=32)
    trainer = L.Trainer(**{**QUIET, "max_epochs": epochs, "default_root_dir": folder, **options})
    # At this size, RVM finds only people who fill the frame.
    data = make_data(cache, steps_per_epoch=3, settle=1, framing="center")
    trainer.fit(phase, data, ckpt_path=resume)
    return phase


@pytest.fixture(scope="module")
def fitted(tmp_path_factory, cache):
    folder = tmp_path_factory.mktemp("slim")
    every_step = ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=2)
    fit(folder, cache, callbacks=[every_step], enable_checkpointing=True)
    return folder


def test_the_decoder_learns_the_float_matte(fitted, cache, tmp_path):
    def difference(network):
        clip = longer.calibration.calibration_set[0].src[None]
        return (network.unroll(clip).pha - longer.teacher.unroll(clip).pha).abs().mean()

    longer = fit(tmp_path, cache, epochs=30)
    assert difference(longer.network) < 0.5 * difference(load_model(fitted / "slim.safetensors"))


def test_a_resumed_fit_gives_the_same_model(fitted, cache, tmp_path):
    fit(tmp_path, cache, resume=fitted / "step=4.ckpt")
    resumed, whole = (folder / "slim.safetensors" for folder in (tmp_path, fitted))
    assert resumed.read_bytes() == whole.read_bytes()


def test_a_checkpoint_of_the_fit_opens_as_module_and_as_model(fitted):
    expected = weights_checksum(load_model(fitted / "slim.safetensors"))
    assert weights_checksum(load_model(fitted / "step=6.ckpt")) == expected
    phase = SlimModule.load_from_checkpoint(fitted / "step=6.ckpt")
    assert (weights_checksum(phase.network), phase.hparams.crop) == (expected, 32)


def test_a_decoder_that_is_not_learned_is_not_scored(cache):
    with pytest.raises(PTQ4VMError, match="ckpt_path"):
        L.Trainer(**QUIET).test(SlimModule(), make_data(cache))


def test_another_float_model_is_refused(fitted):
    with pytest.raises(PTQ4VMError, match="weights official, not"):
        BlockReconstructionModule(create_model("rvm_mobilenetv3"), slim=fitted)


@pytest.mark.stress
def test_a_resumed_fit_keeps_its_slim_model(fitted, cache, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("slim/first").mkdir(parents=True)
    shutil.copy(fitted / "slim.safetensors", "slim/first")
    line = f"fit --config {NEAREST} --model.slim slim --model.qconfig.range_method minmax"
    data = flags("data.", **SMALL, cache_dir=cache, settle=1)
    assert execute(line, *data, "--trainer.max_steps=1", "--trainer.limit_val_batches=0") == 2
    fit(tmp_path / "slim/second", cache, epochs=1)
    for options, expected in (([], "second"), (["--ckpt_path=last"], "first")):
        capsys.readouterr()
        with pytest.raises(SystemExit, match="0"):
            execute(line, *data, *options, "--print_config")
        assert str(Path(expected, "slim.safetensors")) in capsys.readouterr().out


def fit_in_two_processes(folder, cache):
    phase = fit(folder, cache, devices=2, strategy="ddp")
    (folder / f"{phase.global_rank}.txt").write_text(weights_checksum(phase.network))


def test_two_processes_end_with_the_same_model(fitted, cache, tmp_path):
    both = Forked(ranks, 2, fit_in_two_processes, tmp_path, cache, folder=tmp_path)
    _, errors = both.communicate()
    assert both.returncode == 0, errors
    written = weights_checksum(load_model(tmp_path / "slim.safetensors"))
    assert (tmp_path / "0.txt").read_text() == (tmp_path / "1.txt").read_text() == written


@pytest.mark.stress
def test_the_three_shipped_fits_follow_each_other_on_a_gpu(cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = flags("data.", **SMALL, cache_dir=cache, settle=1, steps_per_epoch=1, num_workers=0)
    options = [*data, "--trainer.accelerator=gpu", "--trainer.limit_val_batches=0"]
    with pretend_gpus():
        assert execute("fit --config fit/slim.yaml --trainer.max_epochs 1", *options) == 0
        line = "fit --config fit/biq_w8a8.yaml --model.slim runs/slim"
        assert execute(line, *options) == 0
        line = "fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint runs/biq_w8a8"
        assert execute(line, "--trainer.max_epochs=1", *options) == 0
    header = read_header(next(Path("runs/gac_ofa_w4a4").rglob("quantized.safetensors")))
    assert header["arguments"]["widths"] == [80, 40, 16, 8]
    original = create_model("rvm_mobilenetv3", "official")
    assert header["float_model"]["checksum"] == weights_checksum(original)


@pytest.mark.usefixtures("_no_report")
def test_all_bits_of_a_recipe_start_from_one_slim_row(cache, tmp_path):
    nearest = {"model.qconfig.range_method": "minmax", "trainer.enable_checkpointing": False}
    rows = {
        "slim": {"config": "fit/slim.yaml", "options": {"trainer.max_epochs": 1}},
        "nearest": {"config": str(NEAREST), "start": "slim", "options": nearest},
    }
    data = make_data(cache, settle=1, framing="center")
    result = quantize(data, tmp_path / "run", None, rows=rows, bits=["W8A8", "W4A8"])
    assert len(list(result.folder.rglob("slim.safetensors"))) == 1
    for bits, path in result.checkpoints.items():
        network = load_model(path)
        assert (network.qconfig.bits, network.widths) == (bits, (80, 40, 16, 8))
        assert f"{bits.lower()}\n" in str(result)


@pytest.fixture(scope="module")
def run(tmp_path_factory, cache):
    folder = tmp_path_factory.mktemp("fast") / "run"
    line = "quantize --recipe fast --data builtin --data.steps_per_epoch 1"
    options = [*flags("data.", **SMALL, cache_dir=cache, settle=1), "--trainer.devices=1"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ptq4vm.quantizers.observers._STEPS", 2)
        patch.setattr("ptq4vm.pipeline.timing.measure_speed", lambda *_, **__: [])
        assert execute(line, *options, f"--output={folder}") == 0
    return folder


@pytest.mark.stress
def test_the_recipe_exports_a_slim_model_and_scores_it_against_the_original(run, tmp_path):
    assert load_model(run).widths == (80, 40, 16, 8)
    assert "<title>slim</title>" in (run / "report.html").read_text()
    original = weights_checksum(create_model("rvm_mobilenetv3", "official"))
    assert original in QuantizeResult(run).run.record["weights_checksum"]
    write_clips(tmp_path)
    clip = tmp_path / "clips/set/one/com"
    assert execute(f"matte {clip} --model {run} --alpha {tmp_path}/alpha.mp4") == 0


@pytest.mark.stress
def test_the_configuration_of_the_recipes_fit_gives_the_same_model(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fit = run / "w32a32/slim/lightning_logs/version_0"
    assert execute(f"fit --config {fit}/config.yaml --trainer.default_root_dir runs") == 0
    (again,) = Path("runs").rglob("slim.safetensors")
    assert again.read_bytes() == (fit / "slim.safetensors").read_bytes()


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_the_recipe_refuses_other_networks_before_any_work(capsys, tmp_path):
    line = f"quantize --recipe fast --data builtin --output {tmp_path}/run --trainer.devices 1"
    assert "Only RVM" in refused(capsys, line)
    assert not (tmp_path / "run").exists()


@pytest.mark.stress
def test_the_benchmark_writes_table_and_chart(run, script, document, tmp_path, monkeypatch):
    write_clips(tmp_path)
    page = document("results.md", "speed_and_error")
    (tmp_path / "clips").rename(tmp_path / "evaluation")
    for name in ("people", "held_out"):
        shutil.copytree(tmp_path / "judged" / "set" / "two" / "com", tmp_path / name / "clip")
    options = f"--root {tmp_path} --frames 2"
    benchmark = script("speed.speed_and_error", f"--w8a8 {run} --fast {run} {options}")
    monkeypatch.setattr(benchmark, "SIZE", (32, 48))
    monkeypatch.setattr(benchmark, "SIDES", (36, 24))
    benchmark.main()
    table = page.read_text()
    assert "| w8a8 | 36 | 1.00 | 1.00 | 1.00 | 1.00 | 1.00 |" in table
    assert re.search(
        r"\| fast \| 36 \| [\d.]+ \| 1.00 \| 1.00 \| 1.00 \| 1.00 \|", table
    )  # one model
    assert re.search(r"\| fast \| 24 \|( [\d.]+ \|){5}", table)
    assert (tmp_path / "images" / "speed_and_error.png").is_file()
    ramp = torch.arange(3).view(3, 1, 1).expand(3, 2, 2).numpy()
    errors = benchmark.errors((3 * ramp).astype("uint8"), ramp.astype("uint8"))
    assert errors["mad_to_float"] == pytest.approx([0, 2e3 / 255, 4e3 / 255])
    assert errors["dtssd_to_float"] == pytest.approx([2e2 / 255] * 2)


def test_commands_take_a_slim_model_or_say_how_to_quantize_it(fitted, tmp_path, capsys):
    write_clips(tmp_path)
    clips = tmp_path / "judged" / "set" / "two" / "com"
    assert execute(f"evaluate {fitted} --data {clips} --runtime pytorch") == 0
    assert "camera noise" in capsys.readouterr().out
    slim = fitted / "slim.safetensors"
    for line in (f"adapt {fitted} {clips}", f"quantize --model.weights {slim} --data builtin"):
        assert "--model.slim" in refused(capsys, line, "--output", tmp_path / "run")


def test_a_downsample_ratio_is_refused_before_any_work():
    with pytest.raises(PTQ4VMError, match="any ratio when it mattes"):
        SlimModule(downsample_ratio=0.25)

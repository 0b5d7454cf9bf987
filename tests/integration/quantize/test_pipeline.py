"""What a run of `quantize` leaves, and the commands and fits that use it."""

import csv
import html
import json
import shutil
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import torch
from jobs import QUIET, ROWS, SMALL, end_wandb, execute, flags, make_data, quantize, write_clips
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import Generator

from ptq4vm.calibration import make_teacher
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model, quantized_layers, read_header
from ptq4vm.models import create_model, weights_checksum
from ptq4vm.phases.gac import module as gac
from ptq4vm.pipeline import report_run
from ptq4vm.pipeline.report import build
from ptq4vm.results.run_folder import read_run
from ptq4vm.utils.terminal import format_number
from ptq4vm.video import open_frames

OPTIONS = {"model.qconfig.range_method": "minmax", "model.keep_better_start": False}
DATA = {"seq_length": 3, "height": 64, "width": 96, "eval_frames": 5, "eval_chunk": 3}


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    return tiny.save_weights(tmp_path_factory.mktemp("weights") / "tiny.safetensors")


@pytest.fixture(scope="module")
def go(weights, cache):
    """Return a function that quantizes the tiny network into a folder, with BIQ and GAC."""

    def run(folder, options=None, **arguments):
        data, options = make_data(cache, **DATA), OPTIONS | (options or {})
        return quantize(data, folder, "tiny", weights, ROWS, options, bits="W4A8", **arguments)

    return run


@pytest.fixture(scope="module")
def small(go, tmp_path_factory):
    return go(tmp_path_factory.mktemp("small") / "run")


def test_the_run_has_the_scores_of_its_fits_and_the_model_of_the_last(small):
    run = small.run
    assert [(row.name, row.plan) for row in run.rows] == [
        ("float", ""), ("biq", "W4A8"), ("gac", "W4A8")
    ]  # fmt: skip
    assert all(set(row.metrics) == {"mad", "mse", "grad", "conn", "dtssd"} for row in run.rows)
    for row in run.rows[1:]:
        fit = read_run(small.folder / "w4a8" / row.name / "lightning_logs/version_0")
        assert (row.metrics, row.fidelity) == (fit.rows[-1].metrics, fit.rows[-1].fidelity)
    assert small.checkpoints["W4A8"].read_bytes() == fit.checkpoint("W4A8").read_bytes()
    assert "data:image/webp" in small.report.read_text()


def test_commands_and_gac_take_the_folder_of_a_run(small, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_clips(tmp_path)
    run, clip = shutil.copytree(small.folder, "copy"), "clips/set/one/com"
    expected = weights_checksum(load_model(small.checkpoints["W4A8"]))
    assert weights_checksum(load_model(run)) == expected
    assert gac.GACModule(run).checkpoint.read_bytes() == small.checkpoints["W4A8"].read_bytes()

    assert execute(f"compare {run} --csv table.csv") == 0
    table = csv.DictReader(Path("table.csv").read_text().splitlines())
    compared = sorted(float(row["mad_to_float"]) for row in table)[-2:]
    scores = sorted(row.fidelity.mad for row in small.run.rows[1:])
    assert compared == pytest.approx(scores, rel=1e-3)
    assert execute(f"export {run} --size 32x48 --out model.onnx") == 0
    assert ExportedNetwork("model.onnx").description["bits"].startswith("W4A8")
    assert execute(f"matte {clip} --model {run} --alpha alpha/ --runtime pytorch") == 0
    assert len(list(Path("alpha").glob("*.png"))) == 3
    assert execute(f"evaluate {run} --data {clip} --runtime pytorch") == 0
    assert "camera noise" in capsys.readouterr().out
    Path(run, "report.html").unlink()
    assert execute(f"report {run}") == 0
    assert "data:image/webp" in Path(run, "report.html").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("official_weights", "_no_report")
@pytest.mark.stress
def test_both_phases_on_rvm(tmp_path, cache):
    data = make_data(cache, height=64, width=96)
    result = quantize(data, tmp_path / "run", None, rows=ROWS, options=OPTIONS, bits="W4A8")
    run = result.run
    assert all(len(row.metrics) == 5 for row in run.rows)
    assert run.rows[0].fidelity.mad < 0.01
    assert run.rows[1].cost.size_mb < 0.2 * run.rows[0].cost.size_mb
    layers = read_header(result.checkpoints["W4A8"])["layers"]
    assert "backbone.features.0.0" not in layers  # the first blocks stay in float
    assert layers["project_mat.conv"] == "W8A8"
    assert layers["aspp.aspp1.0"] == "W4A8"
    assert load_model(run.folder).unroll(torch.rand(1, 2, 3, 65, 49)).pha.shape == (1, 2, 1, 65, 49)


def test_the_fit_of_a_row_describes_itself(small, weights):
    fit = small.run.fits["W4A8", "gac"]
    assert fit.record["seed"] == 0
    assert weights_checksum(create_model("tiny", weights=weights)) in fit.record["weights_checksum"]
    assert fit.record["starts"][0]["versions"]["torch"] == torch.__version__.partition("+")[0]
    assert fit.record["starts"][0]["time"] <= fit.record["finished"]
    (frames,) = json.loads((fit.folder / "fit.frames.json").read_text()).values()
    row = fit.rows[-1]
    expected = {
        "mad": row.metrics["mad"],
        "dtssd": row.metrics["dtssd"],
        "mad_to_float": row.fidelity.mad,
        "dtssd_to_float": row.fidelity.dtssd,
    }
    for metric, mean in expected.items():
        assert len(frames[metric]) == 5
        assert sum(frames[metric]) / 5 == pytest.approx(mean, rel=1e-5)


def test_distances_to_float_stand_beside_that_by_camera_noise(small, weights, cache):
    network = create_model("tiny", weights=weights)
    data = make_data(cache, **DATA)
    data.attach(make_teacher(network))
    src = torch.cat([data.evaluation_set[index].src for index in range(2)])
    noisy = []
    for t, frame in enumerate(src):
        levels = torch.randint(-2, 3, frame.shape, generator=Generator().manual_seed(t))
        noisy.append((frame + levels / 255).clamp(0, 1))
    alpha = network.unroll(src[None]).pha[0]
    noisy_alpha = network.unroll(torch.stack(noisy)[None]).pha[0]
    distance = 1e3 * float((noisy_alpha - alpha).abs().mean())
    run = small.run
    assert run.noise.fidelity.mad == pytest.approx(distance, rel=0.02)  # mattes have 16 bits

    times = f"{format_number(run.rows[-1].fidelity.mad / run.noise.fidelity.mad)} times"
    assert times in str(small)
    assert "built-in clips: 1 of 4 clips, 5 of 25 frames" in str(small)
    assert times in html.unescape(small.report.read_text())


def test_the_report_is_made_again_from_the_folder(small, tmp_path, monkeypatch):
    result = small
    again, problem = report_run(result.folder, tmp_path / "again.html")
    assert problem is None
    # Float alpha is recomputed instead of read from its 16-bit cache, so the pictures may differ
    # by one level.
    text, _, _ = again.read_text().partition('id="pictures"')
    expected, _, _ = result.report.read_text().partition('id="pictures"')
    assert text == expected
    assert "builtin_test/0000" in text

    def moved(*_):
        raise PTQ4VMError("Expected clips, got none.")

    monkeypatch.setattr(build, "play_clips", moved)
    again, problem = report_run(result.folder, tmp_path / "again.html")
    assert problem == "Expected clips, got none."
    assert problem in again.read_text()


def test_global_calibration_wants_an_alpha_to_learn_from():
    with pytest.raises(PTQ4VMError, match="truth_weight or teacher_weight"):
        gac.GACModule(Path("not looked at"), truth_weight=0.0, teacher_weight=0.0)


def test_global_calibration_keeps_the_average_of_its_steps(small, cache, tmp_path, monkeypatch):
    shifts = []  # after each step
    final_shifts = []
    absorb = gac.GACModule.on_fit_end

    def shift(module):
        return quantized_layers(module.network)["head"].affine.shift.detach().clone()

    def end_step(module, *_):
        shifts.append(shift(module))

    def end_fit(module):
        final_shifts.append(shift(module))
        absorb(module)

    monkeypatch.setattr(gac.GACModule, "on_train_batch_end", end_step)
    monkeypatch.setattr(gac.GACModule, "on_fit_end", end_fit)
    phase = gac.GACModule(small.checkpoints["W4A8"], average=0.75)
    L.Trainer(**QUIET, max_epochs=2, default_root_dir=tmp_path).fit(phase, make_data(cache, **DATA))
    assert len(shifts) == 4
    average = shifts[0]
    for step in shifts[1:]:
        average = 0.75 * average + 0.25 * step
    assert not torch.equal(shifts[-1], average)
    torch.testing.assert_close(final_shifts[0], average)


@pytest.fixture
def fit_with(small, weights, cache, tmp_path, monkeypatch):
    """Return a function that runs global calibration through `fit` with a logger."""
    monkeypatch.chdir(tmp_path)
    configs = Path(__file__).parents[3] / "lightning_configs"

    def fit(logger):
        model = {"checkpoint": small.folder, "weights": weights, "keep_better_start": False,
                 "output": tmp_path / "gac.safetensors"}  # fmt: skip
        # One clip is one batch. limit_val_batches would do too, but where Optional[Union[float,
        # int]] was evaluated before Lightning's Optional[Union[int, float]], typing's cache makes
        # them one, and jsonargparse takes 1 for 1.0, all batches.
        data = {"num_sequences": 2, "seq_length": 3, "height": 64, "width": 96, "eval_clips": 1,
                "steps_per_epoch": 2, "cache_dir": cache}  # fmt: skip
        line = f"fit --config={configs}/demo/gac.yaml --config={configs}/logger/{logger} "
        line += "--trainer.max_epochs=1 --trainer.val_check_interval=1.0 --trainer.accelerator=cpu"
        more = flags("model.init_args.", **model) + flags("data.", **data)
        assert execute(line, *more) == 0

    return fit


def test_a_fit_is_tracked_by_weights_and_biases_offline(fit_with, tmp_path):
    fit_with("wandb.yaml")
    end_wandb()
    assert list((tmp_path / "runs" / "wandb").glob("offline-run-*/*.wandb"))
    media = next((tmp_path / "runs" / "wandb").glob("offline-run-*/files/media"))
    assert list(media.glob("images/val/alpha/**/*.png"))
    video, _ = media.glob("videos/val/video/**/*.mp4")  # before and after the steps
    frame = next(iter(open_frames(video)))
    assert frame.shape[1] == 4 * 96  # source, float, quantized and their difference
    assert load_model(tmp_path / "gac.safetensors").name == "tiny"


def test_a_fit_is_tracked_by_tensorboard(fit_with, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("ptq4vm.utils.progress.LINE_SECONDS", 0)
    fit_with("tensorboard.yaml")
    output = capsys.readouterr().out
    assert "drawing sequences" in output
    assert "calibration sequences" in output
    (folder,) = (tmp_path / "runs" / "tensorboard").iterdir()
    events = EventAccumulator(str(folder)).Reload().Tags()
    names = {f"calibration/{name}" for name in ("activation range, log2", "gamma", "beta")}
    assert set(events["histograms"]) == names
    assert events["images"] == ["val/alpha/clip_0", "calibration/sheet", "result/alpha/worst"]
    assert {"gac/loss", "val/mad"} <= set(events["scalars"])


def test_sensitivity_as_a_user_calls_it(tmp_path, capsys, weights, cache):
    line = f"sensitivity tiny --weights={weights} --output={tmp_path}/out --sequences=1 "
    line += "--bits=w4a8 --device=cpu --qconfig.range_method=minmax"
    assert execute(line, *flags("data.", **{**SMALL, "cache_dir": cache})) == 0
    assert "sensitive to W4A8" in capsys.readouterr().out
    content = json.loads((tmp_path / "out" / "sensitivity.json").read_text())
    assert len(content["layers"]) == 4
    assert sum(layer["macs_share"] for layer in content["layers"]) == pytest.approx(1.0)
    assert all(set(layer["errors"]["W4A8"]) == {"mad", "dtssd"} for layer in content["layers"])
    assert (tmp_path / "out" / "sensitivity.png").stat().st_size > 10_000


@pytest.mark.usefixtures("_no_report")
def test_what_is_calibrated_for_a_target_is_what_it_runs(tmp_path, go):
    """Quantize for ONNX Runtime, export, and execute the graph with integer kernels."""
    network = load_model(go(tmp_path / "run", target="onnxruntime").folder)
    assert network.target == "onnxruntime"
    options = ExportOptions(target="onnxruntime")
    exported = export(network, 64, 96, tmp_path / "q.onnx", options)
    assert "executes 2 of 4 layers as int8" in exported.storage

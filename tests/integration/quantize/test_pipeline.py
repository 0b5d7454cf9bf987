"""Tests of the quantization pipeline on tiny built-in data."""

import html
import json
import re
from pathlib import Path

import pytest
import tiny
import torch
from jobs import SMALL, end_wandb, execute, flags, make_data, quantize
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import Generator

from ptq4vm.calibration import make_teacher, sensitivity
from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.deploy import ExportOptions, export
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model, quantized_layers, read_header
from ptq4vm.models import create_model, weights_checksum
from ptq4vm.phases.biq import module as block_reconstruction
from ptq4vm.phases.callbacks import ResultLog
from ptq4vm.phases.gac import module as gac
from ptq4vm.phases.loggers import WandbPictureLogger
from ptq4vm.pipeline import DEFAULT_ROWS, Method
from ptq4vm.pipeline.run import report
from ptq4vm.pipeline.run.report import report_run
from ptq4vm.quantizers import QConfig
from ptq4vm.reporting.tables import format_number
from ptq4vm.video import open_frames

OPTIONS = {
    "bits": ["W4A8"],
    "qconfig": QConfig(range_method="minmax", depthwise_granularity="per_channel"),
    "gac": {"feature_weight": 0.5, "weight_lr": 1e-3, "window": 2},
    "block_steps": 2, "gac_epochs": 2, "trainer": {"accelerator": "cpu"},
}  # fmt: skip
DATA = {"seq_length": 3, "height": 64, "width": 96, "eval_frames": 5, "eval_chunk": 3}
PHASES = {name: DEFAULT_ROWS[name] for name in ("biq", "ofa")}


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    return tiny.save_weights(tmp_path_factory.mktemp("weights") / "tiny.safetensors")


@pytest.fixture(scope="module")
def go(weights, cache):
    """Return a function that quantizes the tiny network into a folder."""
    return lambda folder, **options: quantize(
        make_data(cache, **DATA), folder, "tiny", str(weights), **{**OPTIONS, **options}
    )


@pytest.fixture(scope="module")
def small(go, tmp_path_factory):
    """Quantize the tiny network, with TensorBoard's events beside the run folder."""
    folder = tmp_path_factory.mktemp("small")
    logger = TensorBoardLogger(folder, name="events", version="")
    trainer = {**OPTIONS["trainer"], "logger": logger, "log_every_n_steps": 1}
    return go(folder / "run", trainer=trainer)


def test_each_row_has_curves_and_scores_of_its_own(small):
    events = EventAccumulator(str(small.folder.parent / "events")).Reload()
    biq = events.Scalars("w4a8/biq/biq/rec")
    gac, ofa = (events.Scalars(f"w4a8/{row}/gac/loss") for row in ("gac", "ofa"))
    for curve in (biq, gac, ofa):
        steps = [event.step for event in curve]
        assert steps == list(range(len(steps)))
        assert len(steps) > 1
    results = events.Scalars("result/mad_to_float")  # all are known before the export
    results.sort(key=lambda event: event.step)  # of several files, which are read by name
    distances = [row.fidelity.mad for row in small.rows[1:]]
    assert [event.value for event in results] == pytest.approx(distances)
    assert events.Scalars("w4a8/ofa/mad_to_float")[0].value == pytest.approx(distances[-1])
    assert not {"gac/loss", "biq/rec"} & set(events.Tags()["scalars"])


def test_rows_and_files(small):
    names = ["float", "round to nearest", "BIQ", "BIQ + GAC", "BIQ + GAC + OFA"]
    assert [row.name for row in small.rows] == names
    assert all(set(row.metrics) == {"mad", "mse", "grad", "conn", "dtssd"} for row in small.rows)
    assert all(row.fidelity.mad >= 0 and row.fidelity.dtssd >= 0 for row in small.rows)
    assert small.rows[0].fidelity.mad < 0.01
    assert all(row.cost.minutes > 0 and row.cost.peak_gb > 0 for row in small.rows[1:])
    assert [(row.method, row.plan) for row in small.rows] == [
        ("float", ""), ("rtn", "W4A8"), ("biq", "W4A8"), ("gac", "W4A8"), ("ofa", "W4A8")
    ]  # fmt: skip
    assert small.pictures.stat().st_size > 10_000
    assert len(json.loads(small.metrics.read_text())["rows"]) == 5
    assert "data:image/webp" in small.report.read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("official_weights", "_no_report")
@pytest.mark.stress
def test_both_phases_on_rvm(tmp_path, cache):
    data = make_data(cache, height=64, width=96)
    options = {**OPTIONS, "block_steps": 1, "gac_epochs": 1}
    run = quantize(data, tmp_path / "run", rows=PHASES, **options)
    assert all(len(row.metrics) == 5 for row in run.rows)
    assert run.rows[0].fidelity.mad < 0.01
    assert run.rows[1].cost.size_mb < 0.2 * run.rows[0].cost.size_mb
    layers = read_header(run.checkpoints["W4A8"])["layers"]
    assert layers["backbone.features.0.0"] == layers["project_mat.conv"] == "W8A8"
    assert layers["aspp.aspp1.0"] == "W4A8"
    assert load_model(run.folder).unroll(torch.rand(1, 2, 3, 65, 49)).pha.shape == (1, 2, 1, 65, 49)


def test_the_run_folder_describes_itself(small, weights):
    result = small
    record = json.loads((result.folder / "run.json").read_text())
    assert record["seed"] == 0
    assert record["weights_checksum"] == weights_checksum(create_model("tiny", weights=weights))
    assert record["starts"][0]["versions"]["torch"] == torch.__version__.partition("+")[0]
    assert record["starts"][0]["time"] <= record["finished"]
    assert record["data"]["sources"] == [{"source": "Builtin"}]  # without photographs
    log = (result.folder / "log.txt").read_text()
    assert "W32A32: scoring float\n" in log
    assert "W4A8: scoring BIQ + GAC\n" in log
    names = ["float", "w4a8/rtn", "w4a8/biq", "w4a8/gac", "w4a8/ofa"]
    for name, row in zip(names, result.rows, strict=True):
        (frames,) = json.loads((result.folder / f"{name}.frames.json").read_text()).values()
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
    assert small.noise.fidelity.mad == pytest.approx(distance, rel=0.02)  # mattes have 16 bits

    ratio = small.rows[-1].fidelity.mad / small.noise.fidelity.mad
    times = f"{format_number(ratio)} times"
    *_, sentence, _, caption = small.table.read_text(encoding="utf-8").splitlines()
    assert times in sentence
    assert caption.startswith("Scored on built-in clips: 1 of 4 clips, 5 of 25 frames")
    assert times in html.unescape(small.report.read_text())
    meta = json.loads(small.metrics.read_text())["meta"]
    assert meta["noise"]["fidelity"] == small.noise.fidelity._asdict()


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

    monkeypatch.setattr(report, "play_clips", moved)
    again, problem = report_run(result.folder, tmp_path / "again.html")
    assert problem == "Expected clips, got none."
    assert problem in again.read_text()


def test_a_second_run_does_nothing_again(small, go, monkeypatch):
    monkeypatch.setattr(block_reconstruction.BlockReconstructionModule, "training_step", None)
    for name in ("run.json", "log.txt", "report.html", "noise.json", "w4a8/biq.frames.json"):
        (small.folder / name).unlink()  # older versions did not write these
    again = go(small.folder)
    # Times camera noise follows from the values by frame.
    rows = [row._replace(noise_ratio=None) if row.method == "biq" else row for row in small.rows]
    assert (again.rows, again.noise) == (rows, small.noise)
    assert again.rows[-1].noise_ratio > 0
    assert again.report.is_file()
    assert len(json.loads((small.folder / "run.json").read_text())["starts"]) == 1


def test_another_configuration_in_the_same_folder_is_refused(small, go):
    with pytest.raises(PTQ4VMError, match="block_steps: 2 there, 3 now"):
        go(small.folder, block_steps=3)


def test_a_mistake_claims_no_folder(tmp_path):
    data = VideoMattingDataModule(source=Videos(), root=tmp_path, cache_dir=tmp_path)
    with pytest.raises(PTQ4VMError, match="user_clips"):
        quantize(data, tmp_path / "run", weights="official")
    assert not (tmp_path / "run").exists()


def test_other_precisions_are_refused(tmp_path, go):
    with pytest.raises(PTQ4VMError, match="precision bf16-mixed"):
        go(tmp_path / "run", trainer={"precision": "bf16-mixed"})


def test_global_calibration_wants_an_alpha_to_learn_from():
    with pytest.raises(PTQ4VMError, match="truth_weight or teacher_weight"):
        gac.GACModule(Path("not looked at"), truth_weight=0.0, teacher_weight=0.0)


@pytest.mark.usefixtures("_no_report")
def test_global_calibration_keeps_the_average_of_its_steps(tmp_path, go, monkeypatch):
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
    rows = {"biq": Method("BIQ"), "ours": Method("ours", start="biq", options={"average": 0.75})}
    go(tmp_path / "run", rows=rows)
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
        model = {"checkpoint": small.folder / "w4a8" / "biq.safetensors", "weights": weights,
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
    (video,) = media.glob("videos/val/video/**/*.mp4")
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
    assert events["images"] == [
        "calibration/sheet",
        "val/alpha/builtin_test/0000",
        "result/alpha/worst",
    ]
    assert {"gac/loss", "val/mad"} <= set(events["scalars"])


def test_a_run_hands_its_results_to_weights_and_biases(small, go, tmp_path):
    logger = WandbPictureLogger(save_dir=tmp_path, offline=True, log_pictures=True)
    trainer = {**OPTIONS["trainer"], "logger": logger, "callbacks": [ResultLog()]}
    result = go(small.folder, trainer=trainer)
    summary = logger.experiment.summary
    assert summary["result/mad"] == result.rows[-1].metrics["mad"]
    assert summary["result/mad_to_float"] == result.rows[-1].fidelity.mad
    assert logger.experiment.config["network"] == "tiny"
    end_wandb()
    media = next(tmp_path.glob("wandb/offline-run-*/files/media"))
    assert list(media.glob("html/report*.html"))
    assert list(media.glob("images/pictures*.png"))
    table = json.loads(next(media.glob("table/table*.json")).read_text())
    columns = dict(zip(table["columns"], zip(*table["data"], strict=True), strict=True))
    assert columns["name"] == tuple(row.name for row in result.rows)
    assert columns["mad_to_float"] == tuple(row.fidelity.mad for row in result.rows)


@pytest.mark.usefixtures("_no_report")
def test_mixed_precision_is_chosen_once_and_said_in_the_table(tmp_path, go, monkeypatch):
    trainer = {**OPTIONS["trainer"], "logger": CSVLogger(tmp_path, name="own")}
    options = {"bits": ["auto"], "budget": 0.15, "trainer": trainer, "rows": {"biq": Method("BIQ")}}
    result = go(tmp_path / "run", **options)

    header = read_header(result.checkpoints["auto"])
    changed = {name: bits for name, bits in header["layers"].items() if bits != "W4A4"}
    fixed = {"encoder.0": "W8A8", "head": "W8A8"}
    assert changed == {**fixed, **header["qconfig"]["layer_bits"]}
    assert len(changed) > 2
    label = r"W4A4 mixed \(\d\.\d bits/weight(?:, A\d\.\d)?\)"
    assert all(re.fullmatch(label, row.bits) for row in result.rows[1:])
    # The report's losses are logged in addition to the user's own logger.
    assert list((tmp_path / "own").glob("*/metrics.csv"))
    assert (tmp_path / "run" / "auto" / "biq" / "version_0" / "metrics.csv").is_file()
    layers = json.loads((tmp_path / "run" / "auto" / "sensitivity.json").read_text())["layers"]
    assert [set(layer["errors"]) for layer in layers] == [{"W3A4", "W4A4", "W4A8", "W8A8"}] * 4
    bit_operations = []
    for layer_bits in (changed, fixed):
        total = 0
        for layer in layers:
            bits = layer_bits.get(layer["name"], "W4A4")
            total += layer["macs"] * int(bits[1]) * int(bits[3])
        bit_operations.append(total)
    assert bit_operations[0] <= 1.15 * bit_operations[1]

    monkeypatch.setattr(sensitivity, "quantize_network", None)
    assert go(tmp_path / "run", **options).rows == result.rows
    with pytest.raises(PTQ4VMError, match=r"budget: 0.15 there, 0.2 now"):
        go(tmp_path / "run", **{**options, "budget": 0.2})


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
    with pytest.raises(PTQ4VMError, match=r"depthwise_granularity.* per_tensor"):
        go(tmp_path / "run", target="onnxruntime")
    qconfig = QConfig(range_method="minmax")
    options = {"target": "onnxruntime", "qconfig": qconfig, "rows": PHASES}
    network = load_model(go(tmp_path / "run", **options).folder)
    assert network.qconfig.placement == "full"
    assert network.qconfig.depthwise_granularity == "per_tensor"
    options = ExportOptions(target="onnxruntime")
    exported = export(network, 64, 96, tmp_path / "q.onnx", options, tolerance=2e-3)
    layers = quantized_layers(network).values()
    executed = int(re.search(r"executes (\d) of 4 layers as int8", exported.storage)[1])
    assert executed >= sum(layer.output_quantizer is not None for layer in layers) > 1
    with pytest.raises(PTQ4VMError, match="nowhere"):
        go(tmp_path / "other", target="nowhere")
    assert not (tmp_path / "other").exists()

"""Tests of `ptq4vm export`, `evaluate` and `matte`."""

import functools
import json
import shutil

import cv2
import numpy as np
import pytest
import tiny
import torch
from jobs import execute, make_data, quantize, refused
from safetensors.torch import save_file
from skimage.data import astronaut

from ptq4vm.deploy import ExportedNetwork, export, export_onnx, measure_parity
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model, quantize_network, quantized_layers
from ptq4vm.metrics import mad
from ptq4vm.models import create_model
from ptq4vm.quantizers import QConfig, activation_quantizers, observing
from ptq4vm.settings.targets import find_target
from ptq4vm.video import open_frames, open_writer
from ptq4vm.video.images import read_image

pytestmark = pytest.mark.usefixtures("_tiny_for_rvm")


@pytest.fixture
def tree(tmp_path):
    """Write two clips of three frames in RVM's evaluation layout."""
    frame = cv2.resize(astronaut(), (96, 80))
    for clip in ("0000", "0001"):
        for kind in ("com", "pha", "fgr"):
            folder = tmp_path / "tree" / "set" / clip / kind
            folder.mkdir(parents=True)
            for t in range(3):
                image = np.roll(frame, t, 1)
                image = image[..., 1] // 128 * 255 if kind == "pha" else image[..., ::-1]
                cv2.imwrite(str(folder / f"frame_{t + 1}.png"), image)
    return tmp_path / "tree"


@pytest.fixture
def scored(tree, tmp_path):
    """Return a function that scores a network on the tree and reads the results."""

    def score(model, more=""):
        line = f"evaluate {model} --data {tree} --json {tmp_path}/m.json --accelerator cpu {more}"
        assert execute(line) == 0
        return json.loads((tmp_path / "m.json").read_text())

    return score


def test_evaluate_writes_metrics_and_the_mattes_it_scored(scored, tree, tmp_path):
    alpha = tmp_path / "alpha"
    results = scored("rvm_mobilenetv3", f"--alpha {alpha} --frames 3")
    (row,) = results["rows"]
    about = results["meta"]
    assert about["settings"]["eval_frames"] == 3  # which changes figures, as do the next ones
    assert about["scored_clips"]
    assert about["weights_checksum"]
    assert about["start"]["versions"]["ptq4vm"]
    paths = sorted(path.relative_to(alpha) for path in alpha.rglob("*.png"))
    names = [f"set/{clip}/pha/frame_{t}.png" for clip in ("0000", "0001") for t in (1, 2, 3)]
    assert [str(path) for path in paths] == names
    errors = []
    for path in paths:
        matte = cv2.imread(str(alpha / path), cv2.IMREAD_GRAYSCALE) / 255.0
        truth = cv2.imread(str(tree / path), cv2.IMREAD_GRAYSCALE) / 255.0
        errors.append(np.abs(matte - truth).mean() * 1e3)
    # Mattes are rounded to 8 bits, not truncated: the error is at most half a step.
    assert row["metrics"]["mad"] == pytest.approx(np.mean(errors), abs=0.5 / 255 * 1e3)
    # What the network costs doesn't depend on where it was scored.
    (openvino_row,) = scored("rvm_mobilenetv3", "--runtime openvino")["rows"]
    assert {**openvino_row, "metrics": row["metrics"]} == row
    assert openvino_row["metrics"]["mad"] == pytest.approx(row["metrics"]["mad"], abs=0.1)


def test_suite_scores_the_data_sets_that_are_there(tree, tmp_path, capsys):
    suite = tmp_path / "suite"
    for name in (
        "videomatte_512x288/videomatte_static", "videomatte_512x288/videomatte_motion",
        "d646_512x512/d646_static", "crgnn_512x288/crgnn_real",
    ):  # fmt: skip
        shutil.copytree(tree / "set", suite / name)
    for clip in (suite / "crgnn_512x288" / "crgnn_real").iterdir():
        (clip / "pha").rename(clip / "annotated")
        (clip / "annotated" / "frame_2.png").unlink()
    line = f"evaluate rvm_mobilenetv3 --suite rvm_lr --accelerator cpu --json {tmp_path}/m.json "
    line += f"--alpha {tmp_path}/alpha --data {suite}"
    assert execute(line) == 0
    assert "not found   aim_512x512" in capsys.readouterr().out
    results = json.loads((tmp_path / "m.json").read_text())
    rows = {row["name"]: row["metrics"] for row in results["rows"]}
    assert list(rows) == [
        "videomatte_512x288/videomatte_motion", "videomatte_512x288/videomatte_static",
        "d646_512x512/d646_static", "crgnn_512x288/crgnn_real",
        "videomatte_512x288", "d646_512x512", "crgnn_512x288",
    ]  # fmt: skip
    first, same, _, real, *_, total = rows.values()
    assert first == same != real == total
    assert results["meta"]["conditions"]["crgnn_512x288"]["scored"]["frames"] == 4
    assert set(real) == {"mad", "mse", "grad", "conn", "dtssd"}
    conditions = results["meta"]["conditions"]["d646_512x512/d646_static"]
    assert (conditions["protocol"], conditions["downsample_ratio"]) == ("lr", 1.0)
    mattes = tmp_path / "alpha" / "crgnn_512x288" / "crgnn_real" / "0000" / "pha"
    assert len(list(mattes.iterdir())) == 3
    message = refused(capsys, line.replace("rvm_lr", "rvm_hr"))
    assert "videomatte_1920x1080, d646_2048x2048" in message


def test_protocol(scored):
    metrics = {}
    for protocol in ("lr", "hr"):
        results = scored("rvm_mobilenetv3", f"--protocol {protocol} --clips 1 --frames 2")
        assert results["meta"]["protocol"] == protocol
        metrics[protocol] = results["rows"][0]["metrics"]
    assert metrics["lr"].keys() - metrics["hr"].keys() == {"conn"}
    assert metrics["lr"]["mad"] == metrics["hr"]["mad"]


def test_videos_are_scored_by_the_distance_to_float(tree, tmp_path, monkeypatch, capsys, cache):
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    # Weights of its own: the shared cache notes where other tests have the usual ones.
    weights = tmp_path / "tiny.safetensors"
    torch.manual_seed(123)
    save_file(tiny.TinyMatting().state_dict(), weights)
    run = quantize(make_data(cache), tmp_path / "run", "tiny", weights, recipe="nearest").folder

    frames = [read_image(path) for path in sorted((tree / "set" / "0000" / "com").iterdir())]
    video = tmp_path / "videos" / "b [1].mkv"
    wide = tmp_path / "videos" / "a.mkv"
    for path, height in ((video, 80), (wide, 48)):
        with open_writer(path, (height, 96)) as writer:
            for frame in frames:
                writer.write(np.ascontiguousarray(frame[:height]))

    line = f"evaluate {run} --json {tmp_path}/m.json --accelerator cpu --runtime pytorch --data"
    results = []
    for place in (video, wide, video.parent, tree):
        assert execute(line, place) == 0
        assert "camera noise" in " ".join(capsys.readouterr().out.split())
        results.append(json.loads((tmp_path / "m.json").read_text()))
    assert results[0]["meta"]["noise"]["fidelity"]["mad"] > 0
    video_row, wide_row, folder_row, tree_row = (result["rows"][0] for result in results)
    assert not video_row["metrics"]
    assert set(tree_row["metrics"]) == {"mad", "mse", "grad", "conn", "dtssd"}
    # Each keeps its own proportions.
    mean_distance = (video_row["fidelity"]["mad"] + wide_row["fidelity"]["mad"]) / 2
    assert folder_row["fidelity"]["mad"] == pytest.approx(mean_distance, rel=1e-5)

    src = torch.from_numpy(np.stack(list(open_frames(video)))).permute(0, 3, 1, 2)[None] / 255
    alpha = load_model(run).unroll(src).pha[0]
    float_alpha = create_model("tiny", weights=weights).unroll(src).pha[0]
    distance = float(mad(alpha, float_alpha).mean())
    assert video_row["fidelity"]["mad"] == pytest.approx(distance, rel=0.01)

    # Without the float network, true alpha is all there is to score against.
    weights.unlink()
    assert execute(line, tree) == 0
    assert "not compared with the float network" in " ".join(capsys.readouterr().out.split())
    assert "Put their file back" in refused(capsys, line, video)


def test_an_exported_network_is_scored_and_matted_with(scored, tree, tmp_path, capsys):
    graph = tmp_path / "float.onnx"
    frames = tree / "set" / "0000" / "com"
    line = f"export rvm_mobilenetv3 --bits 32 --size 80x96 --out {graph} --clip {frames}"
    assert execute(f"{line} --target onnxruntime") == 0
    output = capsys.readouterr().out
    assert "stored at 32 bits" in output
    assert "onnxruntime executes 0 of 4 layers as int8" in output
    assert "30 frames in onnxruntime" in output

    network_row = scored("rvm_mobilenetv3", "--threads 1")["rows"][0]
    graph_row = scored(graph, "--threads 1")["rows"][0]
    assert graph_row["metrics"] == pytest.approx(network_row["metrics"], rel=1e-3)
    assert graph_row["bits"] == "W32A32"

    line = f"matte {frames} --model {graph} --alpha {tmp_path}/alpha"
    over = tmp_path / "over.mp4"
    assert execute(f"{line} --composite {over} --background green") == 0
    assert len(list((tmp_path / "alpha").glob("*.png"))) == 3
    assert over.stat().st_size > 500
    assert "3 frames, 0 cuts found" in capsys.readouterr().out

    cuts = tmp_path / "cuts.txt"
    cuts.write_text("2\n")
    assert execute(f"{line} --cuts {cuts}") == 0
    assert "3 frames, 1 cut\n" in capsys.readouterr().out
    cuts.write_text("soon\n")
    assert "'soon'" in refused(capsys, f"{line} --cuts {cuts}")


def test_all_quantized_layers_of_rvm_run_as_integers(random_rvm, tmp_path):
    qconfig = find_target("openvino").fit(QConfig(range_method="minmax"))
    network = quantize_network(random_rvm, qconfig)
    network.downsample_ratio = 0.5  # the refiner's seven layers stay float
    src = torch.rand(2, 3, 64, 96)
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(src[None])
    for layer in quantized_layers(network).values():
        layer.fix_()
    exported = ExportedNetwork(export_onnx(network, 64, 96, tmp_path / "q.onnx"))
    assert exported.layers == {"int8": 81, "float32": 7}  # three layers are split in halves
    assert measure_parity(network, exported, src).mean < 2e-3


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ("--size 80", "HEIGHTxWIDTH"),
        ("--size 0x0", "0 x 0 pixels"),
        ("--size 999999x999999", "1 to 16384 pixels"),
        ("--opset 7", "opset from 13 to 20"),
        ("--clip nowhere.mp4", "nowhere.mp4 does not exist"),
        ("--out file/q.onnx", "Can't write file"),
        ("--out .", "is a folder"),
        ("--downsample_ratio 1.5", "ratio in (0, 1]"),
        ("--frames 29", "at least 30 frames"),
    ],
)
def test_mistakes_are_found_before_any_work(changed, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("in the way")
    work = [
        "deploy.checked_export.require_parity",
        "deploy.checked_export.export_onnx",
        "deploy.checked_export._frames",
    ]
    if "ratio" not in changed:
        work.append("graph.load_model")
    for name in work:
        monkeypatch.setattr(f"ptq4vm.{name}", lambda *_: pytest.fail("work was done"))
    line = f"export rvm_mobilenetv3 --size 64x64 --out q.onnx {changed}"
    assert message in refused(capsys, line)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_a_network_for_another_target_is_refused_before_any_work(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "ptq4vm.deploy.checked_export._frames", lambda *_: pytest.fail("frames were made")
    )
    network = quantize_network(tiny.TinyMatting().eval(), QConfig(bits="W8A8", placement="full"))
    for layer in quantized_layers(network).values():
        layer.fix_()
        for quantizer in layer.activation_quantizers:
            quantizer.ready.fill_(True)
    network.qconfig = QConfig(bits="W8A8", placement="paper")
    with pytest.raises(PTQ4VMError, match="placement is paper"):
        export(network, 64, 64, tmp_path / "q.onnx")


@pytest.mark.parametrize(
    ("option", "expected"), [("", 512 / 1920), ("--downsample_ratio 0.5", 0.5)]
)
def test_the_ratio_that_is_baked_in_is_chosen(option, expected, tmp_path, monkeypatch, capsys):
    exported = []
    monkeypatch.setattr("ptq4vm.graph.load_model", lambda *_: create_model("rvm_mobilenetv3"))

    @functools.wraps(export)
    def stop(network, height, width, *_, **__):
        exported.append((network.downsample_ratio, height, width))
        raise PTQ4VMError("enough")

    monkeypatch.setattr("ptq4vm.deploy.export", stop)
    line = f"export rvm_mobilenetv3 --size 1080x1920 --out {tmp_path}/q.onnx {option}"
    assert "enough" in refused(capsys, line)
    assert exported == [(pytest.approx(expected), 1080, 1920)]

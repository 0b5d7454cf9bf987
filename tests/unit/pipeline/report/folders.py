"""Run folders of ``ptq4vm quantize`` with synthetic results."""

import json

import torch

from ptq4vm.pipeline.report.layers import Layer, Signal
from ptq4vm.pipeline.report.page import LayerReport, PlayedClip
from ptq4vm.results.rows import Cost, Fidelity, ResultRow, write_metrics

ROWS = {"biq": "BIQ", "ofa": "BIQ + <GAC>"}
CLIPS = ("set/clip one", "set/two </script>")
FRAMES = 6


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))


def write_run(folder, bits=("W8A8", "W4A8"), finished=True, mad=5.0, seed=0, **others):
    """Write the folder of a run with two rows per bit width and return it; others are settings."""
    rows = {
        name: {"title": title, "start": None, "options": {}, "qconfig": {}}
        for name, title in ROWS.items()
    }
    data = {
        "seed": seed,
        "root": "/nowhere",
        "size": [64, 96],
        "evaluation": None,
        "eval_clips": 1,
        "eval_frames": 5,
    }
    settings = {
        "network": "rvm_mobilenetv3",
        "weights": "official",
        "downsample_ratio": 1.0,
        "target": None,
        "bits": list(bits),
        "rows": rows,
        "data": data,
        **others,
    }
    write(folder / "settings.json", settings)
    start = {
        "time": "2026-01-02T03:04:05+00:00",
        "git": None,
        "machine": "a machine",
        "versions": {"torch": "2.7"},
    }
    record = {"starts": [start], "seed": seed, "weights_checksum": "0123456789abcdef"}
    write(folder / "run.json", record)
    if finished:
        write_results(folder, bits, mad)
    return folder


def write_results(folder, bits, mad):
    """Write the results of a finished run: MAD grows by 1 from row to row."""
    cost = Cost(14.9, 1e12)
    same = Fidelity(0.0, 0.0)
    table = [ResultRow("float", "W32A32", "", metrics(mad), cost, same, method="float")]
    write_frames(folder / "float", mad)
    for plan in bits:
        for name, title in ROWS.items():
            number = len(table)
            row = ResultRow(
                title,
                plan,
                "deploy",
                metrics(mad + number),
                Cost(3.9, 6e10),
                Fidelity(1.0 * number, 0.5),
                method=name,
                plan=plan,
            )
            table.append(row)
            write_frames(folder / plan.lower() / name, mad + number)
        log = folder / plan.lower() / "biq" / "version_0" / "metrics.csv"
        log.parent.mkdir(parents=True)
        lines = ("biq/block,biq/hard,biq/nearest,step", ",,,9", "0.0,0.1,0.4,10", "1.0,2.0,30.0,20")
        log.write_text("\n".join(lines))
        log = folder / plan.lower() / "ofa" / "version_3" / "metrics.csv"
        log.parent.mkdir(parents=True)
        log.write_text("epoch,gac/loss,step\n0,0.5,9\n0,0.25,19\n")
    write_metrics(folder / "metrics.json", table, {})


def metrics(mad):
    return {"mad": mad, "mse": 1.0, "grad": 0.1, "conn": 0.1, "dtssd": mad / 2}


def write_frames(stem, mad):
    values = {
        name: [mad + t for t in range(FRAMES)]
        for name in ("mad", "dtssd", "mad_to_float", "dtssd_to_float")
    }
    values["fog_to_float"] = [value / 2 for value in values["mad"]]
    write(stem.with_suffix(".frames.json"), dict.fromkeys(CLIPS, values))


def make_clips(bits=("W8A8", "W4A8")):
    """Create clips with white alpha of the float model and black alpha of the quantized ones."""
    white = torch.ones(FRAMES, 1, 36, 64)
    src = torch.linspace(0, 1, 64).expand(FRAMES, 3, 36, 64)
    quantized = dict.fromkeys(bits, 0 * white)
    with_truth = PlayedClip(CLIPS[0], src, white, white, quantized)
    without_truth = PlayedClip(CLIPS[1], src, None, white, quantized)
    return [with_truth, without_truth]


def make_inside(bits=("W8A8", "W4A8")):
    layers = [
        Layer("encoder.first", "encoder", 8, 8, 0.25, "weight, input"),
        Layer("decoder.last", "decoder", 4, 8, 0.7, "weight, input by channel"),
        Layer("decoder.left", "decoder", 32, 32, 0.05, ""),
    ]
    signals = {"encoder.first": Signal(40.0, 30.0), "decoder.last": Signal(20.0, -3.0)}
    runtimes = {"OpenVINO": None, "TensorRT": "not as it is: an affine grid."}
    inside = LayerReport(layers, ["encoder", "decoder"], ["refiner"], runtimes, signals)
    return dict.fromkeys(bits, inside)

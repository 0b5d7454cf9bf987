"""From a folder of clips to an exported network, in one command."""

import json
from operator import itemgetter

import av
import numpy as np
import pytest
import tiny
from jobs import execute, flags

from ptq4vm.deploy import ExportedNetwork
from ptq4vm.graph import load_model
from ptq4vm.matting.runtimes.cpu import has_bfloat16
from ptq4vm.pipeline import QuantizeResult


def write_clip(path, seed, frames=6, height=96, width=128):
    """Write a moving noise pattern."""
    generator = np.random.default_rng(seed)
    picture = generator.integers(0, 255, (height, width, 3), dtype=np.uint8)
    with av.open(str(path), "w") as video:
        stream = video.add_stream("mjpeg", rate=30)
        context = stream.codec_context
        context.height, context.width, context.pix_fmt = height, width, "yuvj420p"
        for step in range(frames):
            frame = av.VideoFrame.from_ndarray(np.roll(picture, 2 * step, 1), format="rgb24")
            video.mux(stream.encode(frame))
        video.mux(stream.encode())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.usefixtures("_coarse_ranges", "_forked_benchmarks")
def test_a_folder_of_clips_becomes_a_checked_graph(tmp_path, capsys, cache, monkeypatch):
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    run = tmp_path / "run"
    clips = tmp_path / "clips"
    clips.mkdir()
    for number in range(5):
        write_clip(clips / f"{number}.mkv", number)
    data = {"num_sequences": 2, "seq_length": 2, "height": 64, "width": 96, "eval_frames": 3,
            "enlarge": 1}  # fmt: skip
    weights = tiny.save_weights(tmp_path / "tiny.safetensors")
    line = f"quantize tiny --model.weights {weights} --data {clips} --recipe w4a8 "
    line += f"--output {run} --size 64x96 --data.steps_per_epoch 1 --trainer.accelerator cpu"
    assert execute(line, *flags("data.", **data)) == 0
    output = capsys.readouterr().out
    assert "device      cpu" in output
    assert "times as fast as float" in output
    assert f"--model {run} --alpha" in output

    rows = QuantizeResult(run).run.rows
    assert [row.name for row in rows] == ["float", "biq"]
    assert rows[1].fidelity.mad > 0
    assert not any(row.metrics for row in rows)  # no true alpha
    exported = ExportedNetwork(run / "w4a8" / "model.onnx")
    assert exported.description["bits"].startswith("W4A8")
    assert load_model(run).qconfig.bits == "W4A8"
    speeds = json.loads((run / "speed.json").read_text())["rows"]
    assert len(speeds) == 2 * (2 + has_bfloat16())  # for every size, and for one
    speeds = [row for row in speeds if row["model"].endswith("model.onnx")]
    fastest = min((row for row in speeds if row["bits"] == "W32A32"), key=itemgetter("median_ms"))
    precision = "bfloat16" if "bfloat16" in fastest["layers"] else "float32"
    summary = " ".join(output.split())
    (own,) = (row for row in speeds if row["bits"] != "W32A32")
    assert f"{fastest['median_ms'] / own['median_ms']:.2f} times as fast as float" in summary
    assert f"ms in {precision}" in summary
    assert "w4a8/model.onnx" in (run / "report.html").read_text()

    monkeypatch.setattr("ptq4vm.pipeline.recipes.run_fits.run_phase", None)
    monkeypatch.setattr("ptq4vm.pipeline.timing.measure_speed", None)
    assert execute(line, *flags("data.", **data)) == 0
    assert "times as fast as float" in capsys.readouterr().out

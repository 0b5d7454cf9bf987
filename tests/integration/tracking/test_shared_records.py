"""What W&B and shared files get of a run: each artifact once, and nothing private."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import tiny
from jobs import SMALL, end_wandb, execute, flags, refused, write_clips
from wandb_runs import read_artifacts
from wandb_server import wandb_server

from ptq4vm.graph.lineage import copy_model, read_lineage
from ptq4vm.pipeline import QuantizeResult

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
WANDB = "--config=logger/wandb.yaml"
MODEL = Path("run/w8a8/quantized.safetensors")


@pytest.fixture
def quantize(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ptq4vm.pipeline.timing._ROUNDS", 1)
    for name in ("PTQ4VM_CACHE", "WANDB_DATA_DIR", "WANDB_CACHE_DIR"):
        monkeypatch.setenv(name, str(tmp_path / name))
    Path("client").mkdir()
    weights = tiny.save_weights(tmp_path / "client" / "tiny.pth")

    def run(*words):
        words += (f"--model.weights={weights}", *flags("data.", **SMALL, settle=1))
        try:
            return execute("quantize tiny --output=run --trainer.accelerator=cpu", *words)
        finally:
            end_wandb()

    return run


@pytest.fixture
def _no_page(monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.release_job.write_report", lambda *_: None)
    monkeypatch.setattr("ptq4vm.pipeline.timing.measure_speed", lambda *_, **__: [])


@pytest.mark.slow
def test_a_copy_of_the_offline_folder_syncs_all_files_and_nothing_private(quantize, tmp_path):
    write_clips(tmp_path)
    shutil.copytree("clips/set/one/com", "footage/alice")
    shutil.copytree("judged/set/two/com", "footage/bobby")
    assert quantize(f"--data={tmp_path}/footage", "--data.held_out=[bobby]", WANDB) == 0
    shutil.move("runs/wandb", "elsewhere/runs/wandb")
    sent = []
    with wandb_server(sent=sent) as (variables, _):
        environment = {**os.environ, **variables, "WANDB_MODE": "online"}
        command = [sys.executable, "-m", "wandb", "sync", "runs/wandb"]
        done = subprocess.run(
            command, cwd="elsewhere", env=environment, capture_output=True, timeout=60
        )
    assert done.returncode == 0
    assert b"ERROR" not in done.stderr, done.stderr
    assert MODEL.read_bytes() in sent
    assert any(b"wandb-client-artifact" in body and b"table-file" in body for body in sent)
    assert Path("run/w8a8/model.onnx").read_bytes() in sent

    assert execute("compare run --json compare.json") == 0
    benchmark = "benchmark --size 32x48 --rounds 1 --json times.json"
    assert execute(benchmark, tmp_path / "run/w8a8/model.onnx") == 0
    files = [Path(name).read_bytes() for name in ("compare.json", "times.json", "run/speed.json")]
    for private in (str(tmp_path), "alice", "bobby"):
        assert not [body[:200] for body in sent + files if private.encode() in body]
    evaluate = f"evaluate --data {tmp_path}/footage --json scores.json"
    assert execute(evaluate, tmp_path / "run/w8a8/model.onnx") == 0
    assert str(tmp_path) not in Path("scores.json").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("_no_page")
def test_a_rerun_logs_what_is_missing_to_the_run_of_each_fit(quantize):
    bits = "--bits=[W8A8, W6A6]"
    assert quantize(bits, "--export=false") == 0
    assert quantize(bits, "--export=false", WANDB) == 0
    assert len(read_artifacts(Path("runs/wandb"))) == 2
    for limit, status in ((1e6, 0), (1e-6, 3), (1e-6, 3)):
        assert quantize(bits, WANDB, f"--max_difference={limit}") == status

    logged = read_artifacts(Path("runs/wandb"))
    assert len(logged) == 6
    for fit in QuantizeResult(Path("run")).run.fits.values():
        own = {name: aliases for name, aliases, run in logged if run == fit.record["wandb_run"]}
        model, passed, failed = sorted(own)
        assert (passed, failed) == (f"{model}-model.onnx", f"{model}-model.onnx-failed")
        assert "passed" in set(own[passed]) - set(own[failed])
    shutil.rmtree("runs/wandb")
    assert quantize(bits, WANDB, "--max_difference=1e-6") == 3
    assert len(read_artifacts(Path("runs/wandb"))) == 4


@pytest.mark.usefixtures("_no_report")
def test_a_model_finds_its_weights_without_naming_their_folder(quantize, capsys):
    assert quantize("--export=false") == 0
    assert b"client" not in MODEL.read_bytes()
    Path("copy").mkdir()
    copy = shutil.copy(MODEL, "copy")
    gac = "fit --config fit/gac_w8a8.yaml --trainer.fast_dev_run=true"
    small = flags("data.", **SMALL, settle=1)
    assert execute(gac, *small, f"--model.checkpoint={copy}") == 0  # by the note in the cache
    shutil.rmtree("PTQ4VM_CACHE")
    said = refused(capsys, gac, *small, f"--model.checkpoint={copy}")
    assert "tiny.pth" in said
    assert "--model.weights" in said
    assert execute(gac, *small, "--model.checkpoint=run") == 0  # by the record of its fit


def test_a_copy_of_an_earlier_model_names_no_folder(tmp_path):
    stored = Path(__file__).parents[2] / "data/earlier/0.12.0/runs/two/w8a8/quantized.safetensors"
    content = stored.read_bytes()
    size = int.from_bytes(content[:8], "little")
    outer = json.loads(content[8 : 8 + size])
    header = json.loads(outer["__metadata__"]["ptq4vm"])
    header["float_model"]["weights"] = "/home/alice/tiny.pth"
    outer["__metadata__"]["ptq4vm"] = json.dumps(header)
    text = json.dumps(outer).encode()
    earlier, copy = tmp_path / "earlier.safetensors", tmp_path / "copy.safetensors"
    earlier.write_bytes(len(text).to_bytes(8, "little") + text + content[8 + size :])
    copy_model(earlier, copy)
    assert b"alice" not in copy.read_bytes()
    assert read_lineage(copy) == header["lineage"]

"""What two earlier versions stored (see tests/data/earlier/make.py), and today's readers."""

import gzip
import json
import shutil
import sys
from pathlib import Path

import lightning.pytorch as L
import numpy as np
import pytest
import torch

from ptq4vm import load_model
from ptq4vm._compat.stored import latest
from ptq4vm.calibration import sensitivity
from ptq4vm.data import EvaluationTree, VideoMattingDataModule
from ptq4vm.deploy import ExportedNetwork
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import checkpoint
from ptq4vm.matting import description
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.phases.fitting import checkpoints
from ptq4vm.pipeline import Method, QuantizeSettings, folder, quantize, report_run
from ptq4vm.quantizers import QConfig
from ptq4vm.reporting import compare_runs, list_runs, read_run, results

STORED = Path(__file__).parents[2] / "data" / "earlier"
VERSIONS = ("85b4ac7", "b84e1b4")
sys.path.insert(0, str(STORED))

import stored_network  # noqa: E402  (registers the network)


@pytest.fixture(params=VERSIONS)
def stored(request, tmp_path, monkeypatch):
    """Copy the files of a version into a folder of their own, and go there."""
    shutil.copytree(STORED / request.param, tmp_path / "stored")
    shutil.copy(STORED / "float.pth", tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path / "stored"


@pytest.mark.parametrize(
    ("kind", "writer"),
    {
        "checkpoint": checkpoint, "fit": checkpoints, "graph": description, "results": results,
        "run": folder, "scores": results, "sensitivity": sensitivity,
    }.items(),
)  # fmt: skip
def test_earlier_formats_are_translated_to_the_one_that_is_written(kind, writer):
    assert latest(kind) == writer.FORMAT_VERSION


def mattes():
    for version in VERSIONS:
        names = [name for name in np.load(STORED / version / "mattes.npz") if name != "frames"]
        yield from (pytest.param(version, name, id=f"{version}-{name}") for name in names)


@pytest.mark.parametrize(("version", "name"), mattes())
def test_networks_give_the_mattes_that_they_gave(version, name):
    arrays = np.load(STORED / version / "mattes.npz")
    src = torch.from_numpy(arrays["frames"]).movedim(3, 1)[None].float() / 255
    path = STORED / version / name.replace("|", "/")
    network = ExportedNetwork(path) if path.suffix == ".onnx" else load_model(path)
    with torch.inference_mode():
        pha = network.unroll(src).pha[0, -1, 0, ::2, ::2]
    assert pha.std() > 0.05
    np.testing.assert_allclose(pha, arrays[name], rtol=0, atol=1e-5)


def make_data(**options):
    """Return the data of the stored runs and fits, from the same frames."""
    for number in range(2):
        stored_network.write_frames(Path(f"clips/waves/{number:04d}"), 4, number)
    return VideoMattingDataModule(
        root=Path(), source=EvaluationTree("clips"), evaluation="clips", num_sequences=2,
        seq_length=3, height=32, width=48, cache_dir=Path("cache"), **options,
    )  # fmt: skip


def test_run_folders_are_listed_compared_and_reported(stored, capsys):
    run = read_run(stored / "run")
    assert [(row.plan, row.method) for row in run.rows] == [
        ("", "float"),
        ("W4A4", "biq"),
        ("W4A4", "gac"),
    ]
    assert run.final["W4A4"].fidelity.mad > 0
    list_runs(stored)
    compare_runs([run, run])
    output = capsys.readouterr().out
    assert "finished" in output
    assert "BIQ + GAC" in output
    make_data()
    report, problem = report_run(stored / "run")
    assert problem is None or "/home/user" in problem  # where its clips were
    assert "BIQ + GAC" in report.read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("_forked_benchmarks")
def test_a_run_goes_on_from_its_finished_rows(stored):
    """The second release looks for the same clips, the first for the same folder."""
    data = make_data()
    run = stored / "run"
    rows = {"biq": Method("BIQ"), "gac": Method("BIQ + GAC", start="biq")}
    settings = QuantizeSettings(("W4A4",), rows=rows, block_steps=2, gac_epochs=1)

    def resume():
        return quantize("stored", data, settings, run, weights="float.pth")

    before = {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
    if stored.joinpath("equalized.safetensors").is_file():
        with pytest.raises(PTQ4VMError, match="--output"):
            resume()
        assert all(path.read_bytes() == content for path, content in before.items())
        for path in (run / "settings.json", run / "run.json"):
            path.write_text(path.read_text().replace("/home/user", str(Path.cwd())))
    biq, gac = run / "w4a4/biq.safetensors", run / "w4a4/gac.safetensors"
    gac.unlink()
    gac.with_suffix(".json").unlink()
    result = resume()
    assert gac.is_file()
    assert biq.read_bytes() == before[biq]
    stored_rows = json.loads(before[run / "metrics.json"])["rows"]
    assert result.rows[1].metrics == stored_rows[1]["metrics"]
    assert json.loads((run / "settings.json").read_text())["format_version"] == latest("run")


def trainer(epochs=None):
    return L.Trainer(
        accelerator="cpu", logger=False, max_epochs=epochs, limit_val_batches=0,
        enable_progress_bar=False, enable_model_summary=False, enable_checkpointing=False,
    )  # fmt: skip


def test_fits_go_on_and_are_scored(stored):
    for path in stored.glob("*.ckpt.gz"):
        path.with_suffix("").write_bytes(gzip.decompress(path.read_bytes()))
    data = make_data(batch_size=1, steps_per_epoch=2)
    start, end = stored / "run/w4a4/biq.safetensors", stored / "end.safetensors"
    biq = BlockReconstructionModule("stored", "float.pth", qconfig=QConfig("W4A8"), output=end)
    gac = GACModule(start, "float.pth", output=end)
    for phase, path in ((biq, stored / "biq.ckpt"), (gac, stored / "gac.ckpt")):
        resumed = trainer(phase.epochs or 2)
        assert "1, batch 0, step 2" in phase.check(resumed, data, "fit", path)
        resumed.fit(phase, datamodule=data, ckpt_path=path)
        assert resumed.global_step == 2 * resumed.max_epochs
        load_model(end)
        end.unlink()
    scored = GACModule(start, "float.pth")
    (scores,) = trainer().test(scored, data, stored / "gac.ckpt", verbose=False)
    assert 0 < scores["test/mad"] < 1000


def test_sensitivity_files_are_read_on(stored):
    from ptq4vm.calibration import make_teacher
    from ptq4vm.calibration.sensitivity import measure_sensitivity
    from ptq4vm.flow import create_flow

    network = load_model("float.pth", "stored")
    data = make_data()
    data.attach(make_teacher(network), create_flow("dis"))
    path = stored / "sensitivity.json"
    stored_layers = json.loads(path.read_text())["layers"]
    layers = measure_sensitivity(network, data, ["W4A4"], QConfig(), path=path).layers
    for layer, stored_layer in zip(layers, stored_layers, strict=True):
        assert layer.errors["W4A4"].mad == stored_layer["errors"]["W4A4"]["mad"]

"""The mattes of RVM, quantized by short runs of the recipes, next to those of the float model.

They are scored on people that calibration hasn't seen. Those of `quick` are compared with the
values in `tests/data/quality.json`. Each kind of CPU has its own, since it rounds differently and
so learns another model. If a change is meant to move them, update the file:

    UPDATE_QUALITY=1 python -m pytest -m slow tests/integration/quantize/test_quality.py

A CPU with AVX-512 gives the values for AVX2 with ATEN_CPU_CAPABILITY=avx2, ONEDNN_MAX_CPU_ISA=AVX2
and MKL_ENABLE_INSTRUCTIONS=AVX2.
"""

import json
import os
from pathlib import Path

import pytest
import torch
from jobs import NEAREST, execute, flags, quantize, skip_report
from networks import export_every_size

from ptq4vm import VideoMattingDataModule, evaluate
from ptq4vm.calibration import make_teacher
from ptq4vm.data import Builtin
from ptq4vm.deploy import ExportedNetwork
from ptq4vm.graph import load_model
from ptq4vm.results.run_folder import read_run

REFERENCE = Path(__file__).parents[2] / "data" / "quality.json"
CPU = torch.backends.cpu.get_cpu_capability()
MARGIN = 1.15
"""Allowed increase: processors and releases of PyTorch round differently."""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def measured(cache, tmp_path_factory):
    """Quantize and export RVM; return errors relative to the float model, and those by noise."""
    data = VideoMattingDataModule(
        height=144, width=256, num_sequences=16, seq_length=4, settle=4,
        eval_clips=3, eval_frames=6, source=Builtin(), cache_dir=cache, enlarge=1,
        colored_light=0, batch_size=1, steps_per_epoch=8,
    )  # fmt: skip
    folder = tmp_path_factory.mktemp("quality")
    with pytest.MonkeyPatch.context() as patch:
        skip_report(patch.setattr)
        run = quantize(data, folder / "run", "rvm_mobilenetv3", recipe="quick").run
    model = folder / "model.onnx"
    export_every_size(load_model(run.folder), model, run.target)
    data.add_references(make_teacher(load_model("rvm_mobilenetv3")))
    exported = evaluate(ExportedNetwork(model), data, accelerator="cpu")
    noise, simulated = run.noise.fidelity, run.rows[-1].fidelity
    values = {
        "camera noise": {"mad": noise.mad, "dtssd": noise.dtssd},
        "PyTorch": {"mad": simulated.mad, "dtssd": simulated.dtssd},
        "exported": {"mad": exported["mad_to_float"], "dtssd": exported["dtssd_to_float"]},
    }
    if os.environ.get("UPDATE_QUALITY"):
        rounded = {
            name: {metric: round(value, 4) for metric, value in errors.items()}
            for name, errors in values.items()
        }
        references = {**json.loads(REFERENCE.read_text()), CPU: rounded}
        REFERENCE.write_text(json.dumps(references, indent=2) + "\n")
    return values


@pytest.mark.usefixtures("official_weights")
@pytest.mark.parametrize("model", ["PyTorch", "exported"])
def test_quantized_mattes_are_as_good_as_ever(measured, model):
    references = json.loads(REFERENCE.read_text())
    reference = references.get(CPU, references["AVX512"])
    for metric, error in measured[model].items():
        assert error < measured["camera noise"][metric]
        assert error < MARGIN * reference[model][metric]


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.usefixtures("official_weights", "_coarse_ranges")
def test_gac_lowers_the_error_of_rounding_to_nearest(cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    short = flags("data.", height=96, width=128, num_sequences=8, source="Builtin")
    short += flags("data.", eval_clips=3, eval_frames=2, seq_length=2, settle=3, cache_dir=cache)
    short += flags("trainer.", accelerator="cpu", check_val_every_n_epoch=100)
    short += flags("trainer.", val_check_interval=1.0, enable_checkpointing=False, callbacks="[]")
    assert execute("fit --model.qconfig.bits W4A4 --config", NEAREST, *short) == 0
    line = "fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint runs/nearest"
    assert execute(line, "--data.steps_per_epoch=16", "--trainer.max_epochs=2", *short) == 0
    nearest, gac = (
        read_run(Path("runs", name, "lightning_logs/version_0")).rows[-1].noise_ratio
        for name in ("nearest", "gac_ofa_w4a4")
    )
    assert gac < 0.5 * nearest  # usually a quarter


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.usefixtures("official_weights")
@pytest.mark.stress
def test_gac_lowers_the_error_of_qdrop(cache, tmp_path, monkeypatch):
    """Run the shipped fits on fewer and smaller clips; both keep all their steps."""
    monkeypatch.chdir(tmp_path)
    short = flags("data.", height=144, width=192, num_sequences=24, source="Builtin", enlarge=1)
    short += flags("data.", eval_frames=3, cache_dir=cache)
    short += flags("trainer.", accelerator="cpu", check_val_every_n_epoch=100)
    assert execute("fit --config fit/qdrop_w4a4.yaml", *short) == 0
    assert execute("fit --config fit/gac_ofa_w4a4.yaml", *short) == 0
    record = read_run(Path("runs/gac_ofa_w4a4/lightning_logs/version_0")).record
    assert record["changes"]["evaluation"]["mean"] < -0.05


def run_briefly(cache, folder, rows):
    """Return the difference to float of each row of a short run, in multiples of camera noise."""
    data = {
        "height": 96, "width": 160, "num_sequences": 12, "seq_length": 3, "settle": 4,
        "eval_clips": 3, "eval_frames": 6, "source": Builtin(), "cache_dir": cache, "enlarge": 1,
        "colored_light": 0,
    }  # fmt: skip
    options = {f"data.{name}": value for name, value in data.items()}
    with pytest.MonkeyPatch.context() as patch:
        skip_report(patch.setattr)
        run = quantize(None, folder / "run", "rvm_mobilenetv3", rows=rows, options=options).run
    return [row.fidelity.mad / run.noise.fidelity.mad for row in run.rows[1:]]


def row(config, start=None, steps=None, epochs=None):
    options = {"data.steps_per_epoch": steps, "trainer.max_epochs": epochs}
    options = {name: value for name, value in options.items() if value is not None}
    options["trainer.check_val_every_n_epoch"] = 1000
    return {"config": f"fit/{config}.yaml", "start": start, "options": options}


@pytest.mark.usefixtures("official_weights", "_coarse_ranges")
@pytest.mark.stress
def test_four_bits_stay_within_their_usual_error(cache, tmp_path):
    rows = {"biq": row("biq_w4a4", steps=12), "gac": row("gac_ofa_w4a4", "biq", epochs=4)}
    biq, gac = run_briefly(cache, tmp_path, rows)
    assert biq < 6  # usually 4
    assert gac < 1.05 * biq  # retraining leaves nothing to gain


@pytest.mark.usefixtures("official_weights", "_coarse_ranges")
@pytest.mark.stress
def test_four_bit_weights_stay_within_their_usual_error(cache, tmp_path):
    (biq,) = run_briefly(cache, tmp_path, {"biq": row("biq_w4a8")})
    assert biq < 1.1  # usually 0.7


@pytest.mark.usefixtures("official_weights", "_coarse_ranges")
@pytest.mark.stress
def test_the_slim_model_stays_within_its_usual_error(cache, tmp_path):
    rows = {"slim": row("slim", epochs=1), "biq": row("biq_w8a8", "slim", steps=2)}
    _, fast = run_briefly(cache, tmp_path, rows)
    assert fast < 6  # usually 4.5

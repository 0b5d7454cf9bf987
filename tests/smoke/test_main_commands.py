"""The main commands, once, with the tiny network and outside a checkout."""

import json
from pathlib import Path

import av
import pytest
import tiny
import yaml
from jobs import ROWS, SMALL, execute, flags, write_clips, write_recipe

from ptq4vm.graph import load_model, read_header
from ptq4vm.matting import ExportedModel
from ptq4vm.recipes import recipes_folder

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
VERSION = "lightning_logs/version_0"


@pytest.fixture
def data(tmp_path, monkeypatch, cache):
    """Return options for the smallest clips; the working directory has the tiny weights."""
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")
    return [*flags("data.", **SMALL, cache_dir=cache, settle=1), "--trainer.accelerator=cpu"]


def fit(name, data, *more):
    line = f"fit --config fit/{name}.yaml --data.steps_per_epoch 2"
    network = [] if name.startswith("gac") else ["--model.network=tiny", "--model.weights=tiny.pth"]
    assert execute(line, *network, *data, *more) == 0
    return Path("runs", name, VERSION)


def test_block_reconstruction_has_the_quantizers_of_its_file(data, capsys):
    folder = fit("biq_w4a8", data)
    qconfig = load_model(folder).qconfig
    stated = yaml.safe_load((recipes_folder().parent / "fit/biq_w4a8.yaml").read_text())
    stated = stated["model"]["init_args"]["qconfig"]
    assert {key: getattr(qconfig, key) for key in stated} == stated
    assert (qconfig.depthwise_granularity, qconfig.weight_range) == ("per_channel", "safe")
    assert "times camera noise" in capsys.readouterr().out
    assert json.loads((folder / "run.json").read_text())["finished"]


@pytest.mark.parametrize("start", ["biq_w8a8", "qdrop_w4a4"])
def test_global_calibration_continues_with_the_same_float_model(start, data, capsys):
    first = fit(start, data)
    score = capsys.readouterr().out.partition("MAD to float")[2].splitlines()[0].strip()
    options = flags("model.", checkpoint=f"runs/{start}", keep_better_start=False)
    second = fit("gac_ofa_w4a4", data, *options, "--trainer.max_epochs=1")
    assert f"before this fit  {score}" in capsys.readouterr().out
    origins = [read_header(folder / "quantized.safetensors") for folder in (first, second)]
    assert origins[0]["float_model"] == origins[1]["float_model"]
    assert origins[1]["float_model"]["weights"] == str(Path("tiny.pth").resolve())


def test_the_slim_decoder_is_scored_against_rvm(data, capsys, monkeypatch):
    monkeypatch.setattr("ptq4vm.phases.slim.module._MEASURED_CROPS", 2)
    line = "fit --config fit/slim.yaml --data.steps_per_epoch 2 --trainer.max_epochs 1"
    assert execute(line, *data) == 0
    assert load_model(Path("runs/slim", VERSION, "slim.safetensors")).widths == (80, 40, 16, 8)
    assert "times camera noise" in capsys.readouterr().out


@pytest.mark.usefixtures("_no_report")
def test_the_configuration_of_each_row_gives_the_same_model(data):
    line = "quantize tiny --model.weights tiny.pth --data builtin --output run --data.seed 3"
    line += " --bits W4A4 --data.steps_per_epoch 2 --recipe"
    assert execute(line, write_recipe(Path("rows.yaml")), *data) == 0
    for row in ROWS:
        first = Path("run/w4a4", row, VERSION)
        assert execute(f"fit --config {first}/config.yaml --trainer.default_root_dir {row}") == 0
        models = (folder / "quantized.safetensors" for folder in (first, Path(row, VERSION)))
        assert len({model.read_bytes() for model in models}) == 1


def test_a_fit_is_exported_and_mattes_a_clip(data, tmp_path):
    folder = fit("biq_w4a8", data)
    assert execute(f"export {folder} --size 32x48 --out model.onnx") == 0
    assert ExportedModel(Path("model.onnx")).description["bits"].startswith("W")
    assert str(tmp_path).encode() not in Path("model.onnx").read_bytes()
    write_clips(tmp_path)
    assert execute("matte clips/set/one/com --model model.onnx --alpha alpha.mp4") == 0
    with av.open("alpha.mp4") as video:
        assert len(list(video.decode(video=0))) == 3

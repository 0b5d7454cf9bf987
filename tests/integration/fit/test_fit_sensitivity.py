"""From a finished fit to its worst layers, and from there to the next fit."""

import csv
import shlex
from pathlib import Path

import pytest
import tiny
import yaml
from jobs import SMALL, execute, flags, refused

from ptq4vm import load_model
from ptq4vm.graph import quantized_layers
from ptq4vm.graph.convert import layer_bits

pytestmark = pytest.mark.usefixtures("_coarse_ranges")


@pytest.fixture
def fit(tmp_path, monkeypatch, cache):
    """Return a function that runs a shipped BIQ on the tiny network, and returns its folder."""
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(Path("tiny.safetensors"))

    def run(name, *options):
        words = flags("model.", network="tiny", weights="tiny.safetensors")
        words += flags("data.", **SMALL, cache_dir=cache)
        words += flags("trainer.", accelerator="cpu", default_root_dir=name)
        assert execute("fit --config fit/biq_w8a8.yaml", *words, *options) == 0
        return Path(name)

    return run


@pytest.mark.parametrize("bits", ["W8A8", "W3A8"])
def test_the_printed_options_spare_the_worst_layer(fit, capsys, bits):
    first = fit("first", f"--model.qconfig.bits={bits}")
    capsys.readouterr()
    assert execute("sensitivity first --clips 1 --device cpu") == 0
    printed = capsys.readouterr().out
    assert bits in printed
    (table,) = first.rglob("sensitivity.csv")
    rows = list(csv.DictReader(table.read_text().splitlines()))
    assert {row["layer"] for row in rows} == quantized_layers(load_model(first)).keys()

    options = shlex.split(printed.splitlines()[-1])
    network = load_model(fit("second", f"--model.qconfig.bits={bits}", *options))
    worst, layers = rows[0]["layer"], quantized_layers(network)
    assert worst not in layers if bits == "W8A8" else layer_bits(layers[worst]) == "W8A8"
    assert network.qconfig.ignored_modules[0] == "refiner"


def test_mistakes_are_refused_before_the_measurement(fit, capsys):
    (folder,) = fit("first").glob("*/version_0")
    assert "W8A8" in refused(capsys, "sensitivity first --bits W4A4")
    assert "--clips" in refused(capsys, "sensitivity --clips 0 first")
    (folder / "sensitivity.csv").write_text("mine")
    assert "sensitivity.csv" in refused(capsys, "sensitivity first")
    assert (folder / "sensitivity.csv").read_text() == "mine"


@pytest.mark.usefixtures("_tiny_for_rvm")
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["+=gate", "+=[head]"], ["refiner", "gate", "head"]),
        (["=[gate]", "+=head"], ["gate", "head"]),
    ],
)
def test_a_plus_adds_to_the_ignored_modules(capsys, options, expected):
    words = [f"--model.qconfig.ignored_modules{option}" for option in options]
    with pytest.raises(SystemExit):
        execute("fit --config fit/biq_w8a8.yaml", *words, "--print_config")
    printed = yaml.safe_load(capsys.readouterr().out)
    assert printed["model"]["init_args"]["qconfig"]["ignored_modules"] == expected

"""Every public function and class that takes a path also takes a str."""

import inspect
import pkgutil
import re
from importlib import import_module
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
from jobs import QUIET, make_data, quantize

import ptq4vm
from ptq4vm import graph
from ptq4vm.data import CalibrationSet, DataSettings
from ptq4vm.matting.runtimes.exported_files import is_exported
from ptq4vm.pipeline import FitRecord
from ptq4vm.pipeline.report.comparison import compare_runs, list_runs
from ptq4vm.results.rows import write_metrics
from ptq4vm.results.run_folder import read_run
from ptq4vm.utils.annotations import user_signature
from ptq4vm.video import CutList

RESULTS = ("ClipResult", "Exported", "QuantizeResult")
"""Only ptq4vm creates these."""
CONVERTED = ("DataSettings",)
"""Its fields are Paths, whatever it was given."""


def public_callables():
    packages = [each.name for each in pkgutil.iter_modules(ptq4vm.__path__) if each.ispkg]
    for module in (ptq4vm, *(import_module(f"ptq4vm.{name}") for name in packages)):
        for name in getattr(module, "__all__", ()):
            value = getattr(module, name)
            is_ours = getattr(value, "__module__", "").startswith("ptq4vm")
            if callable(value) and is_ours and name not in (*RESULTS, *CONVERTED):
                yield name, value


def is_option(value, name):
    """Return whether an argument is a PathOption, which only type checkers tell from a Path."""
    classes = [kind for kind in getattr(value, "__mro__", ()) if "ptq4vm" in kind.__module__]
    pattern = rf"{name}: (\S*PathOption|Start)"  # the start of GAC is an alias with PathOption
    return any(re.search(pattern, inspect.getsource(kind)) for kind in classes)


def test_the_signatures_allow_text():
    only_path = []
    for name, value in public_callables():
        if isinstance(value, type) and issubclass(value, Exception):
            continue
        for parameter in user_signature(value).parameters.values():
            words = re.findall(r"\w+", str(parameter.annotation))
            if "Path" in words and "str" not in words and not is_option(value, parameter.name):
                only_path.append(f"{name}({parameter.name})")
    assert only_path == []


@pytest.fixture
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(Path("tiny.pth"))


@pytest.mark.usefixtures("_folder")
def test_files_and_folders_of_data():
    settings = DataSettings(root="clips", cache_dir="cache")
    assert (settings.path("videos", "a"), settings.cache_dir) == (Path("clips/a"), Path("cache"))
    assert CalibrationSet("sequences", 1).folder == Path("sequences")
    Path("cuts.json").write_text("[48]")
    assert vars(CutList.read("cuts.json")) == vars(CutList.read(Path("cuts.json")))


@pytest.mark.slow
@pytest.mark.usefixtures("_folder", "_coarse_ranges", "_no_report")
def test_a_fit_its_model_and_its_tables(cache):
    phase = ptq4vm.BlockReconstructionModule(
        "tiny", "tiny.pth", output="fit/quantized.safetensors", target=None
    )
    trainer = L.Trainer(**QUIET | {"limit_val_batches": 1}, callbacks=[FitRecord("fit")])
    trainer.fit(phase, make_data(cache))
    trainer.save_checkpoint("last.ckpt")
    assert graph.find_checkpoint("fit") == phase.output
    assert graph.load_checkpoint("last.ckpt").qconfig == phase.qconfig
    graph.save_quantized(phase.network, phase.qconfig, "copy.safetensors", {})
    assert graph.is_quantized_checkpoint("copy.safetensors")
    assert graph.read_header("copy.safetensors")["network"] == "tiny"

    assert ptq4vm.export(phase.network, 32, 48, "mine.onnx").path == Path("mine.onnx")
    assert is_exported("mine.onnx")

    run = quantize(make_data(cache), "run", "tiny", "tiny.pth").run
    list_runs(".")
    compare_runs([read_run("fit")], path="a.json", csv="b.csv", latex="c.tex")
    write_metrics("d.json", run.rows, {})
    assert all(Path(name).stat().st_size for name in ("a.json", "b.csv", "c.tex", "d.json"))

"""Jobs whose custom classes, variables or files have changed since they were started."""

import importlib
import sys
from pathlib import Path

import pytest
import tiny
from jobs import SMALL, execute, flags, make_data, refused
from slurm import use_slurm

import ptq4vm
from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline import Method
from ptq4vm.pipeline.recipe import open_recipe
from ptq4vm.reporting import read_run
from ptq4vm.reporting.repetitions import group_by_settings, list_caveats

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    # jsonargparse 5 will drop a file's init_args if --model names a subclass.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
CODE = """
import time
from pathlib import Path
import torch
from ptq4vm import BlockReconstructionModule, GACModule
from ptq4vm.data import ClipSource
from ptq4vm.phases import Solver
from ptq4vm.types import MattingClip

START = 0.0
SHRINK = torch.nn.Softshrink(0.001)

def stop_once():
    if Path("stop").exists():
        Path("stop").unlink()
        raise KeyboardInterrupt

class Shrunk(Solver):
    def codes(self, weight, hessian, grid):
        print(time.time() - START)
        stop_once()
        return super().codes(SHRINK(weight), hessian, grid)

class BIQ(BlockReconstructionModule):
    def on_train_epoch_end(self):
        print(time.time() - START)
        stop_once()

class GAC(GACModule):
    def on_train_end(self):
        print(self.global_step)

class Gray(ClipSource):
    names = ("set/clip",)
    def num_frames(self, index): return 8
    def files(self, index, start, stop): return []
    def read(self, index, start, stop):
        return MattingClip(torch.full((stop - start, 3, 32, 48), 0.8), name="set/clip")
"""
TIME = ("START = 0.0", "START = time.time()")
SHRINK = ("0.001", "0.1")
EDIT = ("SHRINK(weight)", "SHRINK(weight / 2)")
DATA = flags("data.", **SMALL, settle=1, steps_per_epoch=1)
BIQ = "fit --config demo/biq.yaml --model mine.BIQ --model.network tiny --model.weights tiny.pth"
GAC = "fit --config demo/gac.yaml --model mine.GAC --trainer.max_epochs 1"
GAC += " --trainer.val_check_interval 1.0"
UNSCORED = "--trainer.limit_val_batches=0"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    tiny.save_weights(Path("tiny.pth"))
    yield
    sys.modules.pop("mine", None)


def write(old="", new=""):
    """Write the user's file, and import it as a new job would."""
    Path("mine.py").write_text(CODE.replace(old, new))
    sys.modules.pop("mine", None)
    importlib.invalidate_caches()
    importlib.import_module("mine")


def quantize(cache, stop=False, numbered=True):
    """Return the name of the run's folder."""
    rows = {"mine": Method("Mine", options={"rounding": "solved", "solver": "mine.Shrunk"})}
    settings = ptq4vm.QuantizeSettings(rows=rows, block_steps=1)
    options = {"numbered": numbered, "export": False, "trainer": {"accelerator": "cpu"}}
    arguments = ("tiny", make_data(cache), settings, "run", "tiny.pth")
    if not stop:
        return ptq4vm.quantize(*arguments, **options).folder.name
    Path("stop").touch()
    with pytest.raises((KeyboardInterrupt, SystemExit)):
        ptq4vm.quantize(*arguments, **options)


@pytest.mark.usefixtures("_no_report")
@pytest.mark.parametrize(
    ("first", "second", "changed"), [((), EDIT, "code"), (TIME, TIME, "variables")]
)
def test_a_stopped_run_is_not_resumed_after_an_edit(cache, first, second, changed):
    write(*first)
    quantize(cache, stop=True)
    write(*second)
    with pytest.raises(PTQ4VMError, match=f"{changed} of Shrunk"):
        quantize(cache, numbered=False)
    assert quantize(cache) == "run_2"


@pytest.mark.usefixtures("_no_report")
def test_a_stopped_run_resumes_with_the_same_code(cache):
    write()
    quantize(cache, stop=True)
    write()
    assert quantize(cache) == "run"


def test_a_finished_run_is_reused_only_with_the_same_files(cache, capsys):
    write()
    assert quantize(cache) == "run"
    write()
    assert quantize(cache) == "run"
    write(*SHRINK)
    with pytest.raises(PTQ4VMError, match="code of Shrunk"):
        quantize(cache, numbered=False)
    assert quantize(cache) == "run_2"
    assert "since run, the code of Shrunk changed" in capsys.readouterr().err
    models = {Path(name, "w8a8/mine.safetensors").read_bytes() for name in ("run", "run_2")}
    assert len(models) == 2
    assert open_recipe("run/settings.json").settings.block_steps == 1


@pytest.mark.usefixtures("_no_report")
def test_a_finished_run_of_a_cell_is_never_reused(cache):
    write()
    del sys.modules["mine"].__file__
    assert [quantize(cache), quantize(cache)] == ["run", "run_2"]


def test_a_requeued_job_skips_its_finished_fit(monkeypatch, capsys):
    use_slurm(monkeypatch, "")
    write()
    assert execute(BIQ, *DATA, UNSCORED) == 0
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    write()
    assert execute(BIQ, *DATA, UNSCORED) == 0
    assert "skipped" in capsys.readouterr().err
    assert len(list(Path("runs").rglob("run.json"))) == 1
    write("START = 0.0", "START = 1.0")
    assert execute(BIQ, *DATA, UNSCORED) == 0
    assert len(list(Path("runs").rglob("quantized.safetensors"))) == 2


@pytest.mark.parametrize("change", [SHRINK, ("print(time.time() - START)", "print(START)")])
def test_a_finished_fit_is_not_resumed_after_an_edit(capsys, change):
    write()
    assert execute(BIQ, *DATA, UNSCORED) == 0
    write(*change)
    assert "finished fit" in refused(capsys, BIQ, *DATA, UNSCORED, "--ckpt_path=last")


def test_a_requeued_job_resumes_a_second_fit_with_other_variables(monkeypatch):
    use_slurm(monkeypatch, "")
    write()
    assert execute(BIQ, *DATA, UNSCORED) == 0
    write(*TIME)
    Path("stop").touch()
    assert execute(BIQ, *DATA, UNSCORED) != 0
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    for change, models in (((), 1), (TIME, 2)):
        write(*change)
        assert execute(BIQ, *DATA, UNSCORED) == 0
        assert len(list(Path("runs").rglob("quantized.safetensors"))) == models


def test_a_fit_resumes_after_a_typo_is_repaired_in_the_file_of_its_source():
    write("global_step", "globl_step")
    assert execute(BIQ, *DATA, UNSCORED) == 0
    gac = [*GAC.split(), *DATA, UNSCORED, "--data.source=mine.Gray"]
    with pytest.raises(AttributeError, match="globl_step"):
        execute("", *gac)
    write()
    with pytest.warns(UserWarning, match="code of GAC"):
        assert execute("", *gac, "--ckpt_path=last") == 0
    assert len(list(Path("runs/demo_w4a4/gac").rglob("quantized.safetensors"))) == 1


def test_seeds_are_averaged_although_their_starts_differ_in_variables():
    for seed in (0, 1):
        write(*TIME)
        for line in (BIQ, GAC):
            assert execute(line, *DATA, f"--seed_everything={seed}") == 0
    for folder in ("runs/demo_w4a4/biq", "runs/demo_w4a4/gac"):
        runs = [read_run(path.parent) for path in Path(folder).rglob("run.json")]
        groups = group_by_settings(runs)
        assert [len(group) for group in groups] == [2]
        (caveat,) = list_caveats(groups)
        assert "variables of BIQ" in caveat

"""Custom classes in the cells of a notebook: they take effect, and so do their edits."""

import gc
import re
from pathlib import Path

import layouts
import lightning.pytorch as L
import pytest
import tiny
import torch
from cells import run_cell
from forked import Forked, ranks
from jobs import QUIET, SMALL, execute, flags, make_data, quantize
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from tiny_parts import use_tiny_parts

from ptq4vm import QConfig, load_model
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.models import weights_checksum
from ptq4vm.phases import BlockReconstructionModule, Solver
from ptq4vm.utils import distributed

pytestmark = pytest.mark.usefixtures("_coarse_ranges", "_no_report")
PAGE = Path(__file__).parents[3] / "docs" / "hooks.md"
RETRAINED = {"rounding": "solved", "scale_inputs": True, "retrain_factor": 1}
CODE = """
import torch
from ptq4vm.data import ClipSource
from ptq4vm.phases import BlockReconstructionModule, Solver
from ptq4vm.phases.biq.method import BlockReconstruction
from ptq4vm.quantizers import LearnedCodes, RangeFinder
from ptq4vm.types import MattingClip

GAIN = 1.0
def change(x): return GAIN * x

class Stochastic(Solver):
    def codes(self, weight, hessian, grid):
        codes = change(weight) / grid.scale + grid.zero_point + torch.rand_like(weight)
        return codes.floor().clamp(grid.quant_min, grid.quant_max)

class Constant(Solver):
    def __init__(self, code): self.code = code
    def codes(self, weight, hessian, grid): return weight.fill_(self.code)

class Codes(LearnedCodes):
    def penalty(self, beta): return change(self.latent.square().sum())

class Range(RangeFinder):
    def find_range(self, values, spec): return values.amin(1), change(values.amax(1))

class Loss(BlockReconstructionModule):
    def losses(self, outputs, targets):
        return {"rec": change(super().losses(outputs, targets)["rec"])}

class Reconstruction(BlockReconstruction):
    def loss(self, inputs, index): return change(super().loss(inputs, index))

class Blocks(BlockReconstructionModule):
    reconstruction_class = Reconstruction

class Gray(ClipSource):
    names = ("set/clip",)
    def num_frames(self, index): return 4
    def files(self, index, start, stop): return []
    def read(self, index, start, stop):
        return MattingClip(change(torch.full((stop - start, 3, 32, 48), 0.8)), name="set/clip")
"""
EDIT = "def change(x): return x / 2"


@pytest.fixture(autouse=True)
def cells(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")
    use_tiny_parts(monkeypatch.setattr)
    return run_cell(monkeypatch, CODE)


def fit(cache, kind=BlockReconstructionModule, resumed=None, source=None, **settings):
    phase = kind("tiny", "tiny.pth", **{"qconfig": QConfig("W4A4"), **settings})
    data = make_data(cache, steps_per_epoch=1, source=source, augment=False)
    saving = ModelCheckpoint("again" if resumed else "saved", "{epoch}", save_top_k=-1)
    trainer = L.Trainer(**QUIET | {"enable_checkpointing": True}, callbacks=[saving])
    trainer.fit(phase, datamodule=data, ckpt_path=resumed)
    return phase


def test_the_solver_rounds_solved_and_retrained_layers(cache, cells):
    solver = {"class_path": cells.Constant, "init_args": {"code": 3}}
    network = fit(cache, solver=solver, **RETRAINED).network
    layers = quantized_layers(network).values()
    assert [x.weight_quantizer.codes(x.weight).unique().tolist() for x in layers] == [[3]] * 4


def test_the_base_class_is_gptq_and_no_solver_leaves_no_trace(cache):
    usual = fit(cache, **RETRAINED)
    fingerprint = usual.fingerprint(usual.trainer, usual.matting_data, "fit")
    assert fingerprint["solver"] is None
    assert "code" not in fingerprint
    named = fit(cache, solver=Solver, **RETRAINED)
    assert weights_checksum(named.network) == weights_checksum(usual.network)


def test_a_random_solver_resumes_exactly_also_without_a_stored_digest(cache, cells):
    settings = {"solver": cells.Stochastic, **RETRAINED}
    expected = weights_checksum(fit(cache, **settings).network)
    checkpoint = torch.load("saved/epoch=0.ckpt", weights_only=True)
    del checkpoint["ptq4vm"]["code"]
    torch.save(checkpoint, "legacy.ckpt")
    assert (
        weights_checksum(fit(cache, resumed="saved/epoch=0.ckpt", **settings).network) == expected
    )
    with pytest.warns(UserWarning, match="whether the code of Stochastic has changed"):
        assert weights_checksum(fit(cache, resumed="legacy.ckpt", **settings).network) == expected


@pytest.mark.parametrize("name", ["Stochastic", "Codes", "Range", "Loss", "Blocks", "Gray"])
def test_a_fit_does_not_resume_with_an_edited_class(cache, cells, monkeypatch, name):
    def settings():
        return {
            "Stochastic": {"rounding": "solved", "solver": cells.Stochastic},
            "Codes": {"rounding": cells.Codes},
            "Range": {"qconfig": QConfig(range_method=cells.Range)},
            "Loss": {"kind": cells.Loss},
            "Blocks": {"kind": cells.Blocks},
            "Gray": {"source": cells.Gray},
        }[name]

    fit(cache, **settings())
    run_cell(monkeypatch, CODE.replace("change(", "halve("))
    with pytest.raises(PTQ4VMError, match=r"code of .* has changed"):
        fit(cache, resumed="saved/epoch=0.ckpt", **settings())


def test_clips_are_built_again_after_an_edit_of_a_function(cache, cells, monkeypatch):
    for code, brightness in (("", 0.8), ("GAIN = 0.25", 0.2), (EDIT, 0.4)):
        run_cell(monkeypatch, code)
        clips = fit(cache, source=cells.Gray).calibration.calibration_set
        assert float(clips[0].src.mean()) == pytest.approx(brightness, abs=0.01)
    folder = clips.folder
    del clips
    gc.collect()
    assert not folder.exists()  # no later job could use it


def test_a_result_is_shown_also_after_its_folder_has_moved(cache, cells):
    options = {"model.rounding": cells.Codes}
    result = quantize(make_data(cache), Path("run"), "tiny", "tiny.pth", options=options)
    assert repr(result) == str(result)
    Path("run").rename("moved")
    assert "QuantizeResult" in repr(result)


@pytest.mark.parametrize("command", ["fit", "quantize"])
def test_the_commands_of_the_docs_use_the_solver(cache, monkeypatch, command):
    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (line,) = re.findall(rf"^    \w+ ({command} .*)", PAGE.read_text(), re.MULTILINE)
    run_cell(monkeypatch, code, "my_solver")
    Path("clips").mkdir()
    for seed in range(2):
        layouts.write_all(Path(f"clips/{seed}.avi"), layouts.shot(seed, 6))
    calls, gptq = [], Solver.codes
    monkeypatch.setattr(Solver, "codes", lambda *args: calls.append(args[0]) or gptq(*args))
    small = flags("data.", **SMALL, cache_dir=cache, steps_per_epoch=1)
    assert execute(line, "--network=tiny", "--model.weights=tiny.pth", *small) == 0
    assert [type(solver).__name__ for solver in calls] == ["RefinedGPTQ"] * 4
    assert load_model(next(Path("runs").rglob("quantized.safetensors"))).qconfig.bits == "W4A8"


@pytest.mark.parametrize(("options", "code"), [({}, 3), ({"model.solver.init_args.code": 2}, 2)])
def test_a_row_gives_its_solver_arguments(cache, options, code):
    solver = {"class_path": "my_cells.Constant", "init_args": {"code": 3}}
    own = {"model.solver": solver, "model.rounding_lr": 0.0}
    rows = {"mine": {"config": "fit/biq_w4a8.yaml", "options": own}}
    quantize(make_data(cache), "run", "tiny", "tiny.pth", rows, options)
    for layer in quantized_layers(load_model("run")).values():
        assert layer.weight_quantizer.codes(layer.weight).unique().tolist() == [code]


def log_in_two_processes(cache):
    class Ranked(BlockReconstructionModule):
        def losses(self, outputs, targets):
            return {
                **super().losses(outputs, targets),
                "rank": torch.tensor(distributed.rank() + 1.0),
            }

    use_tiny_parts()
    logged = {}
    note = LambdaCallback(
        on_train_batch_end=lambda trainer, *_: logged.update(trainer.callback_metrics)
    )
    phase = Ranked("tiny", "tiny.pth", qconfig=QConfig("W4A4"), **RETRAINED)
    L.Trainer(**QUIET | {"devices": 2}, callbacks=[note]).fit(phase, datamodule=make_data(cache))
    assert logged["biq/rank"] == logged["retrain/first/rank"] == 1.5
    first, second = distributed.gather(logged)
    assert first == second


def test_logged_losses_are_means_over_the_ranks(cache, tmp_path):
    both = Forked(ranks, 2, log_in_two_processes, cache, folder=tmp_path)
    _, errors = both.communicate()
    assert both.returncode == 0, errors

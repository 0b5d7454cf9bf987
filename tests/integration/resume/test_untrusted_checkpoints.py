"""Stored files import only the classes that the user names."""

import sys
from pathlib import Path

import pytest
import tiny
import torch
from jobs import SMALL, execute, flags, refused

from ptq4vm import BlockReconstructionModule, VideoMattingDataModule, load_model
from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases import Solver

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
DATA = flags("data.", **SMALL, settle=1)
FIT = "--config fit/biq_w8a8.yaml --model.network tiny --model.weights tiny.pth"
FOREIGN = "marker.X"
NESTED = {"class_path": "ptq4vm.phases.Solver", "init_args": {"x": {"class_path": FOREIGN}}}


@pytest.fixture(scope="module")
def fitted(tmp_path_factory, cache):
    folder = tmp_path_factory.mktemp("untrusted")
    tiny.save_weights(folder / "tiny.pth")
    (folder / "marker.py").write_text("from ptq4vm.phases import Solver\nclass X(Solver): pass\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("PTQ4VM_CACHE", str(cache))
        patch.syspath_prepend(folder)
        assert execute(f"fit {FIT}", *DATA, "--trainer.limit_val_batches=0") == 0
        yield next(folder.rglob("last.ckpt"))


@pytest.fixture
def content(fitted):
    return torch.load(fitted, weights_only=True)


def save(content, setting="solver", value=None):
    for key in ("ptq4vm", "hyper_parameters"):
        group = content[key]["qconfig"] if setting == "range_method" else content[key]
        group[setting] = value
    torch.save(content, "their.ckpt")
    return "their.ckpt"


@pytest.mark.parametrize(
    ("command", "setting", "value"),
    [
        ("fit", "solver", FOREIGN),
        ("validate", "range_method", FOREIGN),
        ("test", "rounding", {"class_path": FOREIGN}),
        ("predict", "solver", NESTED),
    ],
)
def test_a_checkpoint_imports_nothing(content, capsys, command, setting, value):
    path = save(content, setting, value)
    assert FOREIGN in refused(capsys, f"{command} {FIT} --ckpt_path {path}", *DATA)
    with pytest.raises(PTQ4VMError, match=FOREIGN):
        BlockReconstructionModule.load_from_checkpoint(path)
    assert "marker" not in sys.modules


def test_a_class_that_the_user_names_is_imported(content):
    path = save(content, "solver", FOREIGN)
    phase = BlockReconstructionModule.load_from_checkpoint(path, solver=FOREIGN)
    assert phase.settings.solver == FOREIGN
    assert issubclass(sys.modules.pop("marker").X, Solver)
    assert execute(f"validate {FIT} --ckpt_path {path} --model.solver {FOREIGN}", *DATA) == 0


def test_lightnings_instantiator_is_not_used(content):
    lightning = {
        "_instantiator": "lightning.pytorch.cli.instantiate_module",
        "_class_path": FOREIGN,
    }
    content["hyper_parameters"] |= lightning
    content["datamodule_hyper_parameters"] |= {
        "_instantiator": lightning["_instantiator"],
        "source": {"class_path": FOREIGN},
    }
    path = save(content)
    with Path(path).open("rb") as file:
        assert BlockReconstructionModule.load_from_checkpoint(file).model_bits == "W8A8"
    with pytest.raises(PTQ4VMError, match=FOREIGN):
        VideoMattingDataModule.load_from_checkpoint(path)
    assert "marker" not in sys.modules


def test_the_start_of_gac_imports_nothing(content):
    content["ptq4vm_network"]["qconfig"]["range_method"] = FOREIGN
    path = save(content, "solver", FOREIGN)
    gac = f"fit --config fit/gac_ofa_w4a4.yaml --trainer.max_epochs 1 --model.checkpoint {path}"
    assert execute(gac, *DATA, "--data.steps_per_epoch=1") == 0
    assert load_model("runs/gac_ofa_w4a4").qconfig.range_method == FOREIGN
    assert "marker" not in sys.modules

"""User code whose annotations name types that are imported only for type checking."""

import importlib
from pathlib import Path

import pytest
import tiny
from jobs import SMALL, execute, flags

from ptq4vm.models import registry

pytestmark = [pytest.mark.usefixtures("_coarse_ranges"), pytest.mark.filterwarnings("ignore")]
CODE = """
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from ptq4vm import BlockReconstructionModule, VideoMattingDataModule
from ptq4vm.data import Builtin
from ptq4vm.models import from_module

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from torch import Tensor

    from ptq4vm.models import MattingModel

received = {}


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Conv2d(3, 4, 1), torch.nn.Conv2d(4, 1, 1))

    def forward(self, src: Tensor) -> Tensor:
        return self.layers(src).sigmoid()


def make(file: Path, sizes: Sequence[Path] = ()) -> MattingModel:
    received.update(file=file, sizes=list(sizes))
    return from_module(Net(), (32, 48), name="type_checked")


class Phase(BlockReconstructionModule):
    def __init__(self, *args, gains: Sequence[float] = (1.0,), **kwargs):
        super().__init__(*args, **kwargs)
        self.gains = received["gains"] = list(gains)

    def validation_step(self, batch: Tensor, batch_idx: int, dataloader_idx: int = 0):
        return super().validation_step(batch, batch_idx, dataloader_idx)


class Data(VideoMattingDataModule):
    def __init__(self, *args, tags: Sequence[str] = (), **kwargs):
        super().__init__(*args, **kwargs)
        received["tags"] = list(tags)


@dataclass
class Source(Builtin):
    notes: Sequence[str] = ()
"""
FIT = "fit --config fit/biq_w8a8.yaml " + " ".join(flags("data.", **SMALL, steps_per_epoch=1))
TINY = "--network tiny --model.weights tiny.pth"


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "future"])
def mine(request, tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))
    monkeypatch.syspath_prepend(tmp_path)
    tiny.save_weights(Path("tiny.pth"))
    Path("checked.py").write_text(request.param + CODE)
    return importlib.import_module("checked")


def test_a_network_gets_converted_arguments(mine):
    network = "{class_path: checked.make, init_args: {file: a.pth, sizes: [b]}}"
    assert execute(FIT, "--network", network) == 0
    assert mine.received == {"file": Path("a.pth"), "sizes": [Path("b")]}


def test_a_phase_is_fitted_by_the_command_and_loaded_again(mine):
    assert execute(f"{FIT} --model checked.Phase {TINY} --model.gains [2]") == 0
    assert mine.received == {"gains": [2.0]}
    (checkpoint,) = Path().rglob("last.ckpt")
    assert mine.Phase.load_from_checkpoint(checkpoint).gains == [2.0]


def test_a_datamodule_and_a_source_are_created(mine):
    data = mine.Data(tags=["a"], source=mine.Source(notes=["b"]))
    assert mine.received == {"tags": ["a"]}
    assert data.hparams.source["init_args"]["notes"] == ["b"]


def test_the_command_takes_a_source(mine):
    assert execute(f"{FIT} {TINY} --data.source checked.Source") == 0

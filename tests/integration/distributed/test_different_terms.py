"""Ranks may have loss terms that differ in number, name and order."""

import lightning.pytorch as L
import pytest
import tiny
import torch
from forked import Forked, ranks
from jobs import QUIET, make_data
from lightning.pytorch.callbacks import LambdaCallback
from tiny_parts import use_tiny_parts
from torch import nn

from ptq4vm import QConfig
from ptq4vm.models import weights_checksum
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.phases.gac.method import TERMS as GAC_TERMS
from ptq4vm.utils import distributed

pytestmark = [pytest.mark.posix, pytest.mark.filterwarnings("ignore::UserWarning")]
TERMS = ({"a": 1.0, "b": 10.0, "first": 5.0}, {"b": 30.0, "second": 7.0, "a": 3.0, "more": 9.0})
MEANS = {"a": 2.0, "b": 20.0, "first": 5.0, "second": 7.0, "more": 9.0}


class Uneven:
    def losses(self, *arguments):
        added = {name: torch.tensor(value) for name, value in TERMS[distributed.rank()].items()}
        return super().losses(*arguments) | added


class BIQ(Uneven, BlockReconstructionModule):
    pass


class GAC(Uneven, GACModule):
    """Has a parameter that only the second rank's loss uses, and one that no loss uses."""

    def configure_optimizers(self):
        self.used, self.unused = nn.Parameter(torch.zeros(())), nn.Parameter(torch.zeros(()))
        return torch.optim.SGD([self.used, *self.network.parameters(), self.unused], lr=1e-3)

    def losses(self, *arguments):
        terms = super().losses(*arguments)
        return terms | {"used": 1e-3 * self.used} if distributed.rank() == 1 else terms


def fit(phase, cache, **options):
    logged = {}
    note = LambdaCallback(
        on_train_batch_end=lambda trainer, *_: logged.update(trainer.callback_metrics)
    )
    trainer = L.Trainer(**QUIET | {"devices": 2}, callbacks=[note], **options)
    trainer.fit(phase, datamodule=make_data(cache))
    first, second = distributed.gather((logged, weights_checksum(phase.network)))
    assert first == second
    return logged


def fit_both_phases(cache):
    use_tiny_parts()
    retrained = {"rounding": "solved", "scale_inputs": True, "retrain_factor": 1}
    biq = BIQ("tiny", "tiny.pth", qconfig=QConfig("W4A4"), output="biq.safetensors", **retrained)
    logged = fit(biq, cache)
    gac = GAC(biq.output, max_grad_norm=0.0, average=0.0)
    logged |= fit(gac, cache, max_epochs=1)
    for prefix in ("biq", "retrain/first", "gac"):
        assert {name: logged[f"{prefix}/{name}"] for name in MEANS} == MEANS
    built_in = sum(logged.get(f"gac/{name}", 0) for name in GAC_TERMS)
    assert logged["gac/loss"] == pytest.approx(built_in + (16 + 49) / 2)
    assert gac.used.item() == pytest.approx(-1e-3 * 1e-3 / 2)
    assert gac.unused.grad is None


def test_each_mean_belongs_to_its_name_and_the_ranks_learn_one_model(cache, tmp_path):
    tiny.save_weights(tmp_path / "tiny.pth")
    both = Forked(ranks, 2, fit_both_phases, cache, folder=tmp_path)
    _, errors = both.communicate()
    assert both.returncode == 0, errors

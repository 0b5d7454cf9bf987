"""Fits as search libraries run them: with their types of values, and pruned by an exception."""

import gc
import weakref
from collections import UserDict, UserList
from pathlib import Path

import lightning.pytorch as L
import numpy as np
import pytest
import tiny
from jobs import QUIET, make_data

from ptq4vm import load_model
from ptq4vm.models import weights_checksum
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.pipeline import FitRecord

pytestmark = pytest.mark.usefixtures("_coarse_ranges")


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(Path("tiny.pth"))


def test_values_of_numpy_and_hydra_give_the_same_model(cache):
    def fit(name, integer, number, mapping, sequence):
        data = make_data(cache, seed=integer(3), steps_per_epoch=integer(2), held_out=sequence([]))
        qconfig = mapping(bits="W4A8", layer_bits=mapping({"gate.0": "W8A8"}))
        qconfig |= {"first_last_bits": integer(8), "ignored_modules": sequence([])}
        settings = {"output": Path(f"{name}.safetensors"), "drop_prob": number(0.25)}
        phase = BlockReconstructionModule("tiny", "tiny.pth", number(1), qconfig, **settings)
        L.Trainer(**QUIET).fit(phase, data)
        phase = GACModule(phase.output, window=integer(2), lr=number(2**-8))
        options = QUIET | {"enable_checkpointing": True, "default_root_dir": name}
        L.Trainer(**options, max_epochs=1, callbacks=[FitRecord()]).fit(phase, data)
        (checkpoint,) = Path(name).rglob("last.ckpt")
        assert load_model(checkpoint).qconfig.layer_bits == {"gate.0": "W8A8"}
        return weights_checksum(load_model(phase.output))

    plain = fit("plain", int, float, dict, list)
    assert fit("other", np.int64, np.float32, UserDict, UserList) == plain


def test_a_pruned_trial_frees_its_activations(cache):
    class Prune(L.Callback):
        def on_train_epoch_end(self, trainer, phase):
            self.frames = weakref.ref(phase.cache)
            raise InterruptedError

    prune, phase = Prune(), BlockReconstructionModule("tiny", "tiny.pth")
    gc.disable()
    try:
        with pytest.raises(InterruptedError):
            L.Trainer(**QUIET, callbacks=[prune]).fit(phase, make_data(cache))
        assert prune.frames() is None
    finally:
        gc.enable()


@pytest.mark.parametrize(("rate", "is_told"), [(0.002, True), (0.5, False)])
def test_a_fit_says_if_its_steps_have_changed_no_weight(rate, is_told, cache, capsys):
    models = []
    for rounding_lr in (0.0, rate):
        settings = {"rounding": "solved", "learn_scales": False, "rounding_lr": rounding_lr}
        phase = BlockReconstructionModule("tiny", "tiny.pth", **settings)
        L.Trainer(**QUIET).fit(phase, make_data(cache, steps_per_epoch=8))
        models.append(weights_checksum(phase.network))
    assert (models[0] == models[1]) == is_told
    assert (f"rounding_lr {rate} had no effect" in capsys.readouterr().err) == is_told

"""Fits that start from solved weights: in two processes, on a pretended GPU, and before GAC."""

import lightning.pytorch as L
import pytest
import tiny
import torch
from forked import Forked, ranks
from jobs import QUIET, make_data
from lightning.pytorch.callbacks import LambdaCallback
from pretend_device import pretend_gpus

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model, load_quantized, quantized_layers, save_quantized
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.quantizers import QConfig

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def fit(folder, name, trainer):
    """Solve on so few pixels that all of them are samples, in any number of processes."""
    phase = BlockReconstructionModule(
        "tiny", str(folder / "tiny.safetensors"), qconfig=QConfig("W4A8", range_method="minmax"),
        output=folder / f"{name}.safetensors", rounding="solved", learn_scales=False,
        scale_inputs=False,
    )  # fmt: skip
    data = make_data(folder / "cache", num_sequences=3, height=16, width=32, steps_per_epoch=1)
    L.Trainer(**QUIET | trainer, default_root_dir=folder).fit(phase, datamodule=data)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("solved")
    tiny.save_weights(folder / "tiny.safetensors")
    fit(folder, "one", {})
    return folder


def assert_same_first_layer(folder, name):
    """Later layers differ as soon as one code does."""
    one, other = (load_model(folder / f"{x}.safetensors").encoder[0] for x in ("one", name))
    torch.testing.assert_close(other.weight, one.weight)
    torch.testing.assert_close(other.bias, one.bias)


def test_two_processes_add_up_their_sums(folder):
    both = Forked(ranks, 2, fit, folder, "two", {"devices": 2}, folder=folder)
    _, errors = both.communicate()
    assert both.returncode == 0, errors
    assert_same_first_layer(folder, "two")


def test_a_gpu_solves_alike(folder):
    with pretend_gpus():
        fit(folder, "gpu", {"accelerator": "gpu"})
    assert_same_first_layer(folder, "gpu")


def test_global_calibration_starts_at_the_solved_codes(folder):
    phase = GACModule(folder / "one.safetensors", weight_lr=1e-3)
    for layer in quantized_layers(phase.network).values():
        latent = layer.weight_quantizer.rounding.latent
        torch.testing.assert_close(latent, latent.round(), atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("vary", "retrained", "stored"),
    [(0.75, True, range(1, 8)), ("auto", False, [0]), ("auto", True, [16])],
)
def test_global_calibration_varies_its_share_of_the_steps_on_a_gpu(folder, vary, retrained, stored):
    start = folder / f"vary-{vary}-{retrained}.safetensors"
    save_quantized(*load_quantized(folder / "one.safetensors"), start, {"retrained": retrained})
    is_stored = []

    class Watching(GACModule):
        def losses(self, values, states, batch):
            is_stored.append(torch.equal(batch.src[0].cpu(), data.calibration_set[0].src))
            return super().losses(values, states, batch)

    data = make_data(folder / "cache", num_sequences=1, height=16, width=32, steps_per_epoch=16)
    trainer = QUIET | {"accelerator": "gpu", "max_epochs": 1, "default_root_dir": folder}
    with pretend_gpus():
        L.Trainer(**trainer).fit(Watching(start, vary=vary), datamodule=data)
    assert sum(is_stored) in stored


@pytest.mark.parametrize("weight_lr", [0.0, 0.1])
def test_global_calibration_leaves_its_fixed_blocks_as_they_are(folder, weight_lr):
    start, end = folder / "one.safetensors", folder / f"fixed-{weight_lr}.safetensors"
    phase = GACModule(start, output=end, fixed_blocks=0.5, weight_lr=weight_lr)
    data = make_data(folder / "cache", num_sequences=1, height=16, width=32, steps_per_epoch=2)
    trainer = L.Trainer(**QUIET | {"max_epochs": 1, "default_root_dir": folder})
    trainer.fit(phase, datamodule=data)
    trainer.save_checkpoint(folder / "fixed.ckpt")
    first, *_, last = quantized_layers(load_model(start)).values()
    for path in (end, folder / "fixed.ckpt"):
        kept, *_, learned = quantized_layers(load_model(path)).values()
        torch.testing.assert_close(kept.state_dict(), first.state_dict())
        assert not torch.equal(learned.bias, last.bias)


@pytest.mark.parametrize(("fixed_blocks", "learns"), [("retrained", True), ("auto", False)])
def test_the_first_block_of_a_solved_start(folder, monkeypatch, fixed_blocks, learns):
    monkeypatch.setattr(
        "ptq4vm.phases.gac.start._FIRST_BLOCKS_FRACTION", 0.5
    )  # of only three blocks
    phase = GACModule(folder / "one.safetensors", fixed_blocks=fixed_blocks)
    first, *_ = quantized_layers(phase.network).values()
    assert (first.affine is not None) == learns


def test_global_calibration_warms_up_and_gives_scales_their_own_rate(folder):
    rates = []

    def record(trainer, phase, optimizer):
        rates.append([group["lr"] for group in optimizer.param_groups])

    phase = GACModule(folder / "one.safetensors", lr=0.004, scale_lr=0.04, warmup_steps=4)
    data = make_data(folder / "cache", num_sequences=1, height=16, width=32, steps_per_epoch=6)
    options = {"max_epochs": 1, "callbacks": [LambdaCallback(on_before_optimizer_step=record)]}
    L.Trainer(**QUIET | options, default_root_dir=folder).fit(phase, datamodule=data)
    expected = [[0.01 * factor, 0.001 * factor] for factor in (1, 2, 3, 2, 1)]
    torch.testing.assert_close(rates[:5], expected)


def test_global_calibration_needs_a_block_that_learns(folder):
    with pytest.raises(PTQ4VMError, match="fixed_blocks within"):
        GACModule(folder / "one.safetensors", fixed_blocks=1.0)


def test_the_model_is_written_if_the_last_validation_fails(folder):
    failing = LambdaCallback(on_validation_batch_start=lambda *_: 1 / 0)
    trainer = {"limit_val_batches": 1, "num_sanity_val_steps": 0, "check_val_every_n_epoch": 99}
    with pytest.raises(ZeroDivisionError):
        fit(folder, "failed", trainer | {"callbacks": [failing]})
    written, unbroken = (load_model(folder / f"{name}.safetensors") for name in ("failed", "one"))
    torch.testing.assert_close(written.state_dict(), unbroken.state_dict())

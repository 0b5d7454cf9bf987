"""Fits that retrain RVM's first blocks; most later layers stay float, to save time."""

from dataclasses import replace

import lightning.pytorch as L
import pytest
import torch
from forked import Forked, ranks
from jobs import QUIET, make_data
from lightning.pytorch.callbacks import ModelCheckpoint
from pretend_device import pretend_gpus
from skimage.data import chelsea

from ptq4vm.graph import load_model
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.quantizers import QConfig

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("official_weights")]
FLOAT = ("refiner", "aspp", "decoder", *(f"backbone.features.{index}" for index in range(7, 17)))
QCONFIG = QConfig("W4A4", weight_grid="affine", ignored_modules=FLOAT)


def make_phase(**changes):
    usual = {"qconfig": QCONFIG, "rounding": "solved", "scale_inputs": True, "retrain_factor": 1}
    return BlockReconstructionModule(drop_prob=0.0, **usual | changes)


def fit(folder, cache, trainer, resumed=None, **changes):
    phase = make_phase(target="openvino", **changes)
    data = make_data(cache, num_sequences=4, height=64, width=96, steps_per_epoch=2)
    trainer = L.Trainer(**QUIET | trainer, default_root_dir=folder)
    trainer.fit(phase, datamodule=data, ckpt_path=resumed)
    return phase.network


def fit_and_save(folder, cache):
    network = fit(folder, cache, {"devices": 2})
    torch.save(network.state_dict(), folder / f"{torch.distributed.get_rank()}.pt")


def test_retrained_blocks_are_closer_to_float_than_solved_ones(tmp_path, cache):
    src = torch.from_numpy(chelsea()).permute(2, 0, 1) / 255

    @torch.no_grad()
    def decoded(network):
        values, _ = network.forward_values(src[None], network.initial_state(src[None]))
        return values["hidden2"]

    target = decoded(load_model("rvm_mobilenetv3"))
    solved, retrained = (decoded(fit(tmp_path, cache, {}, retrain_factor=n)) for n in (0, 100))
    assert (retrained - target).square().mean() < 0.9 * (solved - target).square().mean()


def test_a_resumed_fit_ends_with_the_same_model(tmp_path, cache):
    saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    unbroken = fit(tmp_path, cache, {"enable_checkpointing": True, "callbacks": [saving]})
    for step in (1, 4):
        resumed = fit(tmp_path, cache, {}, tmp_path / f"step={step}.ckpt")
        torch.testing.assert_close(resumed.state_dict(), unbroken.state_dict(), atol=0, rtol=0)


def test_two_processes_keep_one_model(tmp_path, cache):
    both = Forked(ranks, 2, fit_and_save, tmp_path, cache, folder=tmp_path)
    _, errors = both.communicate()
    assert both.returncode == 0, errors
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in (0, 1))
    torch.testing.assert_close(first, second, atol=0, rtol=0)


def test_a_gpu_retrains_on_downsampled_frames(tmp_path, cache):
    output = tmp_path / "gpu.safetensors"
    with pretend_gpus():
        fit(tmp_path, cache, {"accelerator": "gpu"}, downsample_ratio=0.5, output=output)
    projection = load_model(output).backbone.features[2].block[2][0]
    assert projection.weight.any(0).all()  # the float model leaves 25 of these channels idle


@pytest.mark.parametrize(
    "changes",
    [
        {"rounding": "codes"},
        {"qconfig": replace(QCONFIG, bits="W4A8")},
        {"qconfig": replace(QCONFIG, activation_grid="symmetric")},
        {"qconfig": replace(QCONFIG, ignored_modules=(*FLOAT, "backbone.features.3"))},
    ],
)
def test_a_model_that_is_not_retrained_gets_a_warning(changes):
    with pytest.warns(UserWarning, match="retrain_factor has no effect"):
        make_phase(**changes)

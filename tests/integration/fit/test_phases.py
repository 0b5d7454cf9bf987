"""Tests of the phases with Lightning Trainers as users make them."""

import lightning.pytorch as L
import pytest
import tiny
import torch
from jobs import QUIET, make_data
from safetensors.torch import save_file

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import fold_batch_norm_, quantize_network, quantized_layers, run_block
from ptq4vm.models import create_model
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.phases.biq.method import ReconstructionSettings, reconstruct_block
from ptq4vm.quantizers import QConfig

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
TRAINER = {key: QUIET[key] for key in ("accelerator", "enable_progress_bar", "devices")}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Return a folder with float weights and a quantized checkpoint."""
    folder = tmp_path_factory.mktemp("phases")
    tiny.save_weights(folder / "tiny.safetensors")
    nearest = {"learn_rounding": False, "learn_scales": False}
    phase = make_phase(folder, output=folder / "start.safetensors", **nearest)
    trainer = L.Trainer(default_root_dir=folder, **QUIET)  # without a number of epochs
    trainer.fit(phase, datamodule=make_data(folder / "cache"))
    assert (trainer.current_epoch, phase.epochs) == (3, 3)
    return folder


def make_phase(folder, **options):
    qconfig = QConfig("W4A4", range_method="minmax")
    weights = str(folder / "tiny.safetensors")
    return BlockReconstructionModule(
        "tiny", weights, qconfig=qconfig, rounding="adaround", **options
    )


def make_gac(folder):
    weights = str(folder / "tiny.safetensors")
    return GACModule(folder / "start.safetensors", weights=weights, window=2, flow_weight=0.0)


def test_a_fast_run_takes_a_step_of_each_block_and_writes_nothing(folder, tmp_path):
    phase = make_phase(folder, output=tmp_path / "quantized.safetensors")
    trainer = L.Trainer(fast_dev_run=True, default_root_dir=tmp_path, **TRAINER)
    trainer.fit(phase, datamodule=make_data(folder / "cache", steps_per_epoch=5))
    assert trainer.global_step == phase.epochs
    assert not list(tmp_path.rglob("*.safetensors"))


def test_gac_logs_its_loss_and_says_that_no_weight_has_moved(folder, tmp_path, capsys):
    phase = GACModule(folder / "start.safetensors", weight_lr=1e-9)
    trainer = L.Trainer(max_epochs=1, default_root_dir=tmp_path, **QUIET)
    trainer.fit(phase, datamodule=make_data(folder / "cache"))
    terms = dict(trainer.callback_metrics)
    del terms["gac/lr"]
    torch.testing.assert_close(terms.pop("gac/loss"), sum(terms.values()))
    assert phase.hparams["weight_lr"] == 1e-9
    assert "weight_lr 1e-09 had no effect" in " ".join(capsys.readouterr().err.split())


def test_a_fit_needs_an_epoch_for_each_block(folder):
    phase = make_phase(folder)
    trainer = L.Trainer(max_epochs=1, **QUIET)
    with pytest.raises(PTQ4VMError, match=f"max_epochs must be {len(phase.blocks)}"):
        trainer.fit(phase, datamodule=make_data(folder / "cache"))


def test_windows_differ_by_step_clip_and_seed(folder, tmp_path, monkeypatch):
    seeds = []

    def draw(clips, length, seed):
        seeds.append(seed)
        return clips

    monkeypatch.setattr("ptq4vm.phases.gac.samples.draw_window", draw)
    for seed in (0, 1):
        trainer = L.Trainer(
            fast_dev_run=2, limit_val_batches=0, default_root_dir=tmp_path, **TRAINER
        )
        data = make_data(folder / "cache", seed=seed, batch_size=2, steps_per_epoch=2)
        trainer.fit(make_gac(folder), datamodule=data)
    assert len(seeds) == len(set(seeds)) == 8


@pytest.mark.parametrize("rounding", ["adaround", "codes"])
def test_the_plain_loop_over_blocks_ends_at_the_bits_of_the_fit(tmp_path, rounding):
    is_scaled = rounding == "codes"
    options = {"rounding": rounding, "scale_inputs": is_scaled}
    torch.manual_seed(0)
    weights = str(tmp_path / "tiny.safetensors")
    float_network = tiny.TinyMatting()
    with torch.no_grad():
        float_network.encoder[0].weight[0] *= 20 if is_scaled else 1  # one loud channel
    save_file(float_network.state_dict(), weights)
    qconfig = QConfig("W4A4")
    data = make_data(tmp_path, num_sequences=1, seq_length=3, steps_per_epoch=8)
    phase = BlockReconstructionModule("tiny", weights, qconfig=qconfig, drop_prob=0.0, **options)
    trainer = L.Trainer(max_epochs=phase.epochs, default_root_dir=tmp_path, **QUIET)
    trainer.fit(phase, datamodule=data)

    teacher = create_model("tiny", weights=weights)
    network = quantize_network(teacher, qconfig)
    fold_batch_norm_(teacher.requires_grad_(False))
    src = data.calibration_set[0].src[None]
    settings = ReconstructionSettings(drop_prob=0.0, **options)
    float_values = {"src": src}
    values = {"src": src}
    for block, float_block in zip(network.blocks(), teacher.blocks(), strict=True):
        state = None if block.state is None else teacher.initial_state(src[:, 0])[block.state]
        targets = run_block(float_block, [float_values[name] for name in block.inputs], state)
        float_values.update(zip(block.outputs, targets, strict=False))
        inputs = [values[name] for name in block.inputs]
        report = reconstruct_block(block, network, inputs, targets, settings, steps=8)
        assert is_scaled or report.soft < report.nearest
        with torch.no_grad():
            outputs = run_block(block, inputs, state)
        values.update(zip(block.outputs, outputs, strict=False))
    for layer in quantized_layers(network).values():
        layer.fix_()
    assert network.gate[0].scales_input == is_scaled
    expected = phase.network.state_dict()
    assert all(torch.equal(value, expected[name]) for name, value in network.state_dict().items())

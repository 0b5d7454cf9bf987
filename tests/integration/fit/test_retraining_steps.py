"""Retraining as steps of a fit: what a user of Lightning sets, sees and resumes."""

import csv
import warnings
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import torch
from forked import Forked, ranks
from jobs import QUIET, SMALL, execute, flags, make_data, stress
from lightning.pytorch.callbacks import LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from tiny_parts import Encoder, use_tiny_parts

from ptq4vm import QConfig
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.models import weights_checksum
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.phases.biq.method import BlockReconstruction
from ptq4vm.phases.optimizers import make_optimizer
from ptq4vm.utils import distributed

pytestmark = pytest.mark.usefixtures("_coarse_ranges")
SETTINGS = {"rounding": "solved", "scale_inputs": True, "retrain_factor": 3}
"""Three epochs of the first part, one of the recurrent block, and two of the last part."""
STEPS = 4


@pytest.fixture(autouse=True)
def _tiny(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")
    use_tiny_parts(monkeypatch.setattr)


def make_phase(kind=BlockReconstructionModule, **settings):
    return kind("tiny", "tiny.pth", qconfig=QConfig("W4A4"), **SETTINGS | settings)


def fit(cache, phase=None, resumed=None, data=None, **options):
    phase = phase or make_phase()
    data = make_data(cache, **{"steps_per_epoch": STEPS, **(data or {})})
    L.Trainer(**QUIET | options).fit(phase, datamodule=data, ckpt_path=resumed)
    return phase


def encoder(phase):
    return weights_checksum(phase.network.encoder)


def curves():
    """Return the logged values by name and step."""
    logged = {}
    lines = Path("logs/lightning_logs/version_0/metrics.csv").read_text().splitlines()
    for row in csv.DictReader(lines):
        for name, value in row.items():
            if value:
                logged.setdefault(name, {})[int(row["step"])] = float(value)
    return logged


def saving():
    every_step = ModelCheckpoint("saved", "{step}", every_n_train_steps=1, save_top_k=-1)
    return {"enable_checkpointing": True, "callbacks": [every_step]}


def test_every_step_learns_and_only_in_its_stage(cache):
    learning = []

    class Gradients(L.Callback):
        def on_before_optimizer_step(self, trainer, phase, optimizer):
            names = [name for name, x in phase.named_parameters() if x.grad is not None]
            learning.append({name.split(".")[1] for name in names})

    fit(cache, callbacks=[Gradients()])
    stages = [{"first"}] * 3 + [{"gate", "candidate"}] + [{"last"}] * 2
    assert learning == [modules for modules in stages for _ in range(STEPS)]


def test_each_part_logs_a_falling_loss_and_the_rates_in_use(cache, monkeypatch):
    def detune_(part, student):
        # The tiny network starts so close to its best loss that noise would decide the test.
        for layer in (student.encoder[0], student.head):
            layer.weight *= 1.1

    monkeypatch.setattr(Encoder, "prepare_", detune_)
    logging = {"logger": CSVLogger("logs"), "log_every_n_steps": 1}
    fit(cache, data={"steps_per_epoch": 20}, callbacks=[LearningRateMonitor()], **logging)
    logged = curves()
    for part, steps in (("first", range(60)), ("last", range(80, 120))):
        loss = logged[f"retrain/{part}/loss"]
        assert list(loss) == list(steps)
        values = list(loss.values())
        assert sum(values[-10:]) < 0.8 * sum(values[:10])
        # It rises for 20 steps, and falls to 0 at the end.
        expected = [0.0125 * min((n + 1) / 20, 1 - n / len(steps)) for n in range(len(steps))]
        assert list(logged[f"retrain/{part}/lr_grids"].values()) == pytest.approx(expected)
        monitored = logged[f"lr-MuonAdam/{part}/grids"]
        assert [monitored.pop(step) for step in steps] == pytest.approx(expected)
        assert not any(monitored.values())
    assert [step for step, rate in logged["lr-MuonAdam/scales"].items() if rate] == [*range(60, 80)]
    assert list(logged["biq/rec"]) == list(range(60, 80))
    assert list(logged["biq/block"].values()) == [1]
    assert len(logged["biq/nearest"]) == 1


class Cosine(BlockReconstructionModule):
    def losses(self, outputs, targets):
        similarity = torch.cosine_similarity(outputs[0], targets[0], dim=2)
        return {**super().losses(outputs, targets), "cosine": 100 * (1 - similarity.mean())}


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        *(({f"retrain_{name}": 0.1}, {}) for name in ("rounding_lr", "scale_lr", "affine_lr")),
        ({"kind": Cosine}, {}),
        ({}, {"data": {"batch_size": 2}}),
        ({}, {"gradient_clip_val": 1e-9}),
        ({}, {"accumulate_grad_batches": 2}),
    ],
)
def test_a_setting_changes_a_retrained_block(settings, options, cache):
    assert encoder(fit(cache, make_phase(**settings), **options)) != encoder(fit(cache))


def test_rates_that_a_script_leaves_out_are_the_tuned_ones(cache):
    tuned = make_phase(retrain_rounding_lr=0.0375, retrain_scale_lr=0.025, retrain_affine_lr=0.01)
    shared = make_phase(scale_lr=0.025, retrain_scale_lr=None)
    assert encoder(fit(cache)) == encoder(fit(cache, tuned)) == encoder(fit(cache, shared))


def test_a_users_optimizer_retrains_too(cache):
    class OwnOptimizer(BlockReconstructionModule):
        def configure_optimizers(self):
            return make_optimizer(quantized_layers(self.network).values(), self.settings)

    still = {f"retrain_{name}_lr": 0.0 for name in ("rounding", "scale", "affine")}
    with pytest.warns(UserWarning, match="Muon"):
        learned = fit(cache, make_phase(OwnOptimizer))
    assert encoder(learned) != encoder(fit(cache, make_phase(**still)))


def test_a_subclass_can_replace_the_optimizer_step(cache):
    class OwnStep(BlockReconstructionModule):
        def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
            optimizer.step(closure=optimizer_closure)

    own = fit(cache, make_phase(OwnStep))
    assert weights_checksum(own.network) == weights_checksum(fit(cache).network)


def test_a_rate_that_the_shipped_file_overrides_in_retrained_blocks_is_named(cache):
    line = "fit --config fit/biq_w4a4.yaml --model.network tiny --model.weights tiny.pth"
    words = ["--model.scale_lr=0.1", "--trainer.fast_dev_run=1"]
    with pytest.warns(UserWarning, match="set retrain_scale_lr"):
        assert execute(line, *words, *flags("data.", **SMALL, cache_dir=cache)) == 0


def test_an_own_reconstruction_class_is_named(cache):
    class Own(BlockReconstructionModule):
        reconstruction_class = type("Mine", (BlockReconstruction,), {})

    with pytest.warns(UserWarning, match="reconstruction_class has no effect in the 2 retrained"):
        fit(cache, make_phase(Own))


@pytest.mark.parametrize(
    ("bits", "given", "named"),
    [
        ("W4A4", {}, None),
        ("W4A4", {"drop_prob": 0.5}, "drop_prob"),
        ("W4A8", {}, None),  # the recipe has a retrain_factor
        ("W4A8", {"retrain_factor": 40}, "retrain_factor"),
    ],
)
def test_only_a_setting_of_the_user_is_named(bits, given, named, cache):
    line = "fit --config fit/biq_w4a8.yaml --model.network tiny --model.weights tiny.pth"
    words = [f"--model.qconfig.bits={bits}", "--data.steps_per_epoch=1", *flags("model.", **given)]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert execute(line, *words, *flags("data.", **SMALL, cache_dir=cache)) == 0
    messages = [str(warning.message) for warning in caught]
    idle = [text.split()[0] for text in messages if "no effect" in text or "tuned for" in text]
    assert idle == ([named] if named else [])


@pytest.mark.parametrize("accumulated", [stress(1), 3])
def test_a_fit_resumes_from_every_step_and_again_from_there(accumulated, cache):
    options = {"accumulate_grad_batches": accumulated, "limit_val_batches": 1}
    expected = weights_checksum(fit(cache, **saving(), **options).network)
    step = 1
    while (path := Path(f"saved/step={step}.ckpt")).exists():
        # Each start overwrites the later checkpoints, so the next one resumes a resumed fit.
        for later in Path("saved").iterdir():
            if later != path:
                later.unlink()
        resumed = fit(cache, resumed=path, **saving(), **options)
        assert weights_checksum(resumed.network) == expected, step
        step += 1
    assert step - 1 == 6 * -(-STEPS // accumulated)


def test_only_a_checkpoint_within_a_part_has_its_tensors(cache):
    fit(cache, **saving())
    for step, parts in ((5, {"first"}), (12, set()), (18, {"last"}), (24, set())):
        checkpoint = torch.load(f"saved/step={step}.ckpt")
        names = [name for name in checkpoint["state_dict"] if name.startswith("retrainings.")]
        assert {name.split(".")[1] for name in names} == parts
        moments = checkpoint["optimizer_states"][0]["state"].values()
        assert any("momentum" in state for state in moments) == bool(parts)
        BlockReconstructionModule.load_from_checkpoint(f"saved/step={step}.ckpt")


@pytest.mark.parametrize(
    "limit", [{"max_steps": 6}, {"max_steps": 12}, {"max_time": {"seconds": 1e-6}}]
)
def test_a_limit_stops_the_fit_with_a_checkpoint(limit, cache):
    def options():
        last = ModelCheckpoint("saved", "last", enable_version_counter=False)
        return {"enable_checkpointing": True, "callbacks": [last]}

    (name,) = limit
    for resumed in (None, "saved/last.ckpt"):
        with pytest.raises(PTQ4VMError, match=name):
            fit(cache, make_phase(output=Path("model.safetensors")), resumed, **options(), **limit)
    assert not Path("model.safetensors").exists()
    assert torch.load("saved/last.ckpt")["global_step"] == limit.get("max_steps", 1)
    resumed = fit(cache, resumed="saved/last.ckpt", max_steps=24)
    assert weights_checksum(resumed.network) == weights_checksum(fit(cache).network)


def test_max_epochs_counts_the_epochs_of_retrained_parts(cache):
    assert fit(cache, max_epochs=6).trainer.global_step == 6 * STEPS
    with pytest.raises(PTQ4VMError, match="must be 6"):
        fit(cache, max_epochs=3)


def test_validation_follows_a_part_while_it_learns(cache):
    fit(cache, logger=CSVLogger("logs"), limit_val_batches=1)
    differences = list(curves()["val/mad_to_float"].values())
    assert len(set(differences)) == 6
    assert min(differences) > 0.01


def fit_in_two_processes(cache):
    use_tiny_parts()
    drawn, draw = [], Encoder.draw
    Encoder.draw = lambda part, number, size: drawn.append(number) or draw(part, number, size)
    phase = fit(cache, devices=2, data={"num_sequences": 3})
    first, second = distributed.gather(drawn[: 3 * STEPS])
    assert sorted(first + second) == list(range(2 * 3 * STEPS))
    assert len({*distributed.gather(weights_checksum(phase.network))}) == 1


def test_two_processes_draw_other_batches_and_keep_one_model(cache, tmp_path):
    both = Forked(ranks, 2, fit_in_two_processes, cache, folder=tmp_path)
    _, errors = both.communicate()
    assert both.returncode == 0, errors

"""Fits whose steps are replayed learn what plain ones learn."""

import copy

import lightning.pytorch as L
import pytest
import tiny
import torch
from jobs import QUIET, make_data, stress
from tiny_parts import use_tiny_parts

from ptq4vm import BlockReconstructionModule, GACModule
from ptq4vm.quantizers.fake_quantize import activation_quantizers
from ptq4vm.quantizers.weights import AdaRound
from ptq4vm.results.run_folder import read_record

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_small_samples"),
]
VIEWS = {
    "backgrounds": 0.5, "poor_light": 0.5, "warm_states": 0.5, "large_frames": 0.5,
    "weight_lr": 0.1, "weight_stop": 0.8, "learn_input_scales": True,
}  # fmt: skip
METHODS = {
    "qdrop": {"qconfig": "W4A4", "rounding": "adaround", "rounding_lr": 0.2},
    "retraining": {"qconfig": "W4A4", "retrain_factor": 2},
    "solved": {"qconfig": "W8A8"},
}


class GrowingTerm:
    """Adds a loss that reads a value and depends on the step, which a capture would freeze."""

    def losses(self, outputs, *others):
        terms = super().losses(outputs, *others)
        first = outputs["pha"] if isinstance(outputs, dict) else outputs[0]
        terms["own"] = self.global_step * first.square().mean() / (1 + first.mean().abs().item())
        return terms


class OwnBIQ(GrowingTerm, BlockReconstructionModule):
    pass


class OwnGAC(GrowingTerm, GACModule):
    pass


def fit(phase, data, folder, **options):
    options = {**QUIET, "accelerator": "gpu", "deterministic": True, **options}
    L.Trainer(**options, default_root_dir=folder).fit(phase, data)
    return phase.network.state_dict()


def make_network():
    torch.manual_seed(0)
    return tiny.TinyMatting().eval()


@pytest.mark.parametrize("batches", [1, 2])
@pytest.mark.parametrize("method", ["qdrop", "retraining"])
def test_biq_with_an_own_loss(method, batches, replays, tmp_path, monkeypatch):
    use_tiny_parts(monkeypatch.setattr)
    data, networks = make_data(tmp_path, steps_per_epoch=8), []
    for replay in (False, True):
        assert not replays
        phase = OwnBIQ(make_network(), replay=replay, **METHODS[method])
        networks.append(fit(phase, data, tmp_path, accumulate_grad_batches=batches))
    assert len(replays) >= 3 * 2 * 7  # blocks, passes, steps
    torch.testing.assert_close(*networks)


@pytest.mark.parametrize(("settings", "batches"), [({}, 1), (VIEWS, 2)])
def test_gac_with_an_own_loss(settings, batches, replays, tmp_path):
    data, networks = make_data(tmp_path, steps_per_epoch=12), []
    start = BlockReconstructionModule(make_network(), replay=False)
    before = fit(start, data.batches(1, 1), tmp_path)
    for replay in (False, True):
        assert not replays
        phase = OwnGAC(start, replay=replay, **settings)
        networks.append(fit(phase, data, tmp_path, accumulate_grad_batches=batches, max_epochs=1))
    assert len(replays) >= 3 * 10  # the teacher, and two passes
    torch.testing.assert_close(*networks)
    assert not torch.equal(networks[0]["head.bias"], before["head.bias"])


def recorded_steps(phase):
    return read_record(phase.output.parent)["steps"]


def test_fits_are_replayed_by_default_and_record_it(replays, tmp_path, capsys):
    data = make_data(tmp_path, steps_per_epoch=8)
    biq = BlockReconstructionModule(make_network(), **METHODS["qdrop"])
    fit(biq, data, tmp_path / "biq")
    gac = GACModule(biq)
    fit(gac, data, tmp_path / "gac", max_epochs=2)
    assert recorded_steps(biq) == {"replayed": 3 * 7, "plain": 3}
    assert recorded_steps(gac) == {"replayed": 15, "plain": 1}
    assert "replay " not in capsys.readouterr().err


class Annealed(AdaRound):
    """Anneals a number of its own."""

    temperature = 1.0

    def penalty(self, beta):
        self.temperature = beta / 20
        return super().penalty(beta)

    def codes(self, weight, grid):
        return super().codes(weight + 0.1 * self.temperature * grid.scale, grid)


class WarmUp(L.Callback):
    def on_train_batch_start(self, trainer, phase, batch, index):
        for quantizer in activation_quantizers(phase.network):
            quantizer.enabled = index >= 3


@pytest.mark.parametrize(
    ("settings", "options", "reason"),
    [
        ({"rounding": Annealed}, {}, "Annealed.temperature keeps changing"),
        ({}, {"callbacks": [WarmUp()]}, None),
        ({}, {"detect_anomaly": True}, "anomaly detection is on"),
        ({}, {"limit_train_batches": 3}, "fewer than 6 steps"),
    ],
)
def test_what_a_graph_would_miss_gives_the_plain_model(
    settings, options, reason, replays, tmp_path, capsys
):
    data, networks = make_data(tmp_path, steps_per_epoch=8), []
    for replay in (False, True):
        phase = BlockReconstructionModule(
            make_network(), replay=replay, **METHODS["qdrop"] | settings
        )
        networks.append(fit(phase, data, tmp_path, **copy.deepcopy(options)))
    torch.testing.assert_close(*networks)
    said = [line for line in capsys.readouterr().err.splitlines() if line.startswith("no replay")]
    assert [reason in line for line in said] == [True] * (reason is not None)


@pytest.mark.parametrize(
    ("method", "replays"),
    [*((method, "real") for method in METHODS), stress("solved", "pretended")],
    indirect=["replays"],
)
def test_rvm_in_both_phases(method, replays, cache, tmp_path):
    data = make_data(cache, height=64, width=96, steps_per_epoch=6, batch_size=2)
    networks = []
    for replay in (False, True):
        biq = BlockReconstructionModule(replay=replay, **METHODS[method])
        fit(biq, data, tmp_path)
        gac = GACModule(biq, replay=replay, **VIEWS)
        networks.append(fit(gac, data, tmp_path, max_epochs=2))
        assert bool(replays) == replay
    assert recorded_steps(gac)["replayed"] > 0
    torch.testing.assert_close(*networks)

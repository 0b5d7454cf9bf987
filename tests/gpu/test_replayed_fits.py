"""Fits whose steps are replayed learn what plain ones learn."""

import lightning.pytorch as L
import pytest
import tiny
import torch
from jobs import QUIET, make_data, stress
from tiny_parts import use_tiny_parts

from ptq4vm import BlockReconstructionModule, GACModule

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


def test_a_fit_is_replayed_only_on_request(replays, tmp_path):
    phase = BlockReconstructionModule(make_network(), **METHODS["qdrop"])
    fit(phase, make_data(tmp_path, steps_per_epoch=8), tmp_path)
    assert not replays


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
    torch.testing.assert_close(*networks)

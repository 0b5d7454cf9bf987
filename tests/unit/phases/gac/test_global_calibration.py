from dataclasses import replace

import numpy as np
import pytest
import torch
from small_network import make_batch, make_network

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import block_layers, quantize_network, quantized_layers
from ptq4vm.graph.loading import fold_learned_
from ptq4vm.phases.gac.method import (
    GlobalLossSettings,
    begin_global_calibration,
    global_loss,
    retrained_encoder,
)
from ptq4vm.phases.gac.samples import draw_window
from ptq4vm.quantizers import QConfig, activation_quantizers, observing

AGAINST_TEACHER = GlobalLossSettings(
    truth_weight=0.0, feature_weight=1.0, coherence_weight=1.0, flow_weight=0.0
)


@pytest.mark.parametrize("seed", range(4))
def test_the_float_network_as_its_own_student_has_no_loss(seed):
    network = make_network()
    batch = draw_window(make_batch(network), 2, seed)
    assert global_loss(network, network, batch, AGAINST_TEACHER).item() < 1e-10
    truth = replace(AGAINST_TEACHER, truth_weight=1.0)
    assert global_loss(network, network, batch, truth).item() > 0.01


@pytest.mark.parametrize(("retrained", "learning"), [([], 3), (["head"], 3), (["encoder"], 2)])
def test_only_a_retrained_encoder_is_kept(retrained, learning):
    teacher = make_network()
    network = quantize_network(teacher, QConfig(range_method="minmax"))
    share = retrained_encoder(network, retrained)
    begin_global_calibration(
        network, teacher, per_channel=True, learn_codes=False, fixed_blocks=share
    )
    layers = quantized_layers(network)
    firsts = [layers[block_layers(network, block)[0]] for block in network.blocks()]
    assert sum(layer.affine is not None for layer in firsts) == learning


@pytest.mark.parametrize("flow_of", [None, "alpha", "error"])
def test_each_term_is_that_of_its_formula(flow_of):
    """In float64; the flow is zero, so that the warped alpha is the previous frame's."""
    student, teacher = make_network().double(), make_network().double()
    with torch.no_grad():
        student.encoder[0].weight *= 1.1
    batch = make_batch(teacher)
    student_batch = make_batch(student)
    pha = student_batch.teacher_pha.numpy()
    state = student_batch.teacher_state[0].numpy()
    true_pha = batch.pha.numpy()
    teacher_pha = batch.teacher_pha.numpy()
    teacher_state = batch.teacher_state[0].numpy()
    visible = batch.visible.numpy()
    with torch.no_grad():
        fgr = student.unroll(batch.src).fgr.numpy()
        teacher_fgr = teacher.unroll(batch.src).fgr.numpy()
    assert 0 < pha.min() < pha.max() < 1  # nothing is clamped
    settings = GlobalLossSettings(
        truth_weight=0.3, teacher_weight=0.7, l1_weight=1.5, mse_weight=5.0, fgr_weight=0.1,
        state_weight=0.2, coherence_weight=2.0, flow_weight=0.4, flow_of=flow_of, log_weight=3.0,
    )  # fmt: skip

    def alpha_error(target):
        error = np.abs(pha - target)
        return (1.5 * error + 5.0 * error**2 + 0.3 * np.log(1 + 10 * error)).mean()

    change = np.diff(pha, axis=1)
    teacher_change = np.diff(teacher_pha, axis=1)
    tracked = change - teacher_change if flow_of == "error" else change
    visible_change = (np.abs(tracked) * visible).sum((2, 3, 4)) / visible.sum((2, 3, 4))
    expected = {
        "truth": 0.3 * alpha_error(true_pha),
        "teacher": 0.7 * alpha_error(teacher_pha),
        "fgr": 0.1 * np.abs(fgr - teacher_fgr).mean(),
        "state": 0.2 * np.abs(state - teacher_state).mean(),
        "coherence": 2 / 3 * 2.0 * np.square(change - teacher_change).mean(),
        "flow": 2 / 3 * 0.4 * visible_change.mean(),
    }
    loss = global_loss(student, teacher, batch, settings)
    assert loss.item() == pytest.approx(sum(expected.values()), rel=1e-6)


def test_the_teacher_runs_for_its_foreground_and_features_only():
    student, teacher = make_network(), make_network()
    with torch.no_grad():
        student.encoder[0].weight *= 1.1
    batch = make_batch(teacher)
    stored = GlobalLossSettings(fgr_weight=0.0, state_weight=0.2, coherence_weight=2.0)
    loss = global_loss(student, student, batch, stored).item()  # its own teacher, if that ran
    assert loss == global_loss(student, teacher, batch, stored).item() > 1e-3


def test_a_loss_without_alpha_targets_is_refused():
    with pytest.raises(PTQ4VMError, match="truth_weight or teacher_weight"):
        GlobalLossSettings(truth_weight=0.0, teacher_weight=0.0)


def test_a_plain_loop_lowers_the_loss():
    teacher = make_network()
    batch = make_batch(teacher)
    network = quantize_network(teacher, QConfig("W4A4", first_last_bits=4))
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(batch.src)
    for layer in quantized_layers(network).values():
        layer.fix_()
    begin_global_calibration(network, teacher, per_channel=True, learn_codes=False)
    adam = torch.optim.Adam([p for p in network.parameters() if p.requires_grad], 2e-3)
    losses = []
    for _ in range(30):
        loss = global_loss(network, teacher, batch, AGAINST_TEACHER)
        losses.append(loss.item())
        adam.zero_grad()
        loss.backward()
        adam.step()
    fold_learned_(network)
    with torch.no_grad():
        after = global_loss(network, teacher, batch, AGAINST_TEACHER).item()
    assert after < 0.9 * losses[0], losses


# ---- windows, against plain indexing -------------------------------------------------------------


TIME, LENGTH = 5, 2


@pytest.fixture
def clips():
    batch = make_batch(make_network(), time=TIME)
    return batch._replace(
        fgr=torch.rand_like(batch.src),
        flow=torch.rand_like(batch.flow),
        first_state=(torch.rand_like(batch.first_state[0]),),
    )


@pytest.mark.parametrize("length", [None, TIME, TIME + 4])
def test_clips_no_longer_than_the_window_are_whole(clips, length):
    assert draw_window(clips, length, 3) is clips


def test_a_window_is_frames_of_the_clips_and_the_state_before_them(clips):
    states_before = torch.cat([clips.first_state[0][:, None], clips.teacher_state[0]], 1)
    starts = []
    for seed in range(60):
        window = draw_window(clips, LENGTH, seed)
        (start,) = [t for t in range(TIME) if torch.equal(window.src[:, 0], clips.src[:, t])]
        starts.append(start)
        frames = slice(start, start + LENGTH)
        changes = slice(start, start + LENGTH - 1)
        for name in ("src", "pha", "fgr", "teacher_pha"):
            assert torch.equal(getattr(window, name), getattr(clips, name)[:, frames])
        for name in ("flow", "visible"):
            assert torch.equal(getattr(window, name), getattr(clips, name)[:, changes])
        assert torch.equal(window.teacher_state[0], clips.teacher_state[0][:, frames])
        assert torch.equal(window.first_state[0], states_before[:, start])
    assert set(starts) == {0, 1, 2, 3}
    assert 18 <= starts.count(0) <= 42  # every clip begins with its beginning


def test_a_window_depends_on_the_seed_alone(clips):
    window = draw_window(clips, LENGTH, 7)
    torch.rand(3)
    assert torch.equal(draw_window(clips, LENGTH, 7).src, window.src)

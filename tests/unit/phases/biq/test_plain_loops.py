"""Fits of GAC and of the slim decoder against loops that are written here, from the formulas.

The loops take only the random draws of a fit. They end at its parameters.
"""

import copy
import math

import lightning.pytorch as L
import pytest
import tiny
import torch
from jobs import PLAIN_GAC, QUIET, make_data
from lightning.pytorch.callbacks import LambdaCallback
from networks import calibrated
from torch import nn
from torch.nn import functional as F

from ptq4vm.graph import fold_batch_norm_, quantized_layers, run_blocks, save_quantized
from ptq4vm.phases import GACModule, SlimModule
from ptq4vm.phases.slim import slimming
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.phases import GACSettings

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
STEPS = 6
PUBLISHED = PLAIN_GAC | {
    "affine": "per_layer", "lr": 1e-4, "absolute_scales": True, "max_grad_norm": 0.0,
    "truth_weight": 1.0, "teacher_weight": 0.0, "l1_weight": 0.0, "mse_weight": 1.0,
    "fgr_weight": 0.0, "state_weight": 0.0, "flow_weight": 0.05,
}  # fmt: skip
EVERYTHING = PLAIN_GAC | {
    "lr": 2e-3, "weight_lr": 1e-2, "max_grad_norm": 0.5, "window": 2, "average": 0.6,
    "truth_weight": 0.3, "teacher_weight": 0.7, "l1_weight": 0.8, "mse_weight": 4.0,
    "fgr_weight": 0.4, "state_weight": 0.6, "feature_weight": 9.0, "coherence_weight": 20.0,
    "flow_weight": 1.5,
}  # fmt: skip


def learned(network):
    return {name: value for name, value in network.named_parameters() if value.requires_grad}


def copy_learned(network):
    return {name: value.detach().clone() for name, value in learned(network).items()}


def cosine(step):
    return (1 + math.cos(math.pi * step / STEPS)) / 2


def clamp_without_gradient(x):
    return x + (x.clamp(0, 1) - x).detach()


def assert_same_path(start, fitted, looped):
    """Check that the parameters have moved, and by the same amounts."""
    assert fitted.keys() == looped.keys()
    for name, end in looped.items():
        assert (fitted[name] - end).norm() <= 0.01 * (end - start[name]).norm(), name
    assert sum(not torch.equal(start[name], end) for name, end in looped.items()) > len(start) / 2


# ---- GAC -----------------------------------------------------------------------------------------


class WatchedGAC(GACModule):
    """Keeps its first network, the number and first frame of each window, and what it learns."""

    def on_fit_start(self):
        super().on_fit_start()
        self.first, self.draws = [copy.deepcopy(self.network)], []

    def losses(self, values, states, batch):
        frames = self.calibration.calibration_set[int(batch.index)].src
        self.draws.append((int(batch.index), [*map(batch.src[0, 0].equal, frames)].index(True)))
        return super().losses(values, states, batch)

    def on_train_end(self):
        super().on_train_end()
        self.result = copy_learned(self.network)


def warp(picture, flow):
    height, width = picture.shape[2:]
    y, x = torch.meshgrid(torch.arange(height), torch.arange(width), indexing="ij")
    grid = torch.stack([(x + flow[:, 0]) / (width - 1), (y + flow[:, 1]) / (height - 1)], -1)
    return F.grid_sample(picture, 2 * grid - 1, padding_mode="border", align_corners=True)


def gac_loss(network, teacher, clip, start, settings):
    state = tuple(value[None] for value in clip.first_state)
    if start > 0:
        state = tuple(value[None, start - 1] for value in clip.teacher_state)
    length = settings.window or len(clip.src)
    frames, changes = slice(start, start + length), slice(start, start + length - 1)
    values, (states,) = run_blocks(network.blocks(), {"src": clip.src[None, frames]}, state)
    floats, (float_states,) = run_blocks(teacher.blocks(), {"src": clip.src[None, frames]}, state)
    pha, float_pha = clamp_without_gradient(values["pha_unclamped"])[0], floats["pha"][0]

    def error(target):
        absolute, squared = F.l1_loss(pha, target), F.mse_loss(pha, target)
        return settings.l1_weight * absolute + settings.mse_weight * squared

    def share_of_variance(name):
        squared = (values[name] - floats[name]).square().mean((2, 3, 4))
        return (squared / floats[name].var((2, 3, 4), correction=0)).mean()

    visible = clip.visible[changes]
    moved = (pha[1:] - warp(pha[:-1], clip.flow[changes])).abs() * visible
    ofa = (moved.sum((1, 2, 3)) / visible.sum((1, 2, 3))).sum() / length
    flicker = (pha - float_pha).diff(dim=0).square().mean((1, 2, 3)).sum() / length
    return (
        settings.truth_weight * error(clip.pha[frames])
        + settings.teacher_weight * error(float_pha)
        + settings.fgr_weight * F.l1_loss(values["fgr"], floats["fgr"])
        + settings.state_weight * F.l1_loss(states, float_states)
        + settings.feature_weight * (share_of_variance("f1") + share_of_variance("f2")) / 2
        + settings.flow_weight * ofa
        + settings.coherence_weight * flicker
    )


def gac_rate(name, value, settings):
    if name.endswith("latent"):
        return settings.weight_lr
    if name.endswith("quantizer.log_scale") and settings.absolute_scales:
        return settings.lr / float(value.detach().exp().max())
    return settings.lr


@pytest.mark.parametrize("options", [PUBLISHED, EVERYTHING], ids=["published", "everything"])
def test_a_fit_of_gac_equals_a_plain_loop(options, cache, tmp_path):
    torch.manual_seed(0)
    teacher, qconfig = tiny.TinyMatting().eval().requires_grad_(False), QConfig("W4A4")
    path = tmp_path / "start.safetensors"
    save_quantized(calibrated(teacher, qconfig, (32, 48)), qconfig, path, {})
    data = make_data(cache, seq_length=4, settle=2, steps_per_epoch=STEPS // 2)
    phase = WatchedGAC(path, teacher, **options)
    L.Trainer(**QUIET, max_epochs=2, default_root_dir=tmp_path).fit(phase, data)

    settings, (network,) = GACSettings(**options), phase.first
    assert len({start for _, start in phase.draws}) > 1 or settings.window is None
    assert any(data.calibration_set[number].first_state[0].any() for number, _ in phase.draws)
    for layer in quantized_layers(network).values():
        assert len(layer.affine.shift) == (1 if options is PUBLISHED else len(layer.weight))
    start, parameters = copy_learned(network), learned(network)
    kinds = {name.rpartition(".")[2] for name in parameters}
    assert kinds == {"log_scale", "shift", "offset", *(["latent"] if settings.weight_lr else [])}

    rates = [gac_rate(name, value, settings) for name, value in parameters.items()]
    adam = torch.optim.Adam([{"params": value} for value in parameters.values()])
    teacher, average = fold_batch_norm_(teacher), None
    for step, (number, first_frame) in enumerate(phase.draws):
        for group, rate in zip(adam.param_groups, rates, strict=True):
            group["lr"] = rate * cosine(step)
        adam.zero_grad()
        gac_loss(network, teacher, data.calibration_set[number], first_frame, settings).backward()
        nn.utils.clip_grad_norm_(parameters.values(), settings.max_grad_norm or math.inf)
        adam.step()
        now = copy_learned(network)
        average = {name: now[name].lerp((average or now)[name], settings.average) for name in now}
    assert_same_path(start, phase.result, average)


# ---- the slim decoder ----------------------------------------------------------------------------


def slim_mattes(network, crops, settle):
    """Run the last two steps of the decoder and the refiner, after some frames to and fro."""
    *_, recurrent, last, project = blocks = network.blocks()[:-1]
    src = crops["src"]
    state = network.initial_state(src[:, 0])
    for frame in [[0, 1, 2, 1][back % 4] for back in range(settle, 0, -1)]:
        one = {name: crop[:, frame : frame + 1] for name, crop in crops.items()}
        _, (first, *_) = run_blocks([recurrent], one, state)
        state = (first[:, -1].detach(), *state[1:])
    values, _ = run_blocks(blocks[-3:], crops, state)
    residual, pha = (values[name].flatten(0, 1) for name in project.outputs)
    frames, hidden = src.flatten(0, 1), values[last.outputs[0]].flatten(0, 1)
    fine_residual, fine_pha = network.refiner(frames, frames, residual, pha, hidden)
    fgr = torch.cat([frames + residual, frames + fine_residual])
    return torch.cat([pha, fine_pha]).unflatten(0, (-1, 3)), fgr.unflatten(0, (-1, 3))


def slim_loss(network, teacher, crops, settle):
    (pha, fgr), (float_pha, float_fgr) = (slim_mattes(n, crops, settle) for n in (network, teacher))
    error = clamp_without_gradient(pha) - float_pha.clamp(0, 1)
    flicker = error.diff(dim=1)
    return (
        (error.abs() + 3 * error.square()).mean()
        + 0.7 * (flicker.abs() + 3 * flicker.square()).mean()
        + 0.4 * ((fgr - float_fgr).abs() * (float_pha > 0)).mean()
        + 0.3 * F.l1_loss(pha.clamp(-1, 2), float_pha.clamp(-1, 2))
    )


def muon_direction(gradient):
    """Apply Muon's polynomial five times to the singular values."""
    matrix = gradient.reshape(len(gradient) if gradient.dim() > 1 else 1, -1)
    left, values, right = torch.linalg.svd(matrix, full_matrices=False)
    values = values / values.norm().clamp(min=1e-12)
    for _ in range(5):
        values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
    return (left * values @ right * max(matrix.shape) ** 0.5).view(gradient.shape)


def is_crop_of(crop, frames):
    squares = frames.unfold(2, 16, 16).unfold(3, 16, 16).flatten(2, 3).unbind(2)
    return any(torch.allclose(crop, square, atol=1e-3) for square in squares)


@pytest.mark.usefixtures("official_weights")
def test_a_fit_of_the_slim_decoder_equals_a_plain_loop(cache, tmp_path, monkeypatch):
    weights = {"mse_weight": 3, "coherence_weight": 0.7, "fgr_weight": 0.4, "margin_weight": 0.3}
    phase = SlimModule(crop=16, lead_in=6, lr=0.01, max_grad_norm=0.05, **weights)
    draws, first, decode = [], [], slimming.decode

    def watched(network, names, crops, settle=0):
        if network is phase.network:
            draws.append((crops, settle))
            first.append(first[0] if first else copy.deepcopy(network))
        return decode(network, names, crops, settle)

    monkeypatch.setattr(slimming, "decode", watched)
    monkeypatch.setattr("ptq4vm.phases.slim.module._MEASURED_CROPS", 4)
    data = make_data(cache, seq_length=3, batch_size=2, steps_per_epoch=STEPS // 2)
    batches = []
    watcher = LambdaCallback(on_train_batch_start=lambda _, __, batch, ___: batches.append(batch))
    L.Trainer(**QUIET, max_epochs=2, default_root_dir=tmp_path, callbacks=watcher).fit(phase, data)
    assert {0} < {settle for _, settle in draws} <= set(range(7))
    for batch, (crops, _) in zip(batches, draws, strict=True):
        for number, crop in zip(batch.tolist(), crops["src"], strict=True):
            assert is_crop_of(crop, data.calibration_set[number].src)

    network, teacher = first[0], phase.teacher
    start, parameters = copy_learned(network), learned(network)
    momenta = dict.fromkeys(parameters, 0.0)
    for step, (crops, settle) in enumerate(draws):
        network.zero_grad()
        slim_loss(network, teacher, crops, settle).backward()
        nn.utils.clip_grad_norm_(parameters.values(), 0.05)
        for name, value in parameters.items():
            momenta[name] = 0.9 * momenta[name] + 0.1 * value.grad
            direction = muon_direction(0.9 * momenta[name] + 0.1 * value.grad)
            size = teacher.get_parameter(name).square().mean().sqrt()
            value.data -= 0.01 * size * (step + 1) / 15 * cosine(step) * direction
    fitted = {name: phase.network.get_parameter(name) for name in parameters}
    assert_same_path(start, fitted, copy_learned(network))

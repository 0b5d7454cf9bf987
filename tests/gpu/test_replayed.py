"""A replayed function gives what a plain call gives, or is called plainly."""

import copy
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import numpy as np
import pytest
import torch
from torch import nn

from ptq4vm.deploy import backends
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.replay import Replayed
from ptq4vm.models import create_model
from ptq4vm.models.devices import full_float32


@pytest.fixture
def layers(replays):
    torch.manual_seed(0)
    with full_float32():
        yield nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)).to("cuda")


def captured(layers, function=None):
    replayed = Replayed(function or layers, [layers])
    for _ in range(2):
        replayed(torch.zeros(3, 4, device="cuda"))
    return replayed


def gradients(layers):
    return [parameter.grad for parameter in layers.parameters()]


def test_outputs_stay_and_gradients_accumulate_for_inputs_of_two_shapes(layers, replays):
    plain, replayed = copy.deepcopy(layers), Replayed(layers, [layers])
    inputs = [torch.randn(3 + number % 2, 4, device="cuda") for number in range(8)]
    outputs = {plain: [], replayed: []}
    for x in inputs:
        for function, kept in outputs.items():
            kept.append(function(x))
            kept[-1].square().sum().backward()
    torch.testing.assert_close(*outputs.values())
    torch.testing.assert_close(gradients(layers), gradients(plain))
    assert len(replays) == 2 * 6


def test_each_loss_may_have_its_own_backward_pass(layers):
    plain, x = copy.deepcopy(layers), torch.randn(3, 4, device="cuda")
    for function in (plain, captured(layers)):
        y = function(x)
        y[0].sum().backward(retain_graph=True)
        y[1].square().sum().backward()
    torch.testing.assert_close(gradients(layers), gradients(plain))


def test_a_backward_pass_after_another_call_is_refused(layers):
    replayed = captured(layers)
    first, _ = (replayed(torch.randn(3, 4, device="cuda")) for _ in range(2))
    with pytest.raises(PTQ4VMError, match="replay to false"):
        first.sum().backward()


def test_random_numbers_are_those_of_plain_calls(layers):
    def dropped(x):
        return layers(x) * torch.rand_like(x[:, :2])

    x, results = torch.ones(3, 4, device="cuda"), []
    for function in (dropped, Replayed(dropped, [layers])):
        torch.manual_seed(1)
        results.append([function(x) for _ in range(4)])
    torch.testing.assert_close(*results)


def test_a_thread_captures_only_after_a_plain_call_of_its_own(layers, replays):
    replayed, x = Replayed(layers, [layers]), torch.ones(3, 4, device="cuda")
    with ThreadPoolExecutor(1) as other:
        other.submit(replayed, x).result()
    replayed(x)
    assert not replays
    torch.testing.assert_close(replayed(x), layers(x))
    assert len(replays) == 1


def test_a_hook_runs_in_every_call(layers):
    replayed, x, calls = captured(layers), torch.ones(3, 4, device="cuda"), []
    with layers[1].register_forward_hook(lambda *_: calls.append(None)):
        for _ in range(3):
            replayed(x)
    assert len(calls) == 3


@pytest.mark.parametrize("change", ["weight", "module", "frozen"])
def test_a_change_of_the_modules_is_followed(layers, change):
    replayed, x = captured(layers), torch.ones(3, 4, device="cuda")
    if change == "weight":
        layers[0].weight.data = 2 * layers[0].weight.data
    elif change == "module":
        layers[1] = nn.ReLU()
    else:
        layers[0].requires_grad_(False)
    for _ in range(3):
        torch.testing.assert_close(replayed(x), layers(x))
    replayed(x).sum().backward()
    assert (layers[0].weight.grad is None) == (change == "frozen")


@pytest.mark.parametrize("name", ["rvm_mobilenetv3", "modnet"])
def test_clips_that_are_matted_at_once_get_the_mattes_of_plain_calls(name, replays):
    torch.manual_seed(0)
    network = create_model(name, "official" if name == "rvm_mobilenetv3" else None).eval()
    clips = np.random.default_rng(0).integers(0, 256, (2, 4, 64, 96, 3), np.uint8)

    def matte_clips(replay):
        backend = backends.PyTorchBackend(network.to("cuda"), "float32", replay)
        function, in_step = backend.open((64, 96), 0.5), Barrier(2, timeout=60)

        def play(frames):
            state, mattes = None, []
            for frame in frames:
                fgr, pha, state = function(frame, state)
                mattes.append(np.dstack([fgr, pha]))
                in_step.wait()
            return mattes

        with ThreadPoolExecutor(2) as threads, full_float32():
            return np.array(list(threads.map(play, clips)), int)

    assert np.abs(matte_clips(replay=True) - matte_clips(replay=False)).max() <= 1
    assert len(replays) == 2 * 3  # each thread's first frame is plain

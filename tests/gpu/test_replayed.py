"""A replayed function gives what a plain call gives, or is called plainly."""

import copy
import gc
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from ptq4vm.deploy import backends
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import cuda_graph
from ptq4vm.graph.replay import REPLAY_LOG, Replayed, ReplayLog
from ptq4vm.models import create_model
from ptq4vm.models.devices import full_float32


@pytest.fixture
def layers(replays):
    torch.manual_seed(0)
    with full_float32():
        yield nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)).to("cuda")


@pytest.fixture(autouse=True)
def reasons():
    """Return the list of reasons for plain calls."""
    token = REPLAY_LOG.set(log := ReplayLog())
    yield log.reasons
    REPLAY_LOG.reset(token)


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
    assert len(replays) == 2 * (6 + 2)  # each shape has a comparison too


def test_only_so_many_shapes_get_a_graph(layers, reasons):
    replayed = Replayed(layers, [layers])
    for rows in 2 * [*range(1, 10)]:
        replayed(torch.ones(rows, 4, device="cuda"))
    assert reasons == ["the inputs have more than 8 shapes"]


def test_each_loss_may_have_its_own_backward_pass(layers):
    plain, x = copy.deepcopy(layers), torch.randn(3, 4, device="cuda")
    for function in (plain, captured(layers)):
        y = function(x)
        y[0].sum().backward(retain_graph=True)
        y[1].square().sum().backward()
    torch.testing.assert_close(gradients(layers), gradients(plain))


def test_a_call_before_the_last_backward_pass_is_plain(layers, reasons):
    plain, inputs = copy.deepcopy(layers), torch.randn(2, 3, 4, device="cuda")
    for function in (plain, captured(layers)):
        sum(function(x).square().sum() for x in inputs).backward()
    torch.testing.assert_close(gradients(layers), gradients(plain))
    assert reasons == ["the network runs again before its backward pass"]


def test_a_backward_pass_that_a_graph_cannot_take_is_refused(layers):
    replayed, x = captured(layers), torch.randn(3, 4, device="cuda")
    loss = replayed(x).sum()
    with pytest.raises(PTQ4VMError, match="replay to false"):
        torch.autograd.grad(loss, layers[0].weight, create_graph=True)
    loss.backward(retain_graph=True)
    replayed(x)
    with pytest.raises(PTQ4VMError, match="replay to false"):
        loss.backward()


def test_parameters_that_no_loss_reaches_get_no_gradient(layers, replays):
    replayed = captured(layers, lambda x: (hidden := layers[0](x), layers[2](hidden)))
    replays.clear()
    replayed(torch.ones(3, 4, device="cuda"))[0].sum().backward()
    assert len(replays) == 2
    assert [gradient is None for gradient in gradients(layers)] == [False, False, True, True]


def test_random_numbers_are_those_of_plain_calls(layers):
    def dropped(x):
        return layers(x) * torch.rand_like(x[:, :2])

    x, results = torch.ones(3, 4, device="cuda"), []
    for function in (dropped, Replayed(dropped, [layers])):
        torch.manual_seed(1)
        results.append([function(x) for _ in range(4)])
    torch.testing.assert_close(*results)


def test_a_capture_follows_a_plain_backward_pass_of_all_outputs(layers, monkeypatch):
    seen, capture = [], cuda_graph._capture

    def function(x):
        outputs = layers[0](x), layers(x)
        outputs[1].register_hook(lambda _: seen.append("backward"))
        return outputs

    monkeypatch.setattr(cuda_graph, "_capture", lambda x: seen.append("capture") or capture(x))
    captured(layers, function)
    assert seen[:2] == ["backward", "capture"]


def test_the_collector_is_off_only_while_a_thread_may_capture(layers, monkeypatch):
    states = []

    class Lock:
        def __enter__(self, *_):
            states.append(gc.isenabled())

        __exit__ = __enter__

    monkeypatch.setattr(cuda_graph, "_CAPTURING", Lock())
    captured(layers)
    assert states == [True] * 4


class Scaled(nn.Module):
    of_class = 1.0

    def __init__(self):
        super().__init__()
        self.number, self.flag, self.listed = 1.0, False, [1.0]
        self.settings = SimpleNamespace(by_name={"factor": 1.0})
        self.array, self.on_cpu = np.ones(1), torch.ones(())

    def forward(self, x):
        factor = self.number * self.listed[0] * self.settings.by_name["factor"] * self.of_class
        return x * factor * float(self.array[0]) * self.on_cpu.item() + self.flag


CHANGES = {
    "number": lambda module, x: setattr(module, "number", x),
    "flag": lambda module, x: setattr(module, "flag", not module.flag),
    "listed": lambda module, x: module.listed.__setitem__(0, x),
    "settings.by_name.factor": lambda module, x: module.settings.by_name.update(factor=x),
    "array": lambda module, x: module.array.fill(x),
    "on_cpu": lambda module, x: module.on_cpu.fill_(x),
    "of_class": lambda module, x: setattr(type(module), "of_class", x),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_changed_number_or_flag_is_followed(layers, name, replays, reasons, monkeypatch):
    monkeypatch.setattr(Scaled, "of_class", 1.0)
    replayed, x = captured(layers.append(Scaled())), torch.ones(3, 4, device="cuda")
    CHANGES[name](layers[-1], 2.0)
    replays.clear()
    for _ in range(3):
        torch.testing.assert_close(replayed(x), layers(x))
    assert replays  # one change costs one capture
    assert not reasons
    replays.clear()
    for factor in range(3, 9):
        CHANGES[name](layers[-1], float(factor))
        torch.testing.assert_close(replayed(x), layers(x))
    assert not replays
    assert reasons == [f"Scaled.{name} keeps changing"]


@pytest.mark.filterwarnings("ignore:Anomaly Detection|.*Profiler clears")
@pytest.mark.parametrize("word", ["anomaly", "profiler"])
def test_calls_are_plain_while_they_are_inspected(layers, word, replays, reasons):
    replayed, x = captured(layers), torch.ones(3, 4, device="cuda")
    replays.clear()
    with torch.autograd.detect_anomaly() if word == "anomaly" else torch.profiler.profile():
        replayed(x).sum().backward()
    assert not replays
    assert word in reasons[0]
    replayed(x)
    assert replays


@pytest.mark.parametrize("first_change", [0, 5])
def test_a_replay_that_differs_ends_the_replays(layers, first_change, replays, reasons):
    calls = []

    def function(x):
        calls.append(None)
        return layers(x) * (len(calls) if step >= first_change else 1)

    replayed, x = Replayed(function, [layers]), torch.ones(3, 4, device="cuda")
    for step in range(17 if first_change else 2):  # noqa: B007
        result = replayed(x).detach()
    torch.testing.assert_close(result, layers(x) * len(calls))
    (reason,) = reasons
    assert "differed" in reason
    assert ("Start again" in reason) == bool(first_change)


def test_a_graph_gives_way_to_a_plain_call_that_lacks_memory(layers, reasons, monkeypatch):
    def lack_memory(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    replayed, x = captured(layers), torch.ones(3, 4, device="cuda")
    monkeypatch.setattr(cuda_graph.CapturedPasses, "_call_plainly", lack_memory)
    for _ in range(16):
        torch.testing.assert_close(replayed(x), layers(x))
    (reason,) = reasons
    assert "out of memory" in reason


def test_a_forward_pass_that_updates_its_buffers_is_plain(layers, replays, reasons):
    replayed = captured(layers.append(nn.BatchNorm1d(2).to("cuda")))
    replayed(torch.ones(3, 4, device="cuda"))
    assert layers[-1].num_batches_tracked == 3
    assert not replays
    assert "changes BatchNorm1d" in reasons[0]


@pytest.mark.parametrize("fault", ["reads", "learns_elsewhere"])
def test_calls_are_plain_after_a_failed_capture(layers, fault, replays, reasons):
    other = torch.ones((), device="cuda", requires_grad=True)
    stream, x = torch.cuda.current_stream(), torch.ones(3, 4, device="cuda")

    def function(x):
        return layers(x) * (x.sum().item() if fault == "reads" else other)

    replayed = captured(layers, function)
    torch.testing.assert_close(replayed(x), function(x))
    assert not replays
    (reason,) = reasons
    assert "capture or its check failed" in reason
    assert torch.cuda.current_stream() == stream
    torch.testing.assert_close(captured(layers)(x), layers(x))
    assert replays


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
    assert len(replays) == 2 * 4  # the first frame is plain, and the second is replayed twice

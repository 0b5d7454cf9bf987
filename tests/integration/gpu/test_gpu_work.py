"""Tests of networks on GPUs at real sizes, and of the number of kernels that work takes there.

A GPU waits while the CPU launches kernels, about 10 µs for each. A bound that is exceeded is to be
raised only if the kernels are worth it.
"""

from contextlib import nullcontext

import lightning.pytorch as L
import numpy as np
import pytest
import tiny
import torch
from gpu_work import gpu_work
from jobs import PLAIN_GAC, QUIET, make_data
from pretend_device import pretend_gpus
from torch._subclasses.fake_tensor import FakeTensorMode

from ptq4vm.deploy.backends import PyTorchBackend, to_float16
from ptq4vm.graph.loading import fold_learned_
from ptq4vm.models import create_model, list_models
from ptq4vm.models.registry import callers_models
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.phases.solver.input_scales import choose_input_scales
from ptq4vm.quantizers import QConfig, QuantizedConv2d, QuantSpec
from ptq4vm.settings.frames import auto_downsample_ratio

NETWORKS = ("rvm_mobilenetv3", "rvm_resnet50", "modnet")


@pytest.mark.parametrize("name", NETWORKS)
@pytest.mark.parametrize("precision", ["float32", "float16"])
def test_all_tensors_of_a_network_are_on_the_gpu_at_real_sizes(name, precision):
    """Run without memory or arithmetic: tensors have only sizes, types and devices."""
    network = create_model(name).eval()
    if precision == "float16":
        network = to_float16(network)
    with FakeTensorMode(), torch.no_grad():
        for module in network.modules():
            for tensors in (module._parameters, module._buffers):
                for key, tensor in tensors.items():
                    if tensor is not None:
                        fake = torch.empty(tensor.shape, dtype=tensor.dtype, device="cuda")
                        tensors[key] = fake
        for size in ((1080, 1920), (2160, 3840)):
            network.downsample_ratio = auto_downsample_ratio(*size)
            src = torch.empty(1, 3, *size, device="cuda", dtype=getattr(torch, precision))
            output = network.forward_frame(src, network.initial_state(src))
            output = network.forward_frame(src, output.state)
            for tensor in (output.fgr, output.pha, *output.state):
                assert (tensor.device.type, tensor.dtype) == ("cuda", src.dtype)
            assert output.pha.shape == (1, 1, *size)


def test_every_network_is_tested():
    assert {*NETWORKS} == {*list_models()} - {*callers_models()}


FRAMES = {"rvm_mobilenetv3": (0.5, 320), "rvm_resnet50": (0.5, 350), "modnet": (1.0, 400)}
"""Downsample ratio, and largest number of kernels."""


@pytest.mark.parametrize("name", FRAMES)
def test_a_frame_takes_few_kernels_and_waits(name):
    frame = np.zeros((64, 96, 3), np.uint8)
    ratio, most = FRAMES[name]
    with pretend_gpus():
        function = PyTorchBackend(create_model(name).eval().to("cuda")).open((64, 96), ratio)
        _, _, state = function(frame, None)
        with gpu_work() as work:
            function(frame, state)
    assert 0.8 * most < work.launches < most
    assert work.waits <= 3  # for foreground and alpha, and whether they are finite


@pytest.mark.parametrize(("bits", "grid", "most"), [(4, "affine", 460), (8, "symmetric", 360)])
def test_a_large_layer_gets_the_input_scales_of_a_cpu_in_few_kernels(bits, grid, most):
    torch.manual_seed(0)
    weight_spec = QuantSpec(bits, grid, "per_channel")
    layer = QuantizedConv2d(torch.nn.Conv2d(256, 96, 1), weight_spec, QuantSpec(4))
    x = torch.randn(1, 256, 4, 4) * torch.randn(256, 1, 1).exp()
    (expected,) = choose_input_scales([layer], lambda: layer(x))
    with pretend_gpus():
        layer.to("cuda")
        with gpu_work() as work:
            (chosen,) = choose_input_scales([layer], lambda: layer(x.to("cuda")))
        assert torch.equal(chosen.scale.cpu(), expected.scale)
    assert 0.8 * most < work.launches < most


class SecondSteps(L.Callback):
    """Callback that counts the work of the second step of each epoch."""

    def __init__(self):
        self.works = []

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        self.context = gpu_work() if batch_idx == 1 else nullcontext()
        self.work = self.context.__enter__()

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.context.__exit__(None, None, None)
        if batch_idx == 1:
            self.works.append(self.work)


def test_the_last_validation_folds_on_the_cpu_as_the_end_of_the_fit_does(tmp_path, monkeypatch):
    devices = []

    def fold(network):
        devices.append(network.runs_on.type)
        fold_learned_(network)

    monkeypatch.setattr("ptq4vm.phases.base.fold_learned_", fold)
    data = make_data(tmp_path / "cache")
    trainer = {**QUIET, "accelerator": "gpu", "limit_val_batches": 1, "default_root_dir": tmp_path}
    with pretend_gpus():
        qconfig = QConfig(range_method="minmax")
        phase = BlockReconstructionModule(
            tiny.TinyMatting().eval(), qconfig=qconfig, rounding="adaround", affine_lr=1e-3
        )
        L.Trainer(**trainer).fit(phase, data)
    assert devices == ["cpu", "cpu"]


def test_a_step_takes_few_kernels_and_waits(tmp_path):
    torch.manual_seed(0)
    network = tiny.TinyMatting().eval()
    data = make_data(tmp_path / "cache", num_sequences=1, seq_length=3).batches(1, 3)
    path = tmp_path / "biq.safetensors"
    blocks, whole = SecondSteps(), SecondSteps()
    trainer = {**QUIET, "accelerator": "gpu", "default_root_dir": tmp_path}
    with pretend_gpus():
        phase = BlockReconstructionModule(
            network,
            qconfig=QConfig("W8A8", range_method="minmax"),
            output=path,
            rounding="codes",
            affine_lr=1e-3,
        )
        L.Trainer(max_epochs=phase.epochs, callbacks=[blocks], **trainer).fit(phase, data)
        settings = {"window": 2, "weight_lr": 1e-3, "feature_weight": 1.0, "average": 0.98}
        phase = GACModule(path, network, **PLAIN_GAC | settings)
        L.Trainer(max_epochs=1, callbacks=[whole], **trainer).fit(phase, data)
    kernels = [work.launches for work in blocks.works + whole.works]
    bounds = (115, 450, 160, 570)  # of the three blocks, and of the whole network
    assert all(0.6 * most < count < most for count, most in zip(kernels, bounds, strict=True))
    assert [work.waits for work in blocks.works] == [0, 0, 0]
    assert whole.works[0].waits <= 1

"""Operations that people use in their networks, traced, quantized and exported."""

import numpy as np
import onnxruntime
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torchvision import transforms
from torchvision.ops import Permute

from ptq4vm.deploy import ExportOptions, export_onnx
from ptq4vm.graph import quantize_network, quantized_layers
from ptq4vm.models import from_module
from ptq4vm.quantizers import QConfig, activation_quantizers, observing

SIZE = (32, 48)


class Operations(nn.Module):
    """Applies each operation to the features, and adds up the results."""

    def __init__(self, *operations):
        super().__init__()
        self.normalize = transforms.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
        self.first = nn.Conv2d(3, 4, 3, 2, 1)
        self.operations = nn.ModuleList(operations)
        self.last = nn.Conv2d(4, 1, 1)

    def forward(self, src):
        x = self.first(self.normalize(src)).sigmoid()
        total = x
        for operation in self.operations:
            total = total + F.interpolate(operation(x), x.shape[2:], mode="bilinear")
        return F.interpolate(self.last(total), src.shape[2:], mode="bilinear").sigmoid()


class Call(nn.Module):
    """Calls a function, as networks do without a module."""

    def __init__(self, function, **options):
        super().__init__()
        self.function, self.options = function, options

    def forward(self, x):
        return self.function(x, **self.options)


OPERATIONS = {
    "pooling": [
        *(nn.AdaptiveAvgPool2d(bins) for bins in (1, 2, 3, 6, (None, 1))),
        nn.AdaptiveMaxPool2d(3),
        Call(F.adaptive_avg_pool2d, output_size=(3, 5)),
    ],
    "resizing": [
        *(nn.Upsample(scale_factor=2, mode=mode) for mode in ("nearest-exact", "bicubic")),
        Call(F.interpolate, scale_factor=0.5, mode="area"),
        Call(F.interpolate, scale_factor=0.4, mode="bilinear", recompute_scale_factor=True),
        Call(F.interpolate, scale_factor=2, mode="bilinear", align_corners=True),
    ],
    "padding": [
        *(nn.Conv2d(4, 4, 3, padding=1, padding_mode=m) for m in ("reflect", "replicate")),
        nn.Conv2d(4, 4, 3, padding=1, padding_mode="circular"),
        nn.Conv2d(4, 4, 3, padding="same", dilation=2),
        *(Call(F.pad, pad=(2, 1, 0, 3), mode=mode) for mode in ("reflect", "circular")),
    ],
    "missing in the exporter": [
        nn.Sequential(Permute([0, 2, 3, 1]), nn.RMSNorm(4), Permute([0, 3, 1, 2])),
        Call(lambda x: F.rms_norm(x.movedim(1, 3), [4], eps=0.1).movedim(3, 1)),
        Call(lambda x: torch.hypot(x.exp2(), x.expm1())),
    ],
    "others": [
        nn.ChannelShuffle(2),
        nn.Threshold(0.5, 0.1),
        nn.Mish(),
        nn.PReLU(4),
        nn.InstanceNorm2d(4, affine=True, track_running_stats=True),
    ],
}


def quantized(network):
    """Quantize a network to 8 bits without learning."""
    copy = quantize_network(network, QConfig(range_method="minmax"))
    with observing(activation_quantizers(copy)):
        copy.forward_frame(torch.rand(2, 3, *SIZE), ())
    for layer in quantized_layers(copy).values():
        layer.fix_()
    return copy


@pytest.mark.parametrize("kind", OPERATIONS)
@torch.no_grad()
@pytest.mark.slow
def test_usual_operations_are_quantized_and_exported(tmp_path, kind):
    torch.manual_seed(0)
    network = from_module(Operations(*OPERATIONS[kind]).eval(), SIZE, name=kind)
    for model, tolerance in ((network, 1e-5), (quantized(network), 0.02)):
        path = tmp_path / "model.onnx"
        export_onnx(model, *SIZE, path, ExportOptions(target="openvino", dynamic_size=True))
        session = onnxruntime.InferenceSession(path)
        for size in (SIZE, (46, 70)):
            src = torch.rand(1, 3, *size)
            expected = model.forward_frame(src, ()).pha
            (pha,) = session.run(["pha"], {"src": src.numpy()})
            assert np.abs(pha - expected.numpy()).max() < tolerance

"""Tests of MODNet against a functional reference with the authors' parameter names."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torchvision.models import mobilenet_v2

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import fold_batch_norm_, partition, quantize_network, quantized_layers
from ptq4vm.models import MODNet, create_model
from ptq4vm.quantizers import QConfig

pytestmark = pytest.mark.slow


class Reference:
    """Functional MODNet that creates its state dict at random during the forward pass."""

    def __init__(self):
        self.state = {}
        torch.manual_seed(0)

    def get(self, name, *shape):
        draw = torch.randn(shape)
        if name.endswith(("running_var", "norm.weight")):
            draw = torch.rand(shape) + 0.5
        elif "norm" not in name:
            draw /= max(1, torch.Size(shape[1:]).numel()) ** 0.5  # of its inputs
        return self.state.setdefault(name, draw)

    def conv(self, x, name, out, kernel, stride=1):
        weight = self.get(f"{name}.weight", out, x.shape[1], kernel, kernel)
        return F.conv2d(x, weight, self.get(f"{name}.bias", out), stride, kernel // 2)

    def ibn(self, x, name, out, kernel, stride=1):
        first, second = self.conv(x, f"{name}.layers.0", out, kernel, stride).chunk(2, 1)
        norm = f"{name}.layers.1.bnorm"
        self.state[f"{norm}.num_batches_tracked"] = torch.tensor(7)
        mean = self.get(f"{norm}.running_mean", out // 2)
        variance = self.get(f"{norm}.running_var", out // 2)
        weight = self.get(f"{norm}.weight", out // 2)
        bias = self.get(f"{norm}.bias", out // 2)
        first = F.batch_norm(first, mean, variance, weight, bias)
        return torch.cat([first, F.instance_norm(second)], 1).relu()

    def encoder(self, x):
        """Run torchvision's MobileNetV2, whose layers the authors count without nesting."""
        features = []
        for index, unit in enumerate(mobilenet_v2().features.eval()):
            name = f"backbone.model.features.{index}" + (".conv" if 0 < index < 18 else "")
            position = 0
            for layer in unit.modules():
                if isinstance(layer, nn.BatchNorm2d):
                    layer.running_mean.normal_()
                    layer.running_var.uniform_(0.5, 1.5)
                if isinstance(layer, nn.Conv2d | nn.BatchNorm2d):
                    for key, value in layer.state_dict().items():
                        self.state[f"{name}.{position}.{key}"] = value
                    # An activation follows each BatchNorm.
                    position += 1 if isinstance(layer, nn.Conv2d) else 2
            x = unit(x)
            features.append(x)
        return features[1], features[3], features[18]

    def __call__(self, src):
        def scaled(x, factor):
            return F.interpolate(x, scale_factor=factor, mode="bilinear", align_corners=False)

        x = (src - 0.5) / 0.5
        enc2x, enc4x, enc32x = self.encoder(x)
        first_weight = self.get("lr_branch.se_block.fc.0.weight", 320, 1280)
        second_weight = self.get("lr_branch.se_block.fc.2.weight", 1280, 320)
        gate = F.linear(enc32x.mean((2, 3)), first_weight).relu()
        gate = F.linear(gate, second_weight).sigmoid()
        lr = self.ibn(scaled(enc32x * gate[:, :, None, None], 2), "lr_branch.conv_lr16x", 96, 5)
        lr8x = self.ibn(scaled(lr, 2), "lr_branch.conv_lr8x", 32, 5)
        self.conv(lr8x, "lr_branch.conv_lr.layers.0", 1, 3, 2)
        enc2x = self.ibn(enc2x, "hr_branch.tohr_enc2x", 32, 1)
        hr = self.ibn(torch.cat([scaled(x, 0.5), enc2x], 1), "hr_branch.conv_enc2x", 32, 3, 2)
        enc4x = self.ibn(enc4x, "hr_branch.tohr_enc4x", 32, 1)
        hr = self.ibn(torch.cat([hr, enc4x], 1), "hr_branch.conv_enc4x", 64, 3)
        hr = torch.cat([hr, scaled(lr8x, 2), scaled(x, 0.25)], 1)
        for i, out in enumerate((64, 64, 32)):
            hr = self.ibn(hr, f"hr_branch.conv_hr4x.{i}", out, 3)
        hr = torch.cat([scaled(hr, 2), enc2x], 1)
        for i, out in enumerate((64, 32, 32, 32)):
            hr = self.ibn(hr, f"hr_branch.conv_hr2x.{i}", out, 3)
        detail = self.ibn(torch.cat([scaled(hr, 2), x], 1), "hr_branch.conv_hr.0", 32, 3)
        self.conv(detail, "hr_branch.conv_hr.1.layers.0", 1, 1)
        f = scaled(self.ibn(scaled(lr8x, 2), "f_branch.conv_lr4x", 32, 5), 2)
        f = self.ibn(torch.cat([f, hr], 1), "f_branch.conv_f2x", 32, 3)
        f = self.ibn(torch.cat([scaled(f, 2), x], 1), "f_branch.conv_f.0", 16, 3)
        return self.conv(f, "f_branch.conv_f.1.layers.0", 1, 1).sigmoid()


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    """Return a checkpoint in the authors' layout, a frame, and its reference alpha."""
    reference = Reference()
    src = torch.rand(1, 3, 64, 96)
    alpha = reference(src)
    state = {}
    for name, value in reference.state.items():
        state[f"module.{name}"] = value
        if name.startswith("backbone."):  # which the authors' network holds twice
            state[f"module.lr_branch.{name}"] = value
    path = tmp_path_factory.mktemp("weights") / "modnet.ckpt"
    torch.save(state, path)
    return path, src, alpha


def test_published_names_and_what_they_compute(published):
    path, src, alpha = published
    network = create_model("modnet", weights=path)
    output = network.forward_frame(src, ())
    assert alpha.std() > 0.05
    torch.testing.assert_close(output.pha, alpha, rtol=0, atol=1e-5)
    assert torch.equal(output.fgr, src)
    assert output.state == ()


def test_other_files(published, tmp_path):
    published_path, _, _ = published
    state = create_model("modnet", weights=published_path).state_dict()
    torch.save(state, tmp_path / "saved.pth")
    loaded_state = create_model("modnet", weights=tmp_path / "saved.pth").state_dict()
    assert all(torch.equal(value, loaded_state[name]) for name, value in state.items())
    with pytest.raises(PTQ4VMError, match="looks like modnet"):
        create_model("rvm_resnet50", weights=tmp_path / "saved.pth")
    state = torch.load(published_path, weights_only=True)
    del state["module.f_branch.conv_f.0.layers.0.weight"]
    torch.save(state, tmp_path / "less.ckpt")
    with pytest.raises(PTQ4VMError, match=r"1 missing: f_branch\.conv_f\.0\.layers\.0\.weight"):
        create_model("modnet", weights=tmp_path / "less.ckpt")


@pytest.mark.parametrize("ratio", [1.0, 0.4, 0.25])
@pytest.mark.parametrize("size", [(33, 65), (64, 64), (90, 160)])
def test_any_size_and_ratio(ratio, size):
    src = torch.rand(2, 2, 3, *size)
    with torch.no_grad():
        output = create_model("modnet", downsample_ratio=ratio).unroll(src)
    assert output.pha.shape == (2, 2, 1, *size)
    assert torch.equal(output.fgr, src)
    assert 0 <= output.pha.min() <= output.pha.max() <= 1


def test_the_body_works_at_the_ratio():
    values, _ = MODNet(0.4).eval().forward_values(torch.rand(1, 3, 720, 1280), ())
    assert values["image"].shape == (1, 3, 288, 512)
    assert values["enc32x"].shape == (1, 1280, 9, 16)
    with pytest.raises(PTQ4VMError, match=r"downsample_ratio in \(0, 1\]"):
        MODNet(0.0)


def test_all_that_is_executed_is_quantized(published):
    path, src, _ = published
    network = create_model("modnet", weights=path)
    folded = fold_batch_norm_(create_model("modnet", weights=path))
    with torch.no_grad():
        alpha = folded.forward_frame(src, ()).pha
        expected_alpha = network.forward_frame(src, ()).pha
    torch.testing.assert_close(alpha, expected_alpha, rtol=0, atol=1e-5)
    quantized = quantize_network(network, QConfig(range_method="minmax"))
    names = set(quantized_layers(quantized))
    assert len(names) == 52 + 2 + 2 + 11 + 4
    assert {"lr_branch.se_block.fc.0", "f_branch.conv_f.1.layers.0"} <= names
    assert not [name for name in names if "conv_lr." in name or "conv_hr." in name]
    assert len(partition(quantized)) == 30

"""Networks with chosen pixels, even kernels or half precision, from the module to its model."""

import lightning.pytorch as L
import pytest
import tiny
import torch
from torch import nn

from ptq4vm import QConfig, VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantize_network, quantized_layers
from ptq4vm.graph.trace import layers_after_choice
from ptq4vm.models import from_module
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.pipeline.report.layers import measure_signal

SIZE = (32, 48)
QUIET = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


def fit(network, folder, **method):
    """Return the model at W8A8, and its mean difference to float on the calibration clips."""
    frames = {"num_sequences": 12, "seq_length": 2, "height": SIZE[0], "width": SIZE[1]}
    data = VideoMattingDataModule(**frames, settle=0, steps_per_epoch=1, cache_dir=folder)
    phase = BlockReconstructionModule(network, qconfig=QConfig("W8A8"), drop_prob=0.0, **method)
    trainer = L.Trainer(**QUIET, accelerator="cpu", limit_val_batches=0, default_root_dir=folder)
    trainer.fit(phase, datamodule=data)
    clips = torch.stack([data.calibration_set[number].src for number in range(12)])
    with torch.no_grad():
        difference = phase.network.unroll(clips).pha - phase.teacher.unroll(clips).pha
    return phase.network, float(difference.abs().mean())


class Sorting(nn.Module):
    """Refines all pixels in the order of a score, so that the choice can't change the matte."""

    def __init__(self):
        super().__init__()
        self.body = nn.Conv2d(3, 8, 3, padding=1)
        self.refine = nn.Sequential(nn.Linear(7, 16), nn.ReLU(), nn.Linear(16, 1))

    def forward(self, src):
        x = self.body(8 * src - 4).flatten(2).transpose(1, 2)
        order = x[..., :1].topk(SIZE[0] * SIZE[1], dim=1).indices
        refined = self.refine(x[..., 1:].gather(1, order.expand(-1, -1, 7)))
        return torch.zeros_like(refined).scatter(1, order, refined).view(-1, 1, *SIZE).sigmoid()


def test_layers_that_read_chosen_pixels_are_solved_and_reported_on_their_own(tmp_path):
    network = from_module(Sorting(), SIZE, name="sorting", own_size=True)
    assert layers_after_choice(network) == {"net.refine.0", "net.refine.2"}
    _, nearest = fit(network, tmp_path, learn_rounding=False, learn_scales=False)
    model, solved = fit(network, tmp_path, rounding="solved")
    assert solved < 1.2 * nearest
    signals = measure_signal(network, model, torch.rand(2, 3, *SIZE))
    assert signals["net.body"].output > 20
    assert signals["net.refine.0"].output is None


@pytest.mark.filterwarnings("ignore:Using padding='same'")
@pytest.mark.parametrize("kernel", [4, (2, 3)])
def test_an_even_kernel_with_padding_same_is_quantized_at_any_size(kernel):
    net = nn.Sequential(nn.Conv2d(3, 1, kernel, padding="same"), nn.Sigmoid())
    network = from_module(net, SIZE, name="even")
    src = torch.rand(1, 3, 41, 70)
    torch.testing.assert_close(network.forward_frame(src, ()).pha, net(src))
    assert list(quantized_layers(quantize_network(network, QConfig("W8A8")))) == ["net.0"]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_a_network_of_another_precision_is_calibrated_in_float32(tmp_path, dtype):
    network = tiny.TinyMatting().eval().to(dtype)
    _, difference = fit(network, tmp_path, rounding="solved")
    assert difference < 0.02
    assert next(network.parameters()).dtype == dtype


class Calling(nn.Module):
    def __init__(self, conv, call):
        super().__init__()
        self.conv, self.call = conv, call

    def forward(self, x):
        return self.call(self.conv, x)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda conv, x: conv(input=x), "called with a keyword"),
        (lambda conv, x: conv(x[0])[None], "without a batch dimension"),
    ],
)
def test_a_class_that_calls_a_layer_in_another_way_is_refused(call, message):
    network = tiny.TinyMatting().eval()
    network.encoder[0] = Calling(network.encoder[0], call)
    with pytest.raises(PTQ4VMError, match=message):
        quantize_network(network, QConfig("W8A8"))

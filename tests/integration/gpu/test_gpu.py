"""Tests of calibration and matting on pretended GPUs, against the same work on the CPU."""

import json
from unittest import mock

import lightning.pytorch as L
import numpy as np
import pytest
import tiny
import torch
import torch.nn.functional as F
from forked import Forked, ranks
from jobs import QUIET, SMALL, make_data, quantize, skip_report
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, WeightAveraging
from pretend_device import pretend_gpus
from safetensors.torch import load_file
from torch import nn

from ptq4vm import evaluate
from ptq4vm.calibration import make_teacher
from ptq4vm.deploy import ExportOptions, backends, export
from ptq4vm.deploy.benchmark import _Plan, _serve
from ptq4vm.graph import SequenceStore, load_model, quantize_network
from ptq4vm.matting import matte, open_model
from ptq4vm.models import from_module, weights_checksum
from ptq4vm.models.devices import full_float32
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.pipeline.evaluation import cache_noise
from ptq4vm.quantizers import QConfig, observers
from ptq4vm.results.run_index import read_finished_run
from ptq4vm.types import FlowEstimator
from ptq4vm.utils import distributed
from ptq4vm.utils.progress import measured

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
LEARNING = {"scale_inputs": True, "rounding": "codes", "affine_lr": 1e-3}  # as the recipes
ROWS = {
    "biq": {
        "config": "fit/qdrop_w4a4.yaml",
        "options": {f"model.{key}": x for key, x in LEARNING.items()} | {"data.steps_per_epoch": 1},
    },
    "gac": {
        "config": "fit/gac_ofa_w4a4.yaml",
        "start": "biq",
        "options": {
            "model.feature_weight": 1.0, "model.weight_lr": 1e-3, "model.average": 0.9,
            "data.steps_per_epoch": 2, "trainer.max_epochs": 1,
        },
    },
}  # fmt: skip


@pytest.fixture(scope="module", autouse=True)
def _quick_jobs():
    """Let the search of ranges try 2 widths, not 40, and leave out reports."""
    with pytest.MonkeyPatch.context() as patch:
        skip_report(patch.setattr)
        patch.setattr("ptq4vm.quantizers.observers._STEPS", 2)
        yield


def make_network():
    torch.manual_seed(0)
    return tiny.TinyMatting().eval()


def devices(network):
    return {str(tensor.device) for tensor in (*network.parameters(), *network.buffers())}


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """Run one job on the CPU and one on a GPU, each with a cache of its own."""
    folder, network = tmp_path_factory.mktemp("gpu"), make_network().train()

    def run(name):
        settings = {**SMALL, "cache_dir": str(folder / f"{name}-cache")}
        options = {f"data.{key}": x for key, x in settings.items()} | {"trainer.accelerator": name}
        quantize("builtin", folder / name, network, rows=ROWS, options=options, bits=["auto"])

    run("cpu")
    with pretend_gpus():
        network.to("cuda")
        run("gpu")
        assert devices(network) == {"cuda:0"}  # the caller's network stays where it was
    return folder


def test_sensitivity_both_phases_and_metrics_are_those_of_the_cpu(jobs):
    tables = []
    for name in ("cpu", "gpu"):
        rows = read_finished_run(jobs / name).rows
        tables.append([(row.name, row.metrics, row.fidelity) for row in rows])
        assert len(rows) == 3
    assert tables[0] == tables[1]
    layers = [(jobs / name / "auto" / "sensitivity.json").read_text() for name in ("cpu", "gpu")]
    assert json.loads(layers[0])["layers"] == json.loads(layers[1])["layers"]


def test_what_a_gpu_has_computed_is_cached_apart(jobs):
    for name in ("calibration", "references", "cutouts"):
        assert (jobs / "gpu-cache" / name / "cuda").is_dir()
        assert not (jobs / "cpu-cache" / name / "cuda").exists()


@pytest.mark.parametrize("precision", ["high", "highest"])
def test_float32_is_full_for_a_while(precision):
    torch.set_float32_matmul_precision(precision)
    try:
        with full_float32():
            assert not torch.backends.cudnn.allow_tf32
            assert torch.get_float32_matmul_precision() == "highest"
        assert torch.backends.cudnn.allow_tf32
        assert torch.get_float32_matmul_precision() == precision
    finally:
        torch.set_float32_matmul_precision("highest")


class Ampere(CPUAccelerator):
    """The CPU, with the question that Lightning asks when it sets up a GPU with TF32."""

    def setup_device(self, device):
        torch.get_float32_matmul_precision()


@pytest.mark.parametrize(
    ("flag", "value"),
    [
        (torch.backends, "tf32"),
        (torch.backends, "ieee"),
        (torch.backends, "bf16"),
        (torch.backends.cuda.matmul, "tf32"),
        (torch.backends.cudnn, "tf32"),
        (torch.backends.cudnn.conv, "ieee"),
        (torch.backends.mkldnn.conv, "bf16"),
    ],
)
def test_a_script_may_set_any_precision_flag(flag, value, tmp_path):
    backends = torch.backends
    in_use = set()

    def note(*_):
        for kernels in (backends.cudnn.conv, backends.cuda.matmul, backends.mkldnn.conv):
            in_use.add(kernels.fp32_precision)

    with full_float32():  # which also undoes this test's flag
        flag.fp32_precision = value
        chosen = backends._get_fp32_precision_state()
        layers = nn.Sequential(nn.Conv2d(3, 4, 1), nn.Conv2d(4, 1, 1))
        network = from_module(layers, (32, 48), outputs=torch.sigmoid)
        options = {"accelerator": Ampere(), "callbacks": LambdaCallback(on_train_batch_start=note)}
        trainer = L.Trainer(**QUIET | options, default_root_dir=tmp_path)
        clips = torch.utils.data.DataLoader(torch.rand(2, 2, 3, 32, 48))
        trainer.fit(BlockReconstructionModule(network), clips)
        assert in_use == {"none"}
        assert backends._get_fp32_precision_state() == chosen


def test_a_later_flag_reaches_the_convolutions():
    with full_float32():  # which undoes this test's flags
        torch.backends._set_fp32_precision_state({"cudnn_allow_tf32": True, "cuda.conv": "default"})
        with full_float32():
            pass
        torch.backends.fp32_precision = "ieee"
        assert torch.backends.cudnn.conv.fp32_precision == "ieee"


def test_a_gpu_reads_the_cpus_checkpoint_and_gives_the_same_mattes(jobs):
    frames = list(np.random.default_rng(0).integers(0, 255, (3, 32, 48, 3), np.uint8))
    with pretend_gpus():
        mattes = list(matte(load_model(jobs / "cpu"), frames, device="cuda"))
    expected = list(matte(load_model(jobs / "gpu"), frames, runtime="pytorch"))
    for result, frame in zip(mattes, expected, strict=True):
        np.testing.assert_array_equal(result.pha, frame.pha)
        np.testing.assert_array_equal(result.fgr, frame.fgr)


def test_a_gpu_mattes_in_float16_where_that_was_measured(monkeypatch):
    network = make_network()
    frames = np.random.default_rng(0).integers(0, 255, (3, 192, 320, 3)).astype(np.uint8)
    frames[:, 48:] = 255  # sums of white pixels exceed float16
    expected = np.stack([frame.pha for frame in matte(network, frames, runtime="pytorch")])
    with pretend_gpus():
        network.to("cuda")
        assert open_model(network).why == "PyTorch in float32"
        monkeypatch.setattr(backends, "_MEASURED_IN_FLOAT16", ["tiny"])
        assert open_model(network).why == "PyTorch in float16"
        assert open_model(network, precision="float32").why == "PyTorch in float32"
        alphas = np.stack([frame.pha for frame in matte(network, frames)])
    assert np.abs(alphas.astype(int) - expected).max() <= 1


def test_a_network_is_exported_from_a_gpu(tmp_path):
    options = ExportOptions(target="onnxruntime")
    with pretend_gpus():
        network = make_network().to("cuda")
        assert export(network, 32, 48, tmp_path / "a.onnx", options).parity.mean < 1e-4
        assert devices(network) == {"cuda:0"}


def test_a_fit_goes_on_on_another_device(tmp_path):
    """Begin on a GPU, go on from the first block on the CPU, and from there on a GPU."""
    ends = []
    checkpoint = None
    for number, accelerator in enumerate(("gpu", "cpu", "gpu")):
        with pretend_gpus():
            phase = BlockReconstructionModule(make_network(), qconfig=QConfig("W4A4"), **LEARNING)
            phase.output = tmp_path / f"{number}.safetensors"
            data = make_data(tmp_path / "cache", batch_size=1, steps_per_epoch=1)
            keep = ModelCheckpoint(tmp_path / str(number), save_top_k=-1, filename="{epoch}")
            settings = {**QUIET, "accelerator": accelerator, "enable_checkpointing": True}
            trainer = L.Trainer(callbacks=[keep], default_root_dir=tmp_path, **settings)
            trainer.fit(phase, datamodule=data, ckpt_path=checkpoint, weights_only=True)
        ends.append(load_file(phase.output))
        checkpoint = tmp_path / str(number) / f"epoch={number}.ckpt"
    for end in ends[1:]:
        assert all(torch.equal(end[name], value) for name, value in ends[0].items())


def test_the_average_of_the_weights_lies_beside_them(jobs, tmp_path):
    network, data = make_network(), make_data(tmp_path, batch_size=1, steps_per_epoch=1)
    seen = []

    def look(trainer, *_):
        (averaging,) = [each for each in trainer.callbacks if isinstance(each, WeightAveraging)]
        seen.append(devices(averaging._average_model))

    options = {**QUIET, "accelerator": "gpu", "devices": [1]}
    with pretend_gpus(2):
        phase = GACModule(jobs / "cpu" / "auto" / "biq", network, average=0.9)
        trainer = L.Trainer(
            max_epochs=1, callbacks=[LambdaCallback(on_train_batch_end=look)], **options
        )
        trainer.fit(phase, datamodule=data)
        look(trainer)
    assert seen == [{"cuda:1"}, {"cpu"}]


def test_a_scored_network_stays_where_it_was(tmp_path):
    data = make_data(tmp_path)
    network = make_network()
    data.attach(make_teacher(network))
    scores = []
    with pretend_gpus():
        for accelerator in ("gpu", "cpu"):
            scores.append(evaluate(network.to("cuda"), data, accelerator=accelerator))
            assert devices(network) == {"cuda:0"}
    assert scores[0] == scores[1]


def test_noise_is_cached_for_the_device_that_measures_it(tmp_path):
    data = make_data(tmp_path)
    network = make_network()
    teacher = make_teacher(network)
    data.attach(teacher)
    data.add_references(teacher)
    with pretend_gpus():
        for accelerator in ("gpu", "cpu"):
            cache_noise(network, data, "float", accelerator)
    folder = data.cache_dir / "references"
    assert len(list(folder.glob("*/cuda/*.frames.json"))) == 1
    assert len(list(folder.glob("*/*.frames.json"))) == 1


def test_a_converted_network_lies_where_the_float_one_does():
    with pretend_gpus(2):
        network = quantize_network(make_network().to("cuda:1"), QConfig())
        assert devices(network) == {"cuda:1"}


@pytest.mark.parametrize("order", [torch.channels_last, torch.contiguous_format])
def test_convolutions_on_cuda_have_one_memory_format(order):
    with pretend_gpus(), mock.patch("ptq4vm.types.CUDA_FORMAT", order):
        network = quantize_network(make_network(), QConfig()).to("cuda")
        frame = torch.rand(1, 32, 48, 3, device="cuda").permute(0, 3, 1, 2)
        values, _ = network.forward_values(frame, network.initial_state(frame))
    assert all(values[name].is_contiguous(memory_format=order) for name in ("src", "f1"))


def test_the_flow_is_estimated_where_the_teacher_computes(tmp_path):
    flow_devices = []

    def still(src):
        flow_devices.append(src.device.type)
        return src.new_zeros(1, 2, 32, 48), src.new_ones(1, 1, 32, 48)

    with pretend_gpus():
        teacher = make_teacher(make_network().to("cuda"))
        make_data(tmp_path).attach(teacher, FlowEstimator(still, "still"))
    assert flow_devices == ["cuda", "cuda"]


def test_activations_stay_on_a_gpu_whose_memory_torch_only_keeps(tmp_path, monkeypatch):
    with pretend_gpus(free=2**30):
        for name, reserved in (("full", 0), ("free", 15 * 2**30)):
            monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _, size=reserved: size)
            store = SequenceStore(tmp_path / name, 2, "cuda")
            store.write("a", slice(0, 1), torch.zeros(1, 3))
    assert [path.name for path in tmp_path.iterdir()] == ["full"]  # in a file


def test_activations_on_disk_are_read_by_indices_on_the_gpu(tmp_path):
    with pretend_gpus(free=2**30):
        store = SequenceStore(tmp_path, 2, "cuda")
        store.write("a", slice(0, 2), torch.tensor([[1.0], [2.0]]))
        assert store.read("a", torch.tensor([1], device="cuda")).cpu().tolist() == [[2.0]]


def test_the_peak_is_that_of_the_device_that_works():
    with pretend_gpus():
        peaks = []
        for device in ("cuda", "cpu"):
            with measured(torch.device(device)) as usage:
                pass
            peaks.append(usage["peak_gb"] * 1e9)
    assert peaks[0] == 2**30 != peaks[1]


class Asking:
    """The end of a pipe that asks a benchmark's process for a frame and the memory."""

    def __init__(self):
        self.questions, self.answers = ["memory", "frame"], []
        self.send = self.answers.append

    def recv(self):
        if not self.questions:
            raise EOFError
        return self.questions.pop()

    def close(self):
        pass


def test_speed_is_measured_on_the_gpu_that_is_asked_for():
    with pretend_gpus(2) as asked:
        _serve(Asking(), _Plan("tiny", "tiny", 32, 48, 1.0, 1, "cuda:1"))
    assert asked == {"cuda:1"}
    with pretend_gpus():
        ends = {device: Asking() for device in ("cuda", "cuda:7")}
        for device, end in ends.items():
            _serve(end, _Plan("tiny", "tiny", 32, 48, 1.0, 1, device))
    facts, seconds, megabytes = ends["cuda"].answers
    assert facts.runtime == "torch"
    assert seconds > 0
    assert megabytes == 2**30 / 1e6
    assert "'cuda:7' is not available" in str(ends["cuda:7"].answers[0])


class Ramp(nn.Module):
    """Makes tensors in its frame function."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(4, 1, 3, padding=1)

    def forward(self, x):
        ramp = torch.arange(x.shape[-1], device=x.device) / x.shape[-1]
        more = x.new_zeros(len(x), 1, *x.shape[2:]) + ramp
        return self.conv(torch.cat([x, more], 1)).sigmoid()


def test_a_traced_network_makes_its_tensors_for_its_device_and_the_frames():
    torch.manual_seed(0)
    module = Ramp().eval()
    src = torch.rand(3, 2, 3, 32, 48)
    network = from_module(module, (32, 48), name="ramp")
    with torch.no_grad():
        expected = torch.stack([module(frame) for frame in src.unbind(1)], 1)
    with pretend_gpus(), full_float32():
        alpha = network.to("cuda").unroll(src.to("cuda")).pha
        assert torch.equal(alpha.cpu(), expected)


class Resized(nn.Module):
    """Resizes bilinearly, whose usual gradient isn't deterministic on a GPU."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.Conv2d(3, 8, 3, 2, 1)
        self.head = nn.Conv2d(8, 1, 3, 1, 1)

    def forward(self, x):
        x = F.interpolate(self.encoder(x).relu(), scale_factor=2.0, mode="bilinear")
        return self.head(x).sigmoid()


def test_a_traced_network_is_calibrated_deterministically(tmp_path):
    torch.manual_seed(0)
    network = from_module(Resized().eval(), (32, 48), name="resized")
    data = make_data(tmp_path / "cache", batch_size=1, steps_per_epoch=1)
    trainer = {**QUIET, "accelerator": "gpu", "deterministic": True, "default_root_dir": tmp_path}

    def calibrate(path):
        qconfig = QConfig(range_method="minmax")
        biq = BlockReconstructionModule(network, qconfig=qconfig, output=path, rounding="adaround")
        L.Trainer(max_epochs=biq.epochs, **trainer).fit(biq, datamodule=data)
        gac = GACModule(path, network)
        L.Trainer(max_epochs=1, **trainer).fit(gac, datamodule=data)
        return weights_checksum(biq.network), weights_checksum(gac.network)

    with pretend_gpus():
        after_biq, after_gac = calibrate(tmp_path / "first.safetensors")
        assert calibrate(tmp_path / "second.safetensors") == (after_biq, after_gac)
    assert after_gac != after_biq


# ---- two GPUs, one a process --------------------------------------------------------------------


def calibrate(folder, rounding):
    """Run both phases and a test; save what this process ends with."""
    data = make_data(folder / "cache", seq_length=3, steps_per_epoch=1, eval_clips=2)
    trainer = {**QUIET, "accelerator": "gpu", "devices": 2, "strategy": "ddp"}
    trainer["deterministic"] = True
    trainer["default_root_dir"] = folder
    weights = str(folder / "tiny.safetensors")
    biq = folder / "biq.safetensors"
    phase = BlockReconstructionModule(
        "tiny", weights, qconfig=QConfig("W4A4"), output=biq, rounding=rounding, scale_inputs=True
    )
    L.Trainer(max_epochs=phase.epochs, **trainer).fit(phase, datamodule=data)
    phase = GACModule(biq, weights=weights, feature_weight=0.5, weight_lr=1e-3, window=2)
    L.Trainer(max_epochs=1, **trainer).fit(phase, datamodule=data)
    # Lightning tests under no_grad with Gloo, but in inference mode with NCCL.
    modes = []
    noting = LambdaCallback(
        on_test_start=lambda *_: modes.append(torch.is_inference_mode_enabled())
    )
    with mock.patch("lightning.pytorch.loops.utilities._distributed_is_initialized", bool):
        (metrics,) = L.Trainer(**trainer, callbacks=noting).test(phase, data, verbose=False)
    assert modes == [True]
    end = {"network": weights_checksum(phase.network), **metrics}
    (folder / f"end{distributed.rank()}.json").write_text(json.dumps(end))


def work(folder, rounding):
    """Be one of two processes of a run."""
    observers._STEPS = 2  # of 40: quicker
    with pretend_gpus(2):
        calibrate(folder, rounding)


@pytest.mark.parametrize("rounding", ["solved", "adaround"])
def test_both_processes_end_with_the_same_network_and_metrics(tmp_path, rounding):
    tiny.save_weights(tmp_path / "tiny.safetensors")
    both = Forked(ranks, 2, work, tmp_path, rounding)
    _, errors = both.communicate()
    assert both.returncode == 0, errors
    ends = [json.loads((tmp_path / f"end{rank}.json").read_text()) for rank in range(2)]
    assert ends[0] == ends[1]
    assert ends[0]["test/mad"] > 0

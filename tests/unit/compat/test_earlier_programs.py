"""Programs as they were written for the first release, on a small network."""

import importlib
import warnings
from types import SimpleNamespace

import numpy as np
import pytest
import tiny
import torch
from ptq4vm.data.builtin import BuiltinSource

from ptq4vm import deploy, load_model, video
from ptq4vm._compat import arguments, warning
from ptq4vm._compat.names import MOVED, NAMES, current_path
from ptq4vm.calibration import make_teacher
from ptq4vm.data import Composites, CutOuts, VideoMattingDataModule, Videos
from ptq4vm.data.calibration import CalibrationSet
from ptq4vm.data.storage import write_tensors
from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import create_flow
from ptq4vm.graph import quantize_network, quantized_layers
from ptq4vm.graph.trace import TracedLayer
from ptq4vm.metrics import matting_metrics
from ptq4vm.models.download import WeightSource
from ptq4vm.phases import (
    BlockReconstructionModule,
    BlockReconstructionSettings,
    GACSettings,
    PTQPhase,
)
from ptq4vm.phases.base import FlowSettings
from ptq4vm.pipeline import QuantizeSettings, quantize
from ptq4vm.quantizers import QConfig
from ptq4vm.reporting import Cost, ResultRow
from ptq4vm.types import CalibrationClip

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture(autouse=True)
def _untold(monkeypatch):
    monkeypatch.setattr(warning, "_raised", set())


@pytest.fixture
def weights(tmp_path):
    return tiny.save_weights(tmp_path / "tiny.pth")


def test_a_module_that_moved_as_a_whole_answers_for_all_its_names(monkeypatch):
    monkeypatch.setitem(MOVED, "ptq4vm.mistakes", ["ptq4vm.errors"])
    monkeypatch.setitem(NAMES, "ptq4vm.former", {"Mistake": ("ptq4vm.mistakes", "PTQ4VMError")})
    with pytest.warns(DeprecationWarning, match=r"ptq4vm\.errors\.PTQ4VMError"):
        from ptq4vm.mistakes import PTQ4VMError as moved
    with pytest.warns(DeprecationWarning, match=r"ptq4vm\.errors\.PTQ4VMError"):
        from ptq4vm.former import Mistake as moved_twice
    assert moved is moved_twice is PTQ4VMError
    assert "PTQ4VMError" in importlib.import_module("ptq4vm.mistakes").__all__
    assert current_path("ptq4vm.former.Mistake") == "ptq4vm.errors.PTQ4VMError"
    with pytest.raises(ImportError, match="cannot import name 'slips'"):
        from ptq4vm.mistakes import slips  # noqa: F401


def test_an_earlier_name_warns_once_with_the_present_one():
    with pytest.warns(DeprecationWarning, match=r"ptq4vm\.video\.open_frames") as caught:
        from ptq4vm.inference import open_frames
    assert open_frames is video.open_frames
    assert [record.filename for record in caught] == [__file__]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        from ptq4vm.inference import open_frames
    with pytest.raises(ImportError, match="cannot import name 'close_frames'"):
        from ptq4vm.inference import close_frames  # noqa: F401


def test_export_is_a_module_and_a_function(tmp_path):
    from ptq4vm.export import find_target

    from ptq4vm import export

    assert find_target is deploy.find_target
    with pytest.raises(PTQ4VMError, match="30 frames"):
        export(tiny.TinyMatting(), 64, 96, tmp_path / "x.onnx", "onnxruntime", 17, frames=1)


def test_the_job_takes_its_settings_as_arguments(tmp_path):
    from ptq4vm.pipeline import Row

    rows, qconfig = {"rtn": Row("nearest")}, QConfig(range_method="minmax")
    data = VideoMattingDataModule()
    calls = []

    def record_call(**todays_arguments):
        calls.append(todays_arguments)

    with pytest.warns(DeprecationWarning, match=r"quantize\(network, data, QuantizeSettings"):
        arguments._quantize(
            record_call,
            data,
            tmp_path,
            "tiny",
            "tiny.pth",
            bits=["W4A8"],
            rows=rows,
            qconfig=qconfig,
            gac={"lr": 1.0},
            budget=0.1,
            gac_epochs=2,
            trainer={"devices": 1},
        )
    gac = GACSettings(lr=1.0)
    expected = {
        "network": "tiny",
        "data": data,
        "settings": QuantizeSettings(("W4A8",), rows=rows, qconfig=qconfig, gac=gac, gac_epochs=2),
        "output": tmp_path,
        "weights": "tiny.pth",
        "trainer": {"devices": 1},
    }
    assert calls == [expected]
    arguments._quantize(record_call, data=data, output=tmp_path)
    assert calls[1]["network"] == "rvm_mobilenetv3"
    with pytest.raises(PTQ4VMError, match="block_steps"):
        quantize(data, tmp_path, "tiny", block_steps=0)


def test_the_fields_of_a_row_include_its_size():
    metrics = {"mad": 5.0}
    row = ResultRow("BIQ", "W4A8", "deploy", metrics, 1.5, 2e9, {"minutes": 3.0})
    assert row == ResultRow("BIQ", "W4A8", "deploy", metrics, Cost(1.5, 2e9, minutes=3.0))
    assert (row.size_mb, row.bit_operations, row.extra) == (1.5, 2e9, {"minutes": 3.0})


def test_sources_have_names_and_their_settings_stand_beside_them():
    data = VideoMattingDataModule(
        "root", ["videomatte", "cutout", "video"], videos="mine", photographs=True
    )
    composites, cut_outs = Composites(photographs=True), CutOuts("mine", photographs=True)
    assert data.sources == [composites, cut_outs, Videos("mine")]


def test_renamed_settings_of_quantization_are_taken_and_read():
    qconfig = QConfig("W4A8", edge_bits=4, float_modules=["head"], equalize=True)
    assert qconfig == QConfig("W4A8", first_last_bits=4, ignored_modules=("head",))
    assert (qconfig.edge_bits, qconfig.float_modules, qconfig.equalize) == (4, ("head",), False)
    assert QuantizeSettings(("auto",), budget=0.2).share == 0.2


def test_weights_are_rounded_by_mode(weights):
    from ptq4vm.graph import float_twin_
    from ptq4vm.quantizers import weights_prepared

    network = load_model(weights, "tiny")
    layer = quantized_layers(quantize_network(network, QConfig("W4A8")))["gate.0"]
    quantizer, weight = layer.weight_quantizer, layer.weight
    nearest = quantizer(weight)
    quantizer.mode = "nearest"
    quantizer.start_rounding(weight)
    torch.testing.assert_close(quantizer(weight), nearest)
    quantizer.mode = "soft"
    within = (weight / quantizer.scale).clamp(-8, 7) * quantizer.scale
    torch.testing.assert_close(quantizer(weight), within, atol=1e-5, rtol=0)
    with torch.no_grad():
        quantizer.rounding.fill_(9.0)  # V itself: all up
    quantizer.mode = "hard"
    up = ((weight / quantizer.scale).floor() + 1).clamp(-8, 7) * quantizer.scale
    with weights_prepared([layer]):
        torch.testing.assert_close(quantizer(weight), up)
    layer.fix_()
    assert quantizer.mode == "fixed"
    torch.testing.assert_close(layer.weight, up)
    assert float_twin_(network, QConfig()) is network


def test_metrics_are_chosen_one_by_one():
    assert sorted(matting_metrics("float", "", False, False)) == ["dtssd", "grad", "mad", "mse"]
    mixed = matting_metrics(conn=False)
    assert "conn" not in mixed
    assert mixed["grad"].normalize


def test_a_video_is_matted_by_arguments_in_their_earlier_order(tmp_path, weights):
    from ptq4vm.inference import matte_video, open_writer

    with open_writer(tmp_path / "in", (64, 96)) as writer:
        for _ in range(3):
            writer.write(np.zeros((64, 96, 3), np.uint8))
    outputs = (tmp_path / "alpha", tmp_path / "over", "green", None, 0.5)
    assert matte_video(load_model(weights, "tiny"), tmp_path / "in", *outputs) == 3
    assert len(list((tmp_path / "over").iterdir())) == 3


def test_arguments_stand_in_their_earlier_order(weights):
    positional = (
        "deploy", 8, "affine", "per_channel", "symmetric", "per_tensor", False, "minmax", ()
    )  # fmt: skip
    qconfig = QConfig("W4A8", *positional)
    assert qconfig == QConfig(
        "W4A8",
        ignored_modules=(),
        weight_grid="affine",
        activation_grid="symmetric",
        range_method="minmax",
    )
    phase = BlockReconstructionModule("tiny", str(weights), 1.0, qconfig, "layer", True, False, 0.0)
    expected = BlockReconstructionSettings(granularity="layer", learn_scales=False, drop_prob=0.0)
    assert phase.settings == expected
    base_phase = PTQPhase(phase.network, qconfig, phase.teacher, None, "dis", None, "png8")
    assert base_phase.settings == FlowSettings()
    assert TracedLayer("a", 5, "norm", "relu") == TracedLayer("a", 5, 0, "norm", "relu")
    source = WeightSource("a.pth", "ff", "url", "wheel==1", "inside/a.pth")
    assert (source.wheel_sha256, source.member) == ("", "inside/a.pth")


def test_parts_of_reports_take_what_they_took():
    from ptq4vm.callbacks import WorkProgress
    from ptq4vm.reporting.evidence import row_files

    from ptq4vm.reporting.page import Inside
    from ptq4vm.reporting.tables import format_number

    assert row_files(SimpleNamespace(rows=[]), {"BIQ": "biq"}) == []
    inside = Inside([], [], "deploy", float_modules=("refiner",), runtimes={}, signals={})
    assert inside.float_modules == ("refiner",)
    assert format_number(3e6, 1e6) == format_number(3.0)
    assert WorkProgress(print, {"a": 3, "b": 1}).shares == {"a": 0.75, "b": 0.25}


def test_helpers_that_are_gone_do_what_they_did(tmp_path, weights):
    from ptq4vm.data.builtin import cut_out_portrait
    from ptq4vm.data.files import files_fingerprint
    from ptq4vm.graph.equalize import equalize_
    from ptq4vm.mixed_precision import require_budget

    from ptq4vm.data.storage import is_whole
    from ptq4vm.phases.base import make_float_network

    assert cut_out_portrait(lambda src: torch.ones_like(src[:, :, :1])).min() == 1
    write_tensors(path := tmp_path / "a.safetensors", {"src": torch.zeros(1)})
    assert is_whole(path, ["src"])
    before = files_fingerprint(tmp_path, [path])
    write_tensors(path, {"src": torch.ones(1)})
    assert files_fingerprint(tmp_path, [path]) != before
    network = make_float_network(name="tiny", weights=str(weights), downsample_ratio=0.5)
    assert equalize_(network).downsample_ratio == 0.5
    with pytest.raises(PTQ4VMError, match="budget"):
        require_budget(None, "W4A4", -1.0)


def test_a_calibration_set_is_built_and_opened_by_its_parts(tmp_path, weights):
    from ptq4vm.data.calibration import CalibrationBuilder, draw_sequences

    cut_out = lambda src: torch.ones_like(src[:, :, :1])  # noqa: E731
    source = BuiltinSource("train", (64, 96), 1, 3, cutout=cut_out)
    teacher = make_teacher(load_model(weights, "tiny"))
    places = draw_sequences(source, 1, 3, seed=0)
    builder = CalibrationBuilder(places, 3, None, labels=True, seed=0)
    built = builder.build(tmp_path, teacher, create_flow("dis"), None)[0]
    mattes = {"pha": built.teacher_pha, "fgr": built.src[0], "state0": built.teacher_state[0]}
    flow = {"flow": built.flow, "visible": built.visible}
    frames = {"src": (built.src * 255).round().to(torch.uint8)}
    for name, tensors in {"clips": frames, "teacher": mattes, "flow": flow}.items():
        (tmp_path / name).mkdir()
        write_tensors(tmp_path / name / "00000.safetensors", tensors)
    folders = (tmp_path / name for name in ("clips", "teacher", "flow"))
    (opened,) = CalibrationSet(*folders, 1)
    assert torch.equal(opened.src, built.src)
    assert torch.equal(opened.teacher_pha, built.teacher_pha)
    clip = CalibrationClip(*built[:5], built.src, *built[5:8])
    assert torch.equal(clip.first_state[0], built.first_state[0])

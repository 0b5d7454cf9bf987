"""Tests of weights files that are damaged, or made to harm who opens them."""

import json
import pickle
import warnings
import zipfile

import numpy as np
import onnx
import pytest
import torch
from weight_files import save

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import load_weights
from ptq4vm.utils.torch_files import load_plain


@pytest.fixture
def tiny():
    return torch.nn.Sequential(torch.nn.Conv2d(3, 2, 1, bias=False))


@pytest.mark.parametrize("suffix", ["pth", "pt", "safetensors", "onnx"])
@pytest.mark.parametrize(
    "content",
    [b"", b"garbage", bytes(range(256)) * 8, b"<html>404</html>", b"PK\x03\x04zip", b"\x80\x02"],
)
def test_garbage(tiny, tmp_path, suffix, content):
    path = tmp_path / f"weights.{suffix}"
    path.write_bytes(content)
    with pytest.raises(PTQ4VMError, match=r"weights\."):
        load_weights(tiny, path)


@pytest.mark.parametrize("suffix", ["pth", "safetensors"])
def test_truncated(tiny, tmp_path, suffix):
    path = save(tiny.state_dict(), tmp_path / f"weights.{suffix}")
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    with pytest.raises(PTQ4VMError, match=rf"weights\.{suffix}"):
        load_weights(tiny, path)


def test_truncated_and_changed_onnx(official_weights, blank, tmp_path):
    path = tmp_path / "weights.onnx"
    path.write_bytes(official_weights.read_bytes()[:1_000_000])
    with pytest.raises(PTQ4VMError, match="ONNX"):
        load_weights(blank, path)
    model = onnx.load(official_weights)
    for tensor in model.graph.initializer:
        if tensor.name == "project_mat.conv.weight":
            less = onnx.numpy_helper.to_array(tensor)[:3]
            tensor.CopyFrom(onnx.numpy_helper.from_array(less, tensor.name))
    onnx.save(model, path)
    with pytest.raises(PTQ4VMError, match=r"1 of another shape .*: project_mat\.conv"):
        load_weights(blank, path)


class Harmful:
    def __init__(self, path):
        self.path = str(path)

    def __reduce__(self):
        return (open, (self.path, "w"))


@pytest.mark.parametrize("zipped", [False, True])
def test_pickled_code_is_not_run(tiny, tmp_path, zipped):
    path, harmful = tmp_path / "weights.pth", Harmful(tmp_path / "ran")
    if zipped:
        torch.save({"weight": harmful}, path)
    else:
        path.write_bytes(pickle.dumps(harmful, protocol=2))
    with pytest.raises(PTQ4VMError, match="a dict of weight" if zipped else "is damaged"):
        load_weights(tiny, path)
    assert not (tmp_path / "ran").exists()


def test_weights_next_to_pickled_code_load_without_it(tiny, tmp_path):
    weight = torch.ones(2, 3, 1, 1)
    torch.save({"model": {"0.weight": weight}, "hook": Harmful(tmp_path / "ran")}, tmp_path / "a")
    load_weights(tiny, tmp_path / "a")
    assert torch.equal(tiny[0].weight, weight)
    assert not (tmp_path / "ran").exists()
    with pytest.raises(PTQ4VMError, match="more than tensors"):  # the stand-ins are gone again
        load_plain(tmp_path / "a", "weights", "")


class Layers(list):
    pass


def save_unknown_list(path):
    torch.save(Layers([torch.ones(1)]), path)
    return f"a pickled {__name__}.Layers"


def save_new_protocol(path):
    torch.save({"a": torch.zeros(1)}, path, pickle_protocol=4)
    return "pickle_protocol"


def save_program(path):
    torch.save({"a": torch.zeros(1)}, path)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("weights/constants.pkl", b"")  # which only TorchScript has
    return "TorchScript"


def save_plain_pickle(path):
    path.write_bytes(pickle.dumps({"a": [1]}))
    return "damaged"


@pytest.mark.parametrize(
    "save_it", [save_unknown_list, save_new_protocol, save_program, save_plain_pickle]
)
def test_a_refusal_is_one_sentence_and_the_remedy(tiny, tmp_path, save_it):
    path = tmp_path / "weights.pth"
    reason = save_it(path)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(PTQ4VMError) as caught:
            load_weights(tiny, path)
    message = str(caught.value)
    assert "\n" not in message
    assert str(path) in message
    assert reason in message
    assert "torch.save(model.state_dict()" in message


def test_a_legacy_file_that_claims_more_than_it_holds(tiny, tmp_path):
    resource = pytest.importorskip("resource")  # not on Windows
    path = tmp_path / "weights.pth"
    torch.save({"a": torch.zeros(3)}, path, _use_new_zipfile_serialization=False)
    content = path.read_bytes()
    assert content.count(b"K\x03") == 2  # sizes of the storage and of the tensor
    path.write_bytes(content.replace(b"K\x03", b"J" + (1 << 29).to_bytes(4, "little")))
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with pytest.raises(PTQ4VMError, match="Convert it"):
        load_weights(tiny, path)
    # In KiB; the file claims 8 times as much.
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 1 << 18


@pytest.mark.parametrize(
    ("dtype", "count", "size"),
    [
        ("F32", 1 << 30, 8),
        ("F8_E8M0", 1 << 30, 8),
        ("F4", 1 << 30, 8),
        ("F6_E2M3", 1 << 30, 8),
        ("C64", 1 << 30, 8),
        ("X9", 1 << 30, 8),
        ("F8_E8M0", 8, 8),
        ("F4", 8, 4),
        ("F8_E5M2", 8, 8),
        ("U16", 8, 16),
        ("C64", 8, 64),
    ],
)
def test_safetensors_of_other_sizes_and_types(tiny, tmp_path, dtype, count, size):
    tensor = {"dtype": dtype, "shape": [count], "data_offsets": [0, size]}
    header = json.dumps({"a": tensor}).encode()
    path = tmp_path / "weights.safetensors"
    path.write_bytes(len(header).to_bytes(8, "little") + header + bytes(size))
    with pytest.raises(PTQ4VMError, match=r"weights\.safetensors"):
        load_weights(tiny, path)


def weight_proto(**changes):
    weight = onnx.numpy_helper.from_array(np.ones((2, 3, 1, 1), np.float32), "weight")
    for name, value in changes.items():
        setattr(weight, name, value)
    return weight


def save_graph(path, weight):
    """Write an ONNX graph of one convolution with the given weight."""
    node = onnx.helper.make_node("Conv", ["x", weight.name], ["y"])
    graph = onnx.helper.make_graph([node], "graph", [], [], [weight])
    path.write_bytes(onnx.helper.make_model(graph).SerializeToString())
    return path


def test_onnx_of_one_convolution(tiny, tmp_path):
    load_weights(tiny, save_graph(tmp_path / "weights.ONNX", weight_proto()))
    assert torch.equal(tiny[0].weight, torch.ones(2, 3, 1, 1))


@pytest.mark.parametrize("location", ["secret.bin", "../secret.bin", "/etc/hostname", "absent.bin"])
def test_onnx_that_points_to_other_files(tiny, tmp_path, monkeypatch, location):
    folder = tmp_path / "folder"
    folder.mkdir()
    for place in (tmp_path, folder):
        (place / "secret.bin").write_bytes(bytes(24))
    monkeypatch.chdir(folder)
    weight = weight_proto(data_location=onnx.TensorProto.EXTERNAL)
    weight.ClearField("raw_data")
    weight.external_data.add(key="location", value=location)
    before = tiny[0].weight.clone()
    with pytest.raises(PTQ4VMError, match=r"weights\.onnx .*weight in another file"):
        load_weights(tiny, save_graph(folder / "weights.onnx", weight))
    assert torch.equal(tiny[0].weight, before)


STRINGS = onnx.helper.make_tensor("weight", onnx.TensorProto.STRING, (2,), ["a", "b"])


@pytest.mark.parametrize(
    ("weight", "message"),
    [
        (weight_proto(data_type=99), "got unknown type 99 in weight"),
        (weight_proto(data_type=0), "got UNDEFINED in weight"),
        (weight_proto(data_type=onnx.TensorProto.BFLOAT16), "got BFLOAT16 in weight"),
        (STRINGS, "got STRING in weight"),
        (weight_proto(raw_data=b"123"), "values of weight"),
    ],
    ids=["unknown", "undefined", "bfloat16", "string", "short"],
)
def test_onnx_of_other_types(tiny, tmp_path, weight, message):
    with pytest.raises(PTQ4VMError, match=message):
        load_weights(tiny, save_graph(tmp_path / "weights.onnx", weight))


def test_weights_in_the_old_format_come_with_a_command_that_converts(tmp_path):
    old = tmp_path / "old.pth"
    torch.save({"weight": torch.ones(2)}, old, _use_new_zipfile_serialization=False)
    with pytest.raises(PTQ4VMError, match=r"torch<2\.16: python -c .*old\.pth converted\.pth"):
        load_plain(old, "weights", "")
    old.write_text("no weights")
    with pytest.raises(PTQ4VMError, match="damaged"):
        load_plain(old, "weights", "")

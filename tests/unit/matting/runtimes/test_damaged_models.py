"""A damaged model.onnx raises ModelError, as docs/service.md promises."""

import numpy as np
import onnx
import pytest
import tiny
from networks import export_every_size
from torch import nn

from ptq4vm.deploy import ExportOptions, export
from ptq4vm.errors import ModelError
from ptq4vm.graph import fold_batch_norm_
from ptq4vm.matting import ExportedModel, matte, open_model
from ptq4vm.matting.runtimes.sessions import naming_model

FRAMES = np.zeros((1, 36, 52, 3), np.uint8)


@pytest.fixture(scope="module")
def content(tmp_path_factory):
    network = tiny.TinyMatting().eval().requires_grad_(False)
    return export_every_size(network, tmp_path_factory.mktemp("model") / "model.onnx").read_bytes()


def without_checksum(content):
    """Return the file as earlier versions wrote it."""
    model = onnx.load_from_string(content)
    del model.metadata_props[1:]
    return model.SerializeToString()


def zero_weights(content):
    initializers = onnx.load_from_string(content).graph.initializer
    weights = max((tensor.raw_data for tensor in initializers), key=len)
    return content.replace(weights, bytes(64) + weights[64:])


DAMAGES = {
    "empty": lambda content: b"",
    "truncated": lambda content: content[: len(content) // 2],
    "last byte missing": lambda content: content[:-1],
    "garbage": lambda content: np.random.default_rng(0).bytes(len(content)),
    "zeros": lambda content: bytes(len(content)),
    "weights": zero_weights,
    "operator": lambda content: without_checksum(content).replace(b"Conv", b"Cxnv"),
    "description": lambda content: content.replace(b'"layout"', b"\0" * 8),
    "key of the description": lambda content: content.replace(b"\x06ptq4vm", b"\x06ptq5vm"),
}


@pytest.mark.parametrize("runtime", [None, "openvino", "onnxruntime"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_model_is_named_without_its_folder(content, damage, runtime, tmp_path):
    path = tmp_path / "model.onnx"
    path.write_bytes(DAMAGES[damage](content))
    with pytest.raises(ModelError, match=r"model\.onnx") as caught:
        list(matte(path, FRAMES, runtime=runtime))
    assert str(tmp_path) not in str(caught.value)


@pytest.mark.parametrize(("target", "name", "package"), [
    ("openvino", "a.onnx", "openvino"),
    ("aimet", "a.onnx", "onnxruntime"),
    ("litert", "a.tflite", "ai_edge_litert"),
    pytest.param("executorch", "a.pte", "executorch", marks=pytest.mark.slow),
])  # fmt: skip
def test_damaged_weights_of_a_file_for_one_size_are_noticed(tmp_path, target, name, package):
    pytest.importorskip(package)
    network = tiny.TinyMatting().eval().requires_grad_(False)
    first = next(module for module in network.modules() if isinstance(module, nn.Conv2d))
    first.weight.fill_(0.0625)
    network = fold_batch_norm_(network)
    path = export(network, 36, 52, tmp_path / name, ExportOptions(target)).path
    weights = first.weight[0].numpy().tobytes()
    assert weights in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(weights, bytes(len(weights))))
    with pytest.raises(ModelError, match="is damaged"):
        open_model(path)


def test_a_model_that_was_edited_with_onnx_still_runs(content, tmp_path):
    model = onnx.load_from_string(content)
    model.graph.name += "_edited"
    onnx.save(model, tmp_path / "model.onnx")
    _, alpha, _ = ExportedModel(tmp_path / "model.onnx").open((36, 52))(FRAMES[0], None)
    assert alpha.shape == (36, 52)


def test_a_lack_of_memory_is_not_blamed_on_the_file(tmp_path):
    with (
        pytest.raises(ModelError, match=r"ran out of memory.* smaller frames"),
        naming_model(tmp_path / "model.onnx", "openvino"),
    ):
        raise RuntimeError("Failed to allocate 4246732800 bytes of memory")

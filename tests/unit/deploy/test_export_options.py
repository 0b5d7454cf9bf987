"""Tests of the options of exported models, which need no PyTorch."""

import sys

import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.sessions import require_runtime


@pytest.mark.parametrize(("target", "module", "extra"), [
    ("onnxruntime", "onnxruntime", "onnx"),
    ("tensorrt", "onnxruntime", "onnx"),
    ("aimet", "onnxruntime", "onnx"),
    ("executorch", "executorch.runtime", "executorch"),
])  # fmt: skip
def test_a_missing_runtime_is_named_with_its_extra(monkeypatch, target, module, extra):
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(PTQ4VMError, match=rf"ptq4vm\[{extra}\]"):
        require_runtime(target)
    require_runtime("openvino")

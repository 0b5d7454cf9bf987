"""Test that `quantize` needs the runtime of its target before it fits."""

import pytest
import tiny
from jobs import refused

from ptq4vm.errors import PTQ4VMError


def test_a_runtime_that_is_not_installed_is_told_before_any_work(tmp_path, monkeypatch, capsys):
    def require(target):
        raise PTQ4VMError(f"{target} isn't installed")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ptq4vm.pipeline.release.require_runtime", require)
    monkeypatch.setattr(
        "ptq4vm.pipeline.recipes.run_fits.start_ranks", lambda _: 1 / 0
    )  # comes next
    weights = tiny.save_weights(tmp_path / "tiny.pth")
    line = f"quantize tiny --model.weights {weights} --target onnxruntime"
    assert "onnxruntime isn't installed" in refused(capsys, line)
    with pytest.raises(ZeroDivisionError):
        refused(capsys, f"{line} --export false")

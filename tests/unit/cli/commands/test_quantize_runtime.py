"""Test that `quantize` needs the runtime of its target from the first second."""

import pytest
from jobs import refused

from ptq4vm.cli.commands import quantize as command
from ptq4vm.errors import PTQ4VMError


@pytest.mark.parametrize("option", ["--target=onnxruntime", "--config=mine.yaml"])
def test_a_runtime_that_is_not_installed_is_told_before_slow_imports(
    tmp_path, monkeypatch, capsys, option
):
    def require(target):
        raise PTQ4VMError(f"{target} isn't installed")

    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.yaml").write_text("base: w8a8\ntarget: onnxruntime\n")
    monkeypatch.setattr(command, "require_runtime", require)
    monkeypatch.setattr(
        "ptq4vm.cli.commands.quantize_job.run_job", lambda *_: 1 / 0
    )  # which comes next
    assert "onnxruntime isn't installed" in refused(capsys, f"quantize --data clips {option}")
    with pytest.raises(ZeroDivisionError):
        refused(capsys, f"quantize --data clips {option} --export false")

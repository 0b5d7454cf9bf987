"""Rows that take their model from an existing checkpoint, such as the output of a custom phase."""

import json
import shutil
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_quantized
from ptq4vm.model_files import find_fitted
from ptq4vm.models import weights_checksum
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.quantize import AUTO, QuantizeSettings
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.terminal import format_command


def check_checkpoints(settings: QuantizeSettings) -> None:
    """Check that every row's checkpoint exists and uses the same qconfig as the run.

    Raises:
        PTQ4VMError: A checkpoint is missing, or its qconfig differs, which would make its scores
            incomparable with the other rows.
    """
    for method in settings.methods.values():
        if method.checkpoint is None:
            continue
        path = find_fitted(method.checkpoint)
        _, qconfig = load_quantized(path)
        for bits, expected in settings.qconfigs(method).items():
            if bits != AUTO:
                _require_quantizers(path, qconfig, expected)


def _require_quantizers(path: Path, qconfig: QConfig, expected: QConfig) -> None:
    there, here = qconfig.to_dict(), expected.to_dict()
    if there.pop("bits") != here.pop("bits"):
        raise PTQ4VMError(
            f"{path} has {qconfig.bits}, and the run {expected.bits}. Compare models of the same "
            f"bits in one run, with bits: [{qconfig.bits}]."
        )
    changed = [name for name in here if here[name] != there.get(name)]
    if changed:
        words = []
        for name in changed:
            value = here[name] if isinstance(here[name], str) else json.dumps(here[name])
            words += [f"--model.init_args.qconfig.{name}", value]
        options = format_command(*words)
        raise PTQ4VMError(
            f"{path} has other quantizers than this run, so that they can't be compared. Fit it "
            f"again with {options}, or set the run's qconfig and target to those of the fit."
        )


def take_checkpoint(source: str | Path, output: Path) -> None:
    """Copy a quantized checkpoint into the run, or check that the existing copy matches it."""
    source = find_fitted(source)
    network, _ = load_quantized(source)
    if not output.is_file():
        atomic_copy(source, output)
    elif weights_checksum(network) != weights_checksum(load_quantized(output)[0]):
        raise PTQ4VMError(
            f"{output} was copied from another checkpoint than {source} has now. Put the former "
            "one back, or choose another --output."
        )


def atomic_copy(source: Path, target: Path) -> None:
    """Copy a file atomically."""
    with atomic_write(target) as part:
        shutil.copyfile(source, part)

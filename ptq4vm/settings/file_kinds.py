"""Tell the configuration files of `fit`, `quantize` and W&B sweeps apart."""

import shlex
from collections.abc import Sequence
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import read_settings

FIT, QUANTIZE = "ptq4vm fit --config", "ptq4vm quantize --config"
_KEYS = {
    FIT: ("model",),
    QUANTIZE: ("bits", "rows", "fits", "qconfig", "block_reconstruction", "block_steps", "gac"),
    "wandb sweep": ("parameters",),
}
"""Top-level keys that only the files of one command have."""


def require_command(command: str, files: Sequence[Path]) -> None:
    """Refuse a configuration that is meant for another command.

    A configuration with keys of both commands is left to the parser, which names the wrong key.

    Args:
        command: ``FIT`` or ``QUANTIZE``.
        files: the configuration's bases, then its own file.

    Raises:
        PTQ4VMError: The files have keys of another command, and none of this command.
    """
    keys = {key for file in files for key in read_settings(file)}
    if keys.intersection(_KEYS[command]):
        return
    for other, names in _KEYS.items():
        if found := [name for name in names if name in keys]:
            raise PTQ4VMError(
                f"This configuration sets `{found[0]}`, so it is meant for another command. Run "
                f"`{other} {shlex.quote(str(files[-1]))}`."
            )

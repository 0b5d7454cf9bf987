"""Checkpoints of a fit: atomic writing, safe reading and contract checks."""

import io
import shutil
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from lightning.fabric.plugins import TorchCheckpointIO
from torch import Tensor

from ptq4vm._compat.stored import NUMBER, former_contract, upgrade
from ptq4vm.errors import PTQ4VMError, differences
from ptq4vm.phases.fitting.resume_position import reached
from ptq4vm.quantizers.weights import ROUNDING_TENSORS
from ptq4vm.settings.phases import RETRAINING_RATES
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.torch_files import load_plain

CONTRACT = "ptq4vm"
"""Key of the contract in a checkpoint."""
RETRAINED = "ptq4vm_retrained"
"""Key of the names of the retrained blocks, if there are any."""
RETRAINING = "retrainings."
"""Prefix of the tensors that a checkpoint has only while their part is retrained."""
RESULTS = "ptq4vm_results"
"""Key of the results in the tensors that Lightning brings back from forked or spawned processes."""
TEACHER = "ptq4vm_teacher"
"""Key of the probe of the float network, if it is the user's own."""
INTERRUPTED = "ptq4vm_interrupted"
"""Key of a state that the user's code saves after an exception, perhaps within a step."""
FORMAT_VERSION = 3
"""Format of the contract."""


class WholeCheckpoints(TorchCheckpointIO):
    """Checkpoint plugin of Lightning with atomic writing and safe reading of local files.

    Lightning's own plugin copies from the system's temporary folder if that is on another disk, and
    leaves a partial file if the process is killed meanwhile.
    """

    _last_good: Path | None = None

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None
    ) -> None:
        """Write the checkpoint atomically; in place of an interrupted state, the last good one.

        Raises:
            PTQ4VMError: it can't be written; an existing file is kept.
        """
        if "://" in str(path):
            super().save_checkpoint(checkpoint, path, storage_options)
            return
        if INTERRUPTED in checkpoint:
            self._copy_last_good(Path(path))
            return
        # Through memory: torch.save reports a full disk with an exception of its own. Not by
        # getbuffer, after which Python 3.12.1 crashes if that can't be written.
        buffer = io.BytesIO()
        torch.save(checkpoint, buffer)
        with atomic_write(Path(path)) as part:
            part.write_bytes(buffer.getvalue())
        if "optimizer_states" in checkpoint:
            self._last_good = Path(path)

    def _copy_last_good(self, path: Path) -> None:
        problem = "The state after an exception can't be resumed"
        advice = "For a recent one, add a ModelCheckpoint with train_time_interval."
        if self._last_good is None or not self._last_good.is_file():
            warnings.warn(f"{problem}, so {path} is not written. {advice}", stacklevel=1)
            return
        message = f"{problem}, so {path} is a copy of the last checkpoint. {advice}"
        warnings.warn(message, stacklevel=1)
        with atomic_write(path) as part:
            shutil.copyfile(self._last_good, part)

    def load_checkpoint(
        self, path: Any, map_location: Any = "cpu", weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Read tensors and plain values, regardless of ``weights_only``.

        Raises:
            PTQ4VMError: the file doesn't exist, is damaged, has other content, or isn't a Lightning
                checkpoint.
        """
        if "://" in str(path):
            return super().load_checkpoint(path, map_location, True)
        remedy = "Resume from another checkpoint, or start again without one."
        checkpoint = load_plain(Path(path), "a checkpoint of a fit", remedy, map_location)
        keys = {"state_dict", "epoch", "loops"}
        if not isinstance(checkpoint, dict) or not (
            keys <= checkpoint.keys() or RESULTS in checkpoint
        ):
            raise PTQ4VMError(f"{path} isn't a Lightning checkpoint. {remedy}")
        return checkpoint


def require_contract(
    checkpoint: Mapping[str, Any],
    now: Mapping[str, Any],
    path: str | Path | None,
    *,
    fitting: bool,
    initial: Mapping[str, Tensor] | None = None,
    learned: Sequence[str] = (),
) -> None:
    """Check that a checkpoint has the contract of this fit: settings, data and weights.

    The first release stored none. Its checkpoints are completed in place, and a fit that resumes
    from one must have the same float weights.

    Args:
        checkpoint: content of the checkpoint.
        now: expected contract.
        path: path of the checkpoint, for messages.
        fitting: True to resume the fit; False to evaluate its network, where only the keys of
            ``now`` are compared.
        initial: tensors of the module before it loads the checkpoint.
        learned: names of its parameters that learn.

    Raises:
        PTQ4VMError: the contract differs or is missing.
    """
    if fitting and INTERRUPTED in checkpoint:  # written by another plugin
        raise PTQ4VMError(
            f"{path} was saved after an exception. Resume from an earlier checkpoint."
        )
    if fitting and "optimizer_states" not in checkpoint:
        raise PTQ4VMError(
            f"{path} can't be resumed: it was saved with save_weights_only, and lacks the state of "
            "the optimizer. Resume from another checkpoint, or start again without one."
        )
    contract = checkpoint.get(CONTRACT)
    if contract is None and initial is not None:
        contract = former_contract(checkpoint, now, initial, learned, path if fitting else None)
    if not isinstance(contract, dict):
        raise PTQ4VMError(
            f"{path} can't be resumed: it comes from an early version or from another program, and "
            "lacks the settings of its fit. Start again without a checkpoint."
        )
    # max_epochs may differ: a finished fit can be trained longer.
    ignored = {NUMBER, "max_epochs"}
    # To the earlier version that wrote the checkpoint:
    unknown = {"own_settings", *(f"retrain_{name}" for name in RETRAINING_RATES)}
    if "hyper_parameters" not in checkpoint:
        unknown |= {"callbacks", "one_batch", "optimizer", "lr_scheduler"}
    now = {name: value for name, value in now.items() if name in contract or name not in unknown}
    before = {}
    for name, value in upgrade("fit", contract, str(path)).items():
        if name not in ignored and (fitting or name in now):
            before[name] = value
    changed = differences(before, {**now, "max_epochs": None})
    if changed:
        raise PTQ4VMError(
            f"{path} was made with other settings, data or weights ({changed}). Use the same ones, "
            "or start again without a checkpoint."
        )


def has_legacy_framing(checkpoint: Mapping[str, Any]) -> bool:
    """Return whether a fit began on clips as versions up to 0.2 prepared them."""
    contract = checkpoint.get(CONTRACT)
    data = contract.get("data") if isinstance(contract, dict) else None
    return not isinstance(data, dict) or "framing" not in data


def require_shapes(
    checkpoint: Mapping[str, Any], initial: Mapping[str, Any], path: str | Path | None, phase: str
) -> None:
    """Raise a PTQ4VMError unless a checkpoint has the tensors of a phase's initial state."""
    stored = checkpoint["state_dict"]
    differing = {name for name, _ in _shapes(stored) ^ _shapes(initial)}
    left_out = {name for name in differing - stored.keys() if name.endswith(ROUNDING_TENSORS)}
    wrong = sorted(name for name in differing - left_out if not name.startswith(RETRAINING))
    if wrong:
        raise PTQ4VMError(
            f"{path} doesn't fit this {phase}: tensors are missing, left over or of another shape "
            f"({', '.join(wrong[:5])}). Use the configuration of its fit."
        )


def _shapes(state: Mapping[str, Any]) -> set[tuple[str, Any]]:
    return {(str(name), getattr(value, "shape", None)) for name, value in state.items()}


def describe_resumption(
    checkpoint: Mapping[str, Any], path: str | Path, epoch_is: str, epochs: int | None
) -> str:
    """Return a log line on the point from which a checkpoint is resumed.

    Args:
        checkpoint: content of the checkpoint.
        path: its path.
        epoch_is: name of the unit learned in an epoch.
        epochs: epochs of the resumed fit; None if the checkpoint is only evaluated.

    Raises:
        PTQ4VMError: the checkpoint has more epochs.
    """
    epoch, batch = reached(checkpoint)
    place = f"{epoch_is} {epoch}, batch {batch}, step {checkpoint.get('global_step')}"
    if epochs is None:
        return f"weights of {path} ({place})"
    planned = checkpoint.get(CONTRACT, {}).get("max_epochs", epochs)  # early releases have none
    if 0 <= epochs < epoch:
        raise PTQ4VMError(
            f"{path} already has {epoch} epochs, max_epochs is {epochs}. "
            "Set --trainer.max_epochs higher to train longer."
        )
    line = f"fit goes on from {path}: {place}"
    if epochs != planned:
        line += (
            f". max_epochs is {epochs} instead of {planned}, and the learning rate decays over "
            "the new number from here on."
        )
    return line

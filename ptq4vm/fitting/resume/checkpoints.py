"""Checkpoints of a fit: their keys, atomic writing and safe reading."""

import io
import shutil
import warnings
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from lightning.fabric.plugins import TorchCheckpointIO

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.checkpoints import upgrade_layer_bits_
from ptq4vm.migrations.configs import upgrade_phase
from ptq4vm.settings.choices import require_known_classes
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.torch_files import load_plain

FINGERPRINT = "ptq4vm"
"""Checkpoint key of the resume fingerprint."""
RETRAINED = "ptq4vm_retrained"
"""Checkpoint key that lists the retrained blocks, if any."""
RETRAINING = "retrainings."
"""Prefix of the tensors that a checkpoint has only while their part is retrained."""
RESULTS = "ptq4vm_results"
"""State dict key under which a forked or spawned process returns its results."""
TEACHER = "ptq4vm_teacher"
"""Key of a custom model's output on a fixed clip, which reveals changed code."""
CLIPS = "ptq4vm_clips"
"""Key of the digests of a DataLoader's clips, one for each rank."""
INTERRUPTED = "ptq4vm_interrupted"
"""Key that marks a checkpoint saved by user code after an exception, possibly mid-step."""
FORMAT_VERSION = 3
"""Format version of the resume fingerprint."""
_ARGUMENTS = ("hyper_parameters", "hparams", "module_arguments")
"""Checkpoint keys from which Lightning takes the arguments of a module."""


def without_imports(source: Any, given: Mapping[str, Any]) -> Any:
    """Return a checkpoint whose hyperparameters import nothing, for ``load_from_checkpoint``.

    Args:
        source: path or open file of a Lightning checkpoint.
        given: the caller's arguments, which replace stored ones.

    Raises:
        PTQ4VMError: The checkpoint names a class that isn't imported.
    """
    if isinstance(source, str | Path):
        content = AtomicCheckpointIO().load_checkpoint(source)
    else:
        start = source.tell()
        content = torch.load(source, "cpu", weights_only=True)
        source.seek(start)
    before = deepcopy([content.get(key) for key in _ARGUMENTS])
    upgrade_layer_bits_(content)
    for key in _ARGUMENTS:
        stored = content.get(key, {})
        stored |= upgrade_phase(stored)
        # With these two, Lightning has jsonargparse import and create the classes in the others.
        stored.pop("_instantiator", None)
        stored.pop("_class_path", None)
        used = {name: value for name, value in stored.items() if name not in given}
        require_known_classes(used, given, source)
    is_unchanged = before == [content.get(key) for key in _ARGUMENTS]
    return source if is_unchanged else in_memory(content)


def in_memory(checkpoint: Mapping[str, Any]) -> io.BytesIO:
    """Return a checkpoint as an open file."""
    buffer = io.BytesIO()
    torch.save(checkpoint, buffer)
    buffer.seek(0)
    return buffer


class AtomicCheckpointIO(TorchCheckpointIO):
    """Checkpoint plugin of Lightning with atomic writing and safe reading of local files.

    Lightning's own plugin copies from the system's temporary folder if that is on another disk, and
    leaves a partial file if the process is killed meanwhile.
    """

    last_good: Path | None = None
    """The last resumable checkpoint that was written completely."""
    last_step = 0

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None
    ) -> None:
        """Write the checkpoint atomically. After an exception, copy the last good one instead.

        Raises:
            PTQ4VMError: the file can't be written; an existing file is kept.
        """
        if "://" in str(path):
            super().save_checkpoint(checkpoint, path, storage_options)
            return
        if INTERRUPTED in checkpoint:
            self._copy_last_good(Path(path))
            return
        # Serialize in memory, because torch.save reports a full disk with its own exception type.
        with atomic_write(Path(path)) as part:
            part.write_bytes(in_memory(checkpoint).getvalue())
        if "optimizer_states" in checkpoint:
            self.last_good, self.last_step = Path(path), checkpoint.get("global_step", 0)

    def _copy_last_good(self, path: Path) -> None:
        problem = "The state after an exception can't be resumed"
        advice = "For a recent one, add a ModelCheckpoint with train_time_interval."
        if self.last_good is None or not self.last_good.is_file():
            warnings.warn(f"{problem}, so {path} is not written. {advice}", stacklevel=1)
            return
        message = f"{problem}, so {path} is a copy of the last checkpoint. {advice}"
        warnings.warn(message, stacklevel=1)
        with atomic_write(path) as part:
            shutil.copyfile(self.last_good, part)

    def load_checkpoint(
        self, path: Any, map_location: Any = "cpu", weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Load only tensors and built-in types, regardless of ``weights_only``.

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

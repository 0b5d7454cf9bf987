"""The calibration set: sampled sequences, cached with teacher outputs and optical flow."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Generator, Tensor
from torch.utils._pytree import tree_map_only
from torch.utils.data import Dataset

from ptq4vm.data.calibration.composing import prefetch_sequences, stored_flow
from ptq4vm.data.calibration.sampling import SequencePosition
from ptq4vm.data.masks import add_mask
from ptq4vm.data.scan.files import cover_crop_clip, fitted_size, ping_pong
from ptq4vm.data.sources.base import DataSettings, Progress
from ptq4vm.data.storage import FORMAT_VERSION, CheckedFiles, file_name, make_folder
from ptq4vm.data.teacher_keys import PROBED
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.scoring import LEAST_ALPHA
from ptq4vm.types import CalibrationClip, FlowEstimator, Teacher
from ptq4vm.utils import distributed
from ptq4vm.utils.digests import short_hash

_REQUIRED_TENSORS = ("src", "teacher_pha", "flow", "visible")
"""Tensors that every file must contain. pha and fgr are optional; like src, they are uint8."""
_WARMUP_CHUNK = 16
"""Warm-up frames per call of the teacher, which returns the states of all frames."""


def build_sequences(
    positions: list[SequencePosition],
    settings: DataSettings,
    key: Mapping[str, Any],
    teacher: Teacher,
    flow: FlowEstimator,
    folder: Path,
    progress: Progress | None = None,
    files: CheckedFiles | None = None,
) -> CalibrationSet:
    """Write the missing or damaged sequences to the cache, and return the calibration set.

    Each sequence is composed, passed through the teacher and the flow estimator, and written
    atomically. One sequence is in memory at a time. Each rank writes its shard.

    Half of the sequences, chosen by seed, start from a warmed-up recurrent state. The teacher warms
    up on ``settle`` frames of the sequence, looped back and forth.

    Args:
        positions: Locations of the sequences.
        settings: As for :func:`~ptq4vm.data.calibration.composing.compose_sequence`.
        key: JSON-serializable values that determine the sequences; part of the cache key.
        teacher: Float network.
        flow: Flow estimator.
        folder: Parent folder of all sets. Each set has a subfolder named by its cache key.
        progress: Called after each sequence.
        files: Files that this process has verified before.

    Raises:
        PTQ4VMError: A source can't be read or the folder can't be written.
    """
    weights, mark, probe = teacher.key.partition(PROBED)
    key = {**key, "teacher": weights, "flow": flow.key, "format": FORMAT_VERSION}
    folder = make_folder(folder / teacher.cache_folder / f"{short_hash(key)}{mark}{probe}")
    sequences = CalibrationSet(folder, len(positions), files)
    shard = distributed.shard(range(len(positions)))
    missing = []
    for done, number in enumerate(shard):
        if progress is not None:
            progress(done, len(shard), "looking for calibration sequences")
        if not sequences.files.is_whole(sequences.folder / file_name(number), _REQUIRED_TENSORS):
            missing.append(number)
    drawn = prefetch_sequences(
        positions, settings, missing, flow, on_gpu=bool(teacher.cache_folder)
    )
    order = torch.randperm(
        len(positions), generator=Generator().manual_seed(settings.seed)
    ).tolist()
    settled = set(order[: len(positions) // 2])
    for done, number in enumerate(shard):
        if number in missing:
            settle = settings.settle if number in settled else 0
            tensors = _with_targets(next(drawn), teacher, flow, settle)
            sequences.files.write(sequences.folder / file_name(number), tensors)
        if progress is not None:
            progress(done + 1, len(shard), "calibration sequences")
    return sequences


class CalibrationSet(Dataset[CalibrationClip]):
    """Map-style dataset of calibration sequences on disk, read one at a time.

    Args:
        folder: Folder of one file per sequence, written by :func:`build_sequences`: uint8 src and,
            if known, pha and fgr; the float network's outputs; the optical flow.
        count: Number of sequences.
        files: Files that this process has written or verified, which are not verified again.
    """

    def __init__(self, folder: str | Path, count: int, files: CheckedFiles | None = None) -> None:
        self.folder = Path(folder)
        self.count = count
        self.files = files or CheckedFiles()

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> CalibrationClip:
        """Return one sequence, unbatched; all floats are float32.

        Raises:
            PTQ4VMError: A file is missing or damaged.
            IndexError: The index is out of range.
        """
        return to_float32(self.stored(index))

    def stored(self, index: int) -> CalibrationClip:
        """Return one sequence in its compact storage dtypes. Raises the same errors as indexing."""
        if not 0 <= index < self.count:
            raise IndexError(f"Expected a sequence within [0, {self.count}), got {index}.")
        clip = self.files.read(self.folder / file_name(index))
        state_names = [f"state{i}" for i in range(len(clip)) if f"state{i}" in clip]
        first_states = []
        for name in state_names:
            zeros = torch.zeros_like(clip[name][0])
            first_states.append(clip.get(f"first_{name}", zeros))
        return CalibrationClip(
            index=torch.tensor(index),
            src=clip["src"],
            # Convert now: a batch may mix true alpha (uint8) with teacher alpha (float).
            pha=clip["pha"].float() / 255 if "pha" in clip else clip["teacher_pha"],
            fgr=clip.get("fgr"),
            teacher_pha=clip["teacher_pha"],
            teacher_state=tuple(clip[name] for name in state_names),
            flow=clip["flow"],
            visible=clip["visible"],
            first_state=tuple(first_states),
        )

    def sheet(self) -> NDArray[np.uint8]:
        """Return the first frames of up to 48 sequences side by side, (H, W, 3) RGB."""
        from torchvision.utils import make_grid  # the import takes a second

        frames = [self.stored(number).src[0, :3] for number in range(min(len(self), 48))]
        size = fitted_size(frames[0], (256, 256))
        small = cover_crop_clip(torch.stack(frames).float() / 255, size)
        grid = make_grid(small, nrow=6, pad_value=1)
        return (grid * 255).round().byte().permute(1, 2, 0).contiguous().numpy()

    def require_people(self) -> None:
        """Raise a PTQ4VMError if the float network finds nobody in any sequence."""
        if all(self[number].teacher_pha.mean() < LEAST_ALPHA for number in range(len(self))):
            raise PTQ4VMError(
                "The float model finds no person in the calibration clips, so the quantized model "
                "would miss people. Calibrate on clips with people, or check the model's weights."
            )


class StoredSequences(CalibrationSet):
    """Calibration set whose items keep their compact storage dtypes; see :func:`to_float32`."""

    __getitem__ = CalibrationSet.stored


def to_float32(clip: CalibrationClip) -> CalibrationClip:
    """Convert a sequence or a batch to float32, scaling 8-bit frames to [0, 1]."""
    colors = {}
    for name in ("src", "fgr"):
        codes = getattr(clip, name)
        if codes is not None and not codes.is_floating_point():
            colors[name] = codes.float() / 255
    floats = tree_map_only(Tensor, Tensor.float, clip._replace(**colors))
    return floats._replace(index=clip.index)  # type: ignore[no-any-return]


@torch.no_grad()
def _with_targets(
    stored: dict[str, Tensor], teacher: Teacher, estimator: FlowEstimator, settle: int
) -> dict[str, Tensor]:
    """Add the teacher outputs to the tensors of a sequence, and the optical flow if they lack it.

    The teacher first runs on ``settle`` warm-up frames. If the teacher takes a mask, the mask
    becomes the fourth channel of ``src``. It is made from the true alpha, or else from the alpha
    that ``teacher.finder`` predicts.
    """
    src = stored["src"].float() / 255
    frames = src
    earlier = [ping_pong(step, len(src)) for step in range(settle, 0, -1)]
    alpha = None
    if teacher.mask is not None:
        alpha = _find_alpha(stored, teacher)
        frames = add_mask(src, alpha, teacher.mask, start=settle)
        stored = {**stored, "src": (frames * 255).round().to(torch.uint8)}
    states: dict[str, Tensor] = {}
    first_state = None
    for start in range(0, settle, _WARMUP_CHUNK):
        chunk = earlier[start : start + _WARMUP_CHUNK]
        earlier_frames = src[chunk]
        if alpha is not None and teacher.mask is not None:
            earlier_frames = add_mask(earlier_frames, alpha[chunk], teacher.mask, start)
        without_mattes = {"warmup": len(chunk) - 1} if teacher.takes_warmup else {}
        warm = teacher.forward(earlier_frames[None], first_state, **without_mattes)
        first_state = tuple(steps[:, -1] for steps in warm.state)
    if first_state is not None:
        for i, state in enumerate(first_state):
            states[f"first_state{i}"] = state[0].half()
        first_state = tuple(state.float()[None] for state in states.values())  # rounded as on disk
    output = teacher.forward(frames[None], first_state)
    for i, steps in enumerate(output.state):
        states[f"state{i}"] = steps[0].half()
    targets = {"teacher_pha": output.pha[0].float(), **states}
    if "flow" not in stored:  # the estimator may be a network (RAFT)
        targets |= stored_flow(src.to(output.pha.device), estimator)
    return stored | targets


def _find_alpha(stored: dict[str, Tensor], teacher: Teacher) -> Tensor:
    """Return the true alpha of a sequence, or else the alpha that ``teacher.finder`` predicts."""
    if "pha" in stored or teacher.finder is None:
        return stored["pha"].float() / 255
    src = stored["src"].float() / 255
    return teacher.finder.forward(src[None]).pha[0].float().cpu()

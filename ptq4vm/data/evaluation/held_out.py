"""Sequences of held-out people, composed over held-out backgrounds."""

from dataclasses import replace
from pathlib import Path

from torch.utils.data import Dataset

from ptq4vm.data.calibration.dataset import CalibrationSet, build_sequences
from ptq4vm.data.calibration.sampling import SequencePosition, draw_sequences
from ptq4vm.data.sources.base import ClipSource, DataSettings, Progress
from ptq4vm.data.sources.builtin import Builtin
from ptq4vm.data.sources.composites import CutOuts
from ptq4vm.data.storage import CheckedFiles
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.types import FlowEstimator, MattingClip, Teacher

HELD_OUT_CLIPS, HELD_OUT_FRAMES = 8, 24
Scenes = tuple[CutOuts, list[SequencePosition], int]
"""Source, locations and length of the sequences of held-out people."""


class HeldOutClips(Dataset[MattingClip]):
    """Cached sequences of people excluded from calibration, as clips without true alpha."""

    def __init__(
        self, sequences: CalibrationSet, names: list[str], downsample_ratio: float | None = None
    ) -> None:
        self.sequences, self.names, self.downsample_ratio = sequences, names, downsample_ratio

    def __len__(self) -> int:
        return len(self.sequences)

    @property
    def num_frames(self) -> int:
        """Total number of frames of all clips."""
        return len(self) * len(self.sequences[0].src)

    def by_clip(self) -> list[list[int]]:
        """Return the chunk indices of each clip. Here, every clip is a single chunk."""
        return [[number] for number in range(len(self))]

    def __getitem__(self, index: int) -> MattingClip:
        """Return one clip, (T, C, H, W)."""
        sequence = self.sequences[index]
        # If the model takes a mask, the mask is the fourth channel.
        src, mask = sequence.src[:, :3], sequence.src[:, 3:]
        return MattingClip(
            src,
            name=self.names[index],
            float_pha=sequence.teacher_pha,
            mask=mask if mask.shape[1] else None,
            downsample_ratio=self.downsample_ratio,
        )


def draw_held_out(scenes: CutOuts, progress: Progress | None = None) -> Scenes:
    """Sample sequences of held-out people, short enough to fit into a shot of every person.

    Returns:
        The scenes, the location of each sequence, and frames per sequence: at most
        ``HELD_OUT_FRAMES``, and at most the longest shot of each person.
    """
    length = HELD_OUT_FRAMES
    count = min(HELD_OUT_CLIPS, len(scenes))
    for clip in range(count):  # only the first `count` clips get sampled
        if progress is not None:
            progress(clip, count, "reading held-out clips")
        length = min(length, scenes.longest_shot(clip, length))
    places = draw_sequences(scenes, HELD_OUT_CLIPS, length, seed=0, progress=progress)
    return scenes, places, length


def draw_held_out_scenes(
    settings: DataSettings, evaluation: ClipSource, progress: Progress | None = None
) -> Scenes:
    """Return held-out people on held-out backgrounds, the sampled sequences and their length.

    The sources must name one folder of videos and one of backgrounds. The scenes have the
    resolution of the evaluation clips.

    Raises:
        PTQ4VMError: No source has videos or backgrounds, or ``held_out`` matches none of them.
    """
    # Match the evaluation size: difficulty depends on how much of the frame a person fills.
    size = settings.size
    if not isinstance(evaluation, Builtin):
        height, width = evaluation.read(0, 0, 1).src.shape[-2:]
        size = height, width
    scenes = CutOuts(settings.folder("videos"), settings.folder("backgrounds"))
    held_out = replace(
        settings, scored=True, size=size, enlarge=1.0, seed=0, num_sequences=HELD_OUT_CLIPS
    )
    return draw_held_out(scenes.open(replace(held_out, settle=0)), progress)


def build_held_out(
    scenes: Scenes,
    settings: DataSettings,
    content: str,
    teacher: Teacher,
    flow: FlowEstimator,
    folder: Path,
    progress: Progress | None = None,
    files: CheckedFiles | None = None,
) -> HeldOutClips:
    """Build this rank's shard of the missing sequences of held-out people.

    The float model cuts the people out and provides the reference alpha. ``content`` is the
    fingerprint of the frames. See :func:`build_sequences` for the other arguments.
    """
    source, places, length = scenes
    ratio = auto_downsample_ratio(*source.size) if source.size else 1.0
    teacher = teacher.at_ratio(ratio)
    source.use(teacher.finder or teacher)
    plain = replace(
        settings, seq_length=length, labels=False, augment=False, enlarge=1.0, settle=0, seed=0
    )
    sequences = build_sequences(
        places,
        plain,
        key={"clips": content, "size": source.size, "ratio": ratio, **settings.framing_key()},
        teacher=teacher,
        flow=flow,
        folder=folder,
        progress=progress,
        files=files,
        what="held-out people",
    )
    return HeldOutClips(sequences, [source.names[place.clip] for place in places], ratio)

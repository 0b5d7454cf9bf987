"""The choice of the clips that are scored."""

from dataclasses import replace

from ptq4vm.data.evaluation.chunks import EvaluationChunks
from ptq4vm.data.inputs import HELD_OUT_VIDEO_FRAMES, in_held_out_folders, names_videos
from ptq4vm.data.scan.inventory import WITH_ALPHA
from ptq4vm.data.sources.base import HELD_OUT_FOLDER, ClipSource, DataSettings
from ptq4vm.data.sources.builtin import Builtin
from ptq4vm.data.sources.composites import Foregrounds, ScoredPeople
from ptq4vm.data.sources.image_folders import EvaluationTree
from ptq4vm.data.sources.videos import Videos, working_size
from ptq4vm.errors import PTQ4VMError

_UNSCALED_CHUNK = 6
_PEOPLE_CLIPS, _PEOPLE_FRAMES = 16, 3
"""Limits on the held-out videos that a fit scores besides its evaluation set: clips and frames."""


def open_evaluation(settings: DataSettings) -> ClipSource:
    """Return the source of evaluation clips; raise a PTQ4VMError if files are missing."""
    settings = replace(settings, scored=True, enlarge=1.0)
    if settings.score_held_out and settings.folders("foregrounds") and not names_videos(settings):
        names = settings.held_out or ["*"]  # "*": every clip in folders such as test
        return ScoredPeople(settings.folder("foregrounds")).open(replace(settings, held_out=names))
    if settings.score_held_out:
        if not settings.held_out:
            raise PTQ4VMError(
                "--data.score_held_out needs the names of the videos to score. Name them with "
                "--data.held_out, or leave out --data.score_held_out."
            )
        return _at_working_size(_open_named(settings), settings)
    if settings.evaluation == HELD_OUT_FOLDER and (videos := _open_folders(settings)):
        return _at_working_size(videos, settings)
    if settings.evaluation is not None:
        return _open_composites(settings.evaluation, replace(settings, held_out=["*"]))
    return Builtin().open(settings)


def open_unscaled(
    settings: DataSettings, evaluation: ClipSource, frames: int | None = None
) -> EvaluationChunks:
    """Return the held-out videos at native size, or the evaluation clips if there are none.

    ``frames`` of each clip replace ``eval_frames``.
    """
    is_named = names_videos(settings) or (settings.score_held_out and type(evaluation) is Videos)
    source = _open_named(settings) if is_named else _open_folders(settings) or evaluation
    frames = frames or settings.eval_frames or HELD_OUT_VIDEO_FRAMES
    return EvaluationChunks(source, _UNSCALED_CHUNK, settings.eval_clips, frames)


def open_other_people(
    settings: DataSettings, evaluation: ClipSource, warmup: int = 0
) -> EvaluationChunks | None:
    """Return the first frames of the held-out videos, to score besides the evaluation clips.

    An image folder dataset has true alpha, but may show the same people as the calibration set. The
    result is None if there are no held-out videos, or if they are already the evaluation clips.
    ``warmup`` adds frames for a recurrent state that grows slowly.
    """
    if isinstance(evaluation, Videos):
        return None
    videos = _open_named(settings) if names_videos(settings) else _open_folders(settings)
    if videos is None:
        return None
    clips = settings.eval_clips or _PEOPLE_CLIPS
    frames = min(settings.eval_frames or _PEOPLE_FRAMES, _PEOPLE_FRAMES) + warmup
    return EvaluationChunks(_at_working_size(videos, settings), settings.eval_chunk, clips, frames)


def _open_named(settings: DataSettings) -> Videos:
    return Videos(settings.folder("videos")).open(replace(settings, scored=True, size=None))


def _open_folders(settings: DataSettings) -> Videos | None:
    clips = in_held_out_folders(settings)
    return Videos().use_entries(settings.root / HELD_OUT_FOLDER, clips, settings) if clips else None


def _at_working_size(videos: Videos, settings: DataSettings) -> Videos:
    if settings.framing == "whole":
        videos.own_sizes = True
    else:
        videos.size = working_size(*videos.read(0, 0, 1).src.shape[-2:])
    return videos


def _open_composites(folder: str, settings: DataSettings) -> ClipSource:
    """Open an image folder dataset, or a folder of people with alpha, for evaluation.

    Portraits keep their original backgrounds. Foregrounds are composited over photographs.
    """
    people = settings.entries(folder, *WITH_ALPHA)
    if not people or settings.entries(folder, "composite"):
        return EvaluationTree(folder).open(replace(settings, size=None, labels=True))
    if all(clip.kind == "portrait" for clip in people):
        return Foregrounds(folder, as_taken=True).open(replace(settings, size=None))
    return ScoredPeople(folder).open(settings)

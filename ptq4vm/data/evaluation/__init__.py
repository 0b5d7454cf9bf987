"""What gets scored: the clips, their frames, their downsample ratio and the protocol.

Fits, ``validate``, ``test``, ``quantize`` and ``evaluate`` all score :class:`EvaluationChunks`.
"""

from ptq4vm.data.evaluation.chunks import EvaluationChunks
from ptq4vm.data.evaluation.held_out import (
    HELD_OUT_CLIPS,
    HeldOutClips,
    build_held_out,
    draw_held_out_scenes,
)
from ptq4vm.data.evaluation.loader import evaluation_loader
from ptq4vm.data.evaluation.opening import open_evaluation, open_other_people, open_unscaled

__all__ = [
    "HELD_OUT_CLIPS",
    "EvaluationChunks",
    "HeldOutClips",
    "build_held_out",
    "draw_held_out_scenes",
    "evaluation_loader",
    "open_evaluation",
    "open_other_people",
    "open_unscaled",
]

"""What gets scored: the clips, their frames, their downsample ratio and the protocol.

Fits, ``validate``, ``test``, ``quantize`` and ``evaluate`` all score :class:`EvaluationChunks`.
"""

from ptq4vm.data.evaluation.chunks import EvaluationChunks
from ptq4vm.data.evaluation.loader import evaluation_loader
from ptq4vm.data.evaluation.opening import open_evaluation, open_other_people, open_unscaled

__all__ = [
    "EvaluationChunks",
    "evaluation_loader",
    "open_evaluation",
    "open_other_people",
    "open_unscaled",
]

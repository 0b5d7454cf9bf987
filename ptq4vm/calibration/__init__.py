"""Measurements before calibration: sensitive layers, their bits, and the refiner's ranges.

``walk.py`` brings activations from block to block, for layer sensitivity here and for BIQ in
:mod:`ptq4vm.phases`.
"""

from ptq4vm.graph.teacher import make_teacher, teacher_key

__all__ = ["make_teacher", "teacher_key"]

"""What calibration starts from: the float teacher, and the layers that need more bits.

``walk.py`` brings activations from block to block, for layer sensitivity here and for BIQ in
:mod:`ptq4vm.phases`.
"""

from ptq4vm.graph.teacher import make_teacher, teacher_key

__all__ = ["make_teacher", "teacher_key"]

"""Measurements around calibration: layer sensitivity, bit allocation and ranges for exports.

``activation_cache.py`` caches the activations between blocks. It is used for layer sensitivity
here, and for BIQ in :mod:`ptq4vm.phases`.
"""

from ptq4vm.graph.teacher import make_teacher, teacher_key

__all__ = ["make_teacher", "teacher_key"]

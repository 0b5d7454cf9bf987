"""What a calibration loop needs: the float teacher, and the activations between blocks."""

from ptq4vm.graph.teacher import make_teacher

__all__ = ["make_teacher"]

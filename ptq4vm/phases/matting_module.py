"""The module that scores a network without a fit, at its documented path."""

from ptq4vm.fitting.matting_module import MattingModule

__all__ = ["MattingModule"]

"""Whole jobs: quantize a float model and report the results, adapt a model, or evaluate one.

These are scripts over ordinary fits. Only a fit prepares its clips, scores, resumes and records.
"""

from ptq4vm.phases.recording.record import FitRecord
from ptq4vm.pipeline.adapt import adapt
from ptq4vm.pipeline.evaluation import evaluate
from ptq4vm.pipeline.quantize import QuantizeResult, quantize
from ptq4vm.pipeline.report import report_run

__all__ = ["FitRecord", "QuantizeResult", "adapt", "evaluate", "quantize", "report_run"]

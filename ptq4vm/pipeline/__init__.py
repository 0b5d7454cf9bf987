"""End-to-end jobs: quantize a float model and report the results, or evaluate a model.

A job works in one run folder:

* The same settings resume a run. Different settings are rejected, and the folder stays unchanged.
* A step whose result is in the folder is not repeated.
* Resuming compares ``settings.json``. ``run.json`` (versions, code, trainer) is only a record.
"""

from ptq4vm.phases.recording.record import FitRecord
from ptq4vm.pipeline.adapt import adapt
from ptq4vm.pipeline.evaluation import evaluate
from ptq4vm.pipeline.quantize import quantize
from ptq4vm.pipeline.run.report import report_run
from ptq4vm.pipeline.run.result import QuantizeResult
from ptq4vm.settings.method import DEFAULT_ROWS, Method
from ptq4vm.settings.quantize import QuantizeSettings

__all__ = [
    "DEFAULT_ROWS",
    "FitRecord",
    "Method",
    "QuantizeResult",
    "QuantizeSettings",
    "adapt",
    "evaluate",
    "quantize",
    "report_run",
]

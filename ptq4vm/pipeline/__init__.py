"""Complete jobs: quantization of a float network with table and report, and evaluation.

A job works in one run folder:

* The same settings continue a run, others are refused, and then nothing in the folder changes.
* A step whose result is in the folder is not repeated.
* ``settings.json`` is compared; ``run.json`` (versions, code, trainer) is only a record.
* Runs of earlier versions can be read, compared, matted with and exported, whether they can be
  continued or not.
"""

from ptq4vm.pipeline.adapt import adapt
from ptq4vm.pipeline.evaluation import evaluate
from ptq4vm.pipeline.fit.record import FitRecord
from ptq4vm.pipeline.quantize import quantize
from ptq4vm.pipeline.run.report import report_run
from ptq4vm.pipeline.run.result import QuantizeResult
from ptq4vm.settings.quantize import DEFAULT_ROWS, Method, QuantizeSettings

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

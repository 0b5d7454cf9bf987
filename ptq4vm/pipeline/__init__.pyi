from .adaptation import adapt
from .evaluation import evaluate
from .lightning_cli.callbacks import FitRecord
from .recipes.run import quantize
from .release_job import QuantizeResult, release_run
from .report.build import report_run

__all__ = [
    "FitRecord",
    "QuantizeResult",
    "adapt",
    "evaluate",
    "quantize",
    "release_run",
    "report_run",
]

from .adaptation import adapt
from .evaluation import evaluate
from .lightning_cli.callbacks import FitRecord
from .recipes.run import QuantizeResult, quantize, release_run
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

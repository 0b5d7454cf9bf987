from .adaptation import adapt
from .evaluation import evaluate
from .lightning_cli.callbacks import FitRecord
from .recipes.run import QuantizeResult, quantize
from .report.build import report_run

__all__ = ["FitRecord", "QuantizeResult", "adapt", "evaluate", "quantize", "report_run"]

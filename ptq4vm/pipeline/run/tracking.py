"""Send a run's settings, training curves, scores and result files to the user's loggers."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.loggers import Logger

from ptq4vm.phases.callbacks import ResultLog, log_run_pictures
from ptq4vm.pipeline.run.result import QuantizeResult
from ptq4vm.reporting import ResultRow
from ptq4vm.reporting.results import FLOAT, flat_rows, scores_of
from ptq4vm.reporting.run_folder import SHEET


class Tracking:
    """Log the metrics of a run under two kinds of names.

    A row is one method in the result table, such as ``brecq``.

    * ``BITS/ROW/NAME``: a row's training curves, plotted against its steps, and its scores
    * ``result/NAME``: the scores of the latest row, plotted against the row number

    Args:
        loggers: the user's loggers.
        callbacks: the user's callbacks. Any :class:`ResultLog` receives the table and models.
    """

    def __init__(self, loggers: Sequence[Logger], callbacks: Iterable[L.Callback]) -> None:
        self.loggers = loggers
        self.result_logs = [callback for callback in callbacks if isinstance(callback, ResultLog)]
        self._rows = 0

    def log_settings(self, settings: dict[str, Any]) -> None:
        """Log the settings and the record of the run."""
        for logger in self.loggers:
            logger.log_hyperparams(settings)

    @contextmanager
    def name_curves(self, prefix: str) -> Iterator[None]:
        """Prefix the names of all metrics that are logged inside the context.

        This keeps the curves apart: all fits of a run share the loggers, and each starts at step 0.
        """
        with ExitStack() as stack:
            for logger in self.loggers:
                log_metrics = _WithPrefix(logger, prefix)
                logger.log_metrics = log_metrics  # type: ignore[method-assign]
                stack.callback(delattr, logger, "log_metrics")  # restores the original method
            yield

    def log_row(self, row: ResultRow) -> None:
        """Log the scores of a row."""
        group = f"{row.plan.lower()}/{row.method}" if row.plan else row.method
        scores = dict(scores_of(row).logged())
        if row.noise_ratio is not None:
            scores["noise_ratio"] = row.noise_ratio
        for logger in self.loggers:
            logger.log_metrics({f"{group}/{name}": value for name, value in scores.items()})
        if row.method == FLOAT:
            return
        self._rows += 1
        for logger in self.loggers:
            results = {f"result/{name}": value for name, value in scores.items()}
            logger.log_metrics(results, step=self._rows)

    def log_files(self, result: QuantizeResult) -> None:
        """Pass table, pictures, report and models to the :class:`ResultLog` callbacks."""
        pictures = {"pictures": result.pictures, "report": result.report}
        pictures["calibration/sheet"] = result.folder / SHEET
        models = list(result.checkpoints.values())
        rows = flat_rows(result.rows)
        cells: list[list[Any]] = [list(rows[0]), *(list(row.values()) for row in rows)]
        for callback in self.result_logs:
            callback.on_run_end(self.loggers, cells, pictures, models)
        if not self.result_logs:
            log_run_pictures(self.loggers, pictures)


class _WithPrefix:
    """Wrapper of a logger's ``log_metrics`` that prefixes each metric name."""

    def __init__(self, logger: Logger, prefix: str) -> None:
        self.log_metrics, self.prefix = logger.log_metrics, prefix

    def __call__(self, metrics: Mapping[str, float], step: int | None = None) -> None:
        named = {f"{self.prefix}{name}": value for name, value in metrics.items()}
        self.log_metrics(named, step)

"""The result of a quantization run, and the files that it leaves in the run folder."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import FINAL_CHECKPOINT
from ptq4vm.metrics import Scoring
from ptq4vm.reporting import ResultRow, markdown_table, write_metrics
from ptq4vm.reporting.coverage import caption, coverage_values
from ptq4vm.reporting.page import REPORT
from ptq4vm.reporting.results import Scores, row_values
from ptq4vm.reporting.run_folder import METRICS, SETTINGS, UNWANTED, read_run
from ptq4vm.reporting.summary import summary_lines
from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils.files import atomic_write

TABLE = "table.md"
PICTURES = "pictures.png"


@dataclass(frozen=True)
class QuantizeResult:
    """Result of :func:`quantize`. It shows the summary of the run when printed, or in a notebook.

    Example:
        >>> import contextlib, io, tempfile
        >>> from ptq4vm import QuantizeSettings, VideoMattingDataModule, quantize
        >>> from ptq4vm.pipeline import DEFAULT_ROWS
        >>> settings = QuantizeSettings(rows={"rtn": DEFAULT_ROWS["rtn"]})  # nothing is learned
        >>> size = {"height": 64, "width": 96, "eval_clips": 1, "eval_frames": 2}
        >>> data = VideoMattingDataModule(num_sequences=1, seq_length=2, **size)
        >>> folder = Path(tempfile.mkdtemp()) / "run"
        >>> with contextlib.redirect_stdout(io.StringIO()):  # without its progress
        ...     result = quantize("rvm_mobilenetv3", data, settings, folder)
        >>> [(row.name, row.bits) for row in result.rows]
        [('float', 'W32A32'), ('round to nearest', 'W8A8')]
    """

    folder: Path
    rows: list[ResultRow]
    table: Path
    pictures: Path
    metrics: Path
    report: Path
    checkpoints: dict[str, Path]
    """Final quantized checkpoints, keyed by bits."""
    noise: Scores | None = None
    """Noise floor: the float model on noisy frames, scored against its alpha on clean frames."""
    models: dict[str, Path] = field(default_factory=dict)
    """Exported quantized models, keyed by bits; empty if the export failed."""

    @property
    def exported(self) -> tuple[str, ...]:
        """One line of text per exported model, with its path and bits."""
        return tuple(f"{path}  ({bits})" for bits, path in self.models.items())

    def __str__(self) -> str:
        return "\n".join(summary_lines(read_run(self.folder)))

    def __repr__(self) -> str:
        try:
            return str(self)
        except PTQ4VMError:  # debuggers call this too, and the folder may be gone
            return f"QuantizeResult(folder={self.folder!r})"


def describe_result(
    folder: Path,
    bits: Sequence[str],
    rows: Sequence[ResultRow],
    noise: Scores | None,
    models: Mapping[str, Path],
) -> QuantizeResult:
    """Return the result of a run, with the paths of its files."""
    return QuantizeResult(
        folder,
        list(rows),
        table=folder / TABLE,
        pictures=folder / PICTURES,
        metrics=folder / METRICS,
        report=folder / REPORT,
        checkpoints={name: folder / name.lower() / FINAL_CHECKPOINT for name in bits},
        noise=noise,
        models=dict(models),
    )


def read_result(
    folder: Path, size: tuple[int, int] | None, export: bool = True
) -> QuantizeResult | None:
    """Return the result of a finished run; None if any of its outputs is still missing.

    Args:
        folder: run folder.
        size: frame height and width that the benchmark must have used; None accepts any size.
        export: whether exported models are requested.
    """
    if not (folder / SETTINGS).is_file():
        return None
    run = read_run(folder)
    measured = run.record.get("size")
    not_exported = run.record.get("not_exported")
    if size is None:
        is_finished = measured is not None or not_exported is not None
        if export and not_exported == UNWANTED:
            is_finished = False
    else:
        is_finished = measured == list(size)
    if not is_finished:
        return None
    models = {bits: folder / name for bits, name in run.record.get("exported", {}).items()}
    result = describe_result(folder, run.bits, run.rows, run.noise, models)
    files = [result.table, result.pictures, result.metrics, result.report]
    files += [*result.checkpoints.values(), *models.values()]
    return result if all(path.is_file() for path in files) else None


def write_table(
    result: QuantizeResult, scoring: Scoring, coverage: Mapping[str, Coverage] = {}
) -> None:
    """Write the scores and what they cover, as a table in Markdown and as JSON."""
    noise = None if result.noise is None else row_values(result.noise)
    checkpoints: Mapping[str, str] = {bits: str(path) for bits, path in result.checkpoints.items()}
    meta = {"scoring": scoring, "checkpoints": checkpoints, "noise": noise}
    write_metrics(result.metrics, result.rows, meta | coverage_values(coverage))
    with atomic_write(result.table) as part:
        table = markdown_table(result.rows, result.noise)
        part.write_text(f"{table}\n{caption(coverage)}\n", encoding="utf-8")

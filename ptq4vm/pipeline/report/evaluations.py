"""The JSON files of `ptq4vm evaluate`, read like runs so that `compare` can take them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.results.coverage import read_coverage
from ptq4vm.results.rows import ResultRow, is_timing, read_rows
from ptq4vm.results.run_folder import EVALUATION, RunFolder
from ptq4vm.utils.files import read_json


def read_evaluations(path: Path) -> list[RunFolder]:
    """Return the scores in a file of ``evaluate --json``: one result for each data set or file.

    The results are named after the JSON file, or after each of several exported files.
    Models whose fits differ only in their seed get equal
    settings, and are averaged.

    Raises:
        PTQ4VMError: The file has other content.
    """
    content = read_json(path, remedy="Name a run folder, or a file of `ptq4vm evaluate --json`.")
    meta = content.get("meta")
    if not isinstance(meta, dict) or "data" not in meta or is_timing(content):
        raise PTQ4VMError(f"{path} isn't from `ptq4vm evaluate --json`. Name a run by its folder.")
    rows = read_rows(path)
    if "conditions" not in meta:
        return [_as_run(path, row, meta) for row in rows]
    if "suite" not in meta:  # several files
        return [_as_run(path, row, meta | meta["conditions"][row.name], row.name) for row in rows]
    totals = [row for row in rows if "/" not in row.name]
    return [_as_run(path, row, meta | meta["conditions"][row.name]) for row in totals or rows]


def _as_run(path: Path, row: ResultRow, meta: Mapping[str, Any], file: str = "") -> RunFolder:
    title = file or path.stem
    origin = meta.get("origin") or {}
    plan = row.bits.partition(" ")[0]
    model, runtime = origin.get("experiment") or f"{path.resolve()}{file}", meta.get("runtime")
    settings = {
        "bits": [plan],
        "rows": {"fit": {"title": title}},
        "data": {"root": None, "seed": origin.get("seed")},
        # Results that differ in `content` aren't averaged, but it gets no columns in the table.
        "content": {"model": model, "runtime": runtime, "ratio": meta.get("downsample_ratio")},
        "fit": {"phase": EVALUATION, **{key: meta.get(key) for key in ("scoring", "protocol")}},
    }
    clips = meta.get("scored_clips") or meta.get("content", {}).get("evaluation")
    coverage = read_coverage(meta, path)
    row = row._replace(name=title, method="fit", plan=plan, noise_ratio=meta.get("noise_ratio"))
    record = {"scored_clips": clips}
    return RunFolder(path.with_suffix(""), settings, record, (row,), coverage=coverage)

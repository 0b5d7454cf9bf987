"""Options, output and tables that the benchmarks share."""

import os
import subprocess
import sys
from argparse import ArgumentParser, RawDescriptionHelpFormatter
from collections.abc import Sequence
from itertools import cycle, islice
from pathlib import Path
from statistics import fmean
from typing import Any

import yaml
from rich.console import Console

from ptq4vm.recipes import read_settings, with_bases
from ptq4vm.settings.resolve import with_fits
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.machine import available_cores
from ptq4vm.video.frames import Frame

DOCUMENTS = Path(__file__).parents[1] / "docs"
CONSOLE = Console(highlight=False)
CORES = available_cores()
PROGRAM = (sys.executable, "-m", "ptq4vm")
QUANTIZE = ("-m", "ptq4vm", "quantize")


def make_parser(description: str | None) -> ArgumentParser:
    """Return a parser whose help is a script's docstring, line by line."""
    return ArgumentParser(description=description, formatter_class=RawDescriptionHelpFormatter)


def write_config(path: Path, config: dict[str, Any]) -> Path:
    """Write a configuration of `ptq4vm quantize`; return its path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with atomic_write(path) as part:
        part.write_text(yaml.safe_dump(config, sort_keys=False))
    return path


def quantize(config: dict[str, Any], output: Path, jobs: int = 1) -> Path:
    """Run `ptq4vm quantize` in a process of its own, with its log beside the run's folder.

    Args:
        config: Configuration.
        output: The run's folder.
        jobs: Processes that share the cores.

    Returns:
        ``output``.

    Raises:
        SystemExit: It failed; the message ends with that of the process.
    """
    file, log = write_config(output.with_suffix(".yaml"), config), output.with_suffix(".log")
    CONSOLE.print(f"{output}: see {log}", soft_wrap=True)
    command = [sys.executable, *QUANTIZE, "--config", str(file)]
    environment = {**os.environ, "OMP_NUM_THREADS": str(max(1, CORES // jobs))}
    with log.open("w") as out:
        done = subprocess.run(
            [*command, "--output", str(output)],
            stdout=out, stderr=subprocess.STDOUT, env=environment, check=False,
        )  # fmt: skip
    if done.returncode:
        *_, last = log.read_text().strip().splitlines() or [""]
        raise SystemExit(f"{output} failed with status {done.returncode}; see {log}: {last}")
    return output


def to_and_fro(frames: Sequence[Frame], count: int) -> list[Frame]:
    """Return so many frames of a short clip: 0 1 2 3 2 1 0 1 ..."""
    return [*islice(cycle([*frames, *frames[-2:0:-1]]), count)]


def seed_cells(seeds: Sequence[Sequence[float]], column: int) -> list[str]:
    """Return the means of the seeds' values, and last the range of one column if there is one."""
    columns = list(zip(*seeds, strict=True))
    spread = f"{min(columns[column]):.2f}–{max(columns[column]):.2f}" if len(seeds) > 1 else ""
    return [*(f"{fmean(values):.2f}" for values in columns), spread]


def markdown(headings: Sequence[str], body: Sequence[Sequence[str]], names: int = 1) -> str:
    """Return a table in Markdown; the cells behind the first ``names`` are numbers."""
    rules = ["---"] * names + ["---:"] * (len(headings) - names)
    return "\n".join(f"| {' | '.join(line)} |" for line in (headings, rules, *body))


def print_table(table: str) -> None:
    """Print a Markdown table without wrapping it, so that it can be pasted."""
    CONSOLE.print(f"{table}\n", soft_wrap=True, markup=False)


def publish(document: str, tables: dict[str, str]) -> None:
    """Print tables, and replace those that a document has.

    Args:
        document: File name in docs/. A table stands there between the comments ``table NAME`` and
            ``end NAME``; a name that the document lacks is printed only.
        tables: In Markdown, by name.
    """
    path = DOCUMENTS / document
    text = path.read_text()
    for name, table in tables.items():
        print_table(table)
        begin, end = f"<!-- table {name} -->", f"<!-- end {name} -->"
        if begin in text:
            before, _, rest = text.partition(begin)
            _, _, after = rest.partition(end)
            text = f"{before}{begin}\n\n{table.strip()}\n\n{end}{after}"
            CONSOLE.print(f"Written to {path}\n", soft_wrap=True)
        else:
            CONSOLE.print(f"Not in {path}\n", soft_wrap=True)
    with atomic_write(path) as part:
        part.write_text(text)


def measured(ratio: float | None) -> float:
    """Return a multiple of camera noise, or end the script if there is none."""
    if ratio is None:
        raise SystemExit("No clip shows a person whose alpha noise changes. Choose other clips.")
    return ratio


def read_recipe(path: Path) -> dict[str, Any]:
    """Return what a recipe states, merged group by group into its bases and fits."""
    merged: dict[str, Any] = {}
    for layer in with_fits(with_bases(path)):
        for key, value in (read_settings(layer) if isinstance(layer, Path) else layer).items():
            group = merged.get(key)
            if isinstance(group, dict) and isinstance(value, dict) and key != "rows":
                merged[key] = group | value
            else:
                merged[key] = value
    return {key: value for key, value in merged.items() if key not in ("base", "fits")}

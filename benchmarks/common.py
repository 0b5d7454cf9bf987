"""Options, output and tables that the benchmarks share."""

import sys
from argparse import ArgumentParser, RawDescriptionHelpFormatter
from collections.abc import Sequence
from itertools import cycle, islice
from pathlib import Path

from rich.console import Console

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


def to_and_fro(frames: Sequence[Frame], count: int) -> list[Frame]:
    """Return so many frames of a short clip: 0 1 2 3 2 1 0 1 ..."""
    return [*islice(cycle([*frames, *frames[-2:0:-1]]), count)]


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

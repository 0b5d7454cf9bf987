"""Download the test set: videos and photographs of people who aren't in `ptq4vm data`.

Use it only to report results. Never calibrate on it, and never choose a setting by its scores.
Keep its folder outside the data folder, where fits would find it and validate on it.

    python -m benchmarks.study.testset [FOLDER]

testset.tsv lists the files, with the license of the repository that each comes from.
"""

from pathlib import Path

from benchmarks.common import CONSOLE, make_parser
from ptq4vm.data.sources.public import fetch_public_data
from ptq4vm.errors import PTQ4VMError

LIST = Path(__file__).with_suffix(".tsv")
FOLDER = Path("runs/testset")


def main() -> None:
    """Download the test set, and say where it is."""
    parser = make_parser(__doc__)
    parser.add_argument("folder", type=Path, nargs="?", default=FOLDER, help=f"default: {FOLDER}")
    folder = fetch_test_set(parser.parse_args().folder)
    CONSOLE.print(f"The test set is in {folder}", soft_wrap=True)


def fetch_test_set(folder: Path) -> Path:
    """Write the test set and its credits unless they exist; return the folder."""
    try:
        return fetch_public_data(folder, LIST, report=CONSOLE.print)
    except PTQ4VMError as error:
        raise SystemExit(str(error)) from error


if __name__ == "__main__":
    main()

"""The shipped fits and the claims of arXiv 2506.10840, measured: the tables of docs/results.md.

* true_alpha: size, CPU time and the five metrics on the benchmark of true_alpha.py
* quality: difference to float on the test set of testset.py, in multiples of camera noise
* claims: each fit's ratio to its baseline, on these sets and on the held-out clips

    python -m benchmarks.study --root DATA
    python -m benchmarks.study --root DATA --only grids_full_gac-0  # the longest fit alone
    python -m benchmarks.study --root DATA --fits qdrop_ofa --seeds 0  # a part of the study
    python -m benchmarks.study --root DATA --finished --tables true_alpha  # the rows so far
    python -m benchmarks.study --root DATA --records benchmarks/study/records  # our scores

DATA is the folder of `ptq4vm data`. Rerun the same command to resume after an interruption.
Other options go to every unfinished fit except NNCF, so choose another --output to try other
settings. Pictures of the worst clips go to OUTPUT/scores/SET/worst/RUN.

A run that has a file in the folder --records is neither fitted nor scored. Any other run is scored
on all sets, and gets its file there. Fits differ between CPUs, so make the records of a fit and of
its start on one machine. Records don't know their settings: for others, choose another folder.
"""

from argparse import Namespace
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.common import CONSOLE, make_parser, print_table, publish
from benchmarks.study import testset, true_alpha
from benchmarks.study.fits import FITS, Run, finish, finished_model, plan_runs
from benchmarks.study.record import (
    FLOAT,
    Record,
    Scorers,
    measure,
    measure_float,
    read_records,
    write_record,
)
from benchmarks.study.scores import DIFFERENCE, FLICKER, NoiseScorer, TruthScorer
from benchmarks.study.tables import Records, claims_table, quality_table, true_alpha_tables
from ptq4vm.data.sources.base import HELD_OUT_FOLDER

TABLES = ("true_alpha", "quality", "claims")
TEST_SET, HELD_OUT = "test set", "held-out clips"


def main() -> None:
    """Run the fits, and write their tables."""
    args, options = parse()
    runs = plan_runs(args.fits, args.seeds)
    if args.only:
        finish(find_run(args.only, runs), args.root, args.output, options)
        return

    known = read_records(args.records) if args.records else {}
    missing = [run for run in runs if str(run) not in known]
    if args.finished:
        missing = [run for run in missing if finished_model(run, args.output)]
    if missing or FLOAT not in known:
        for name, record in measure_runs(missing, args, options):
            if name in known:  # float, which is measured with any missing run
                continue
            known[name] = record
            if args.records:
                write_record(args.records, name, record)

    records = {run: known[str(run)] for run in runs if str(run) in known}
    texts = make_tables(args, records, known[FLOAT])
    if args.finished:  # a part of the rows must not replace a whole table
        print_table("\n\n".join(texts.values()))
        if left_out := [str(run) for run in runs if run not in records]:
            CONSOLE.print(f"Not finished, left out: {', '.join(left_out)}")
    else:
        publish("results.md", texts)


def parse() -> tuple[Namespace, list[str]]:
    """Return the script's own arguments, and the options for the fits."""
    parser = make_parser(__doc__)
    add = parser.add_argument
    add("--root", type=Path, required=True, help="folder of the data")
    add("--output", type=Path, default=Path("runs/study"), help="folder of fits and scores")
    add("--true_alpha", type=Path, default=true_alpha.FOLDER, help="folder of the benchmark")
    add("--test_set", type=Path, default=testset.FOLDER, help="download folder of the test set")
    add("--others", type=Path, help="videos of other people; default: ROOT/held_out")
    add("--tables", nargs="+", choices=TABLES, default=TABLES, help="default: all")
    add("--fits", nargs="+", choices=FITS, default=list(FITS), help="and their starts")
    add("--seeds", type=int, nargs="+", help="a row with one seed takes the first; default: by row")
    add("--frames", type=int, default=8, help="scored frames of each clip without true alpha")
    add("--only", metavar="RUN", help="run one fit, such as qdrop-0; no table")
    add("--finished", action="store_true", help="run no fit; only print the finished rows")
    add("--records", type=Path, help="folder with the scores of each run, to reuse and add to")
    return parser.parse_known_args()


def find_run(name: str, runs: Sequence[Run]) -> Run:
    """Return the run that ``--only`` names. It may have any seed."""
    fit, _, seed = name.rpartition("-")
    if fit not in FITS or not seed.isdecimal():
        raise SystemExit(f"--only {name} is unknown. The study has: {', '.join(map(str, runs))}.")
    return Run(fit, int(seed))


def measure_runs(
    runs: Sequence[Run], args: Namespace, options: Sequence[str]
) -> Iterator[tuple[str, Record]]:
    """Fit and score one run after the other. Yield name and record of float, then of each run."""
    # Open the clips first, so that missing data doesn't show only after hours of fits.
    scorers = open_scorers(args, TABLES if args.records else args.tables)
    yield FLOAT, measure_float(scorers)
    for run in runs:
        model = finish(run, args.root, args.output, options)
        yield str(run), measure(run, model, scorers, args.output)
    CONSOLE.print(f"Pictures of the worst clips: {args.output}/scores/SET/worst", soft_wrap=True)


def open_scorers(args: Namespace, tables: Sequence[str]) -> Scorers:
    """Return the scorers that these tables need."""
    output = args.output / "scores"
    to_float, to_truth = {}, {}
    if "quality" in tables or "claims" in tables:
        clips = testset.fetch_test_set(args.test_set)
        to_float[TEST_SET] = NoiseScorer(clips, output / "test", args.frames)
    if "claims" in tables:
        clips = args.others or args.root / HELD_OUT_FOLDER
        to_float[HELD_OUT] = NoiseScorer(clips, output / "held_out", args.frames)
    if "true_alpha" in tables or "claims" in tables:
        benchmark = true_alpha.fetch_benchmark(args.true_alpha)
        for name in true_alpha.SETS.values():
            to_truth[name] = TruthScorer(benchmark / name, output / name)
    return Scorers(to_truth, to_float)


def make_tables(args: Namespace, records: Records, original: Record) -> dict[str, str]:
    """Return the chosen tables by name. ``original`` is the record of the float model."""
    texts = {}
    if "true_alpha" in args.tables:
        texts["true_alpha"] = true_alpha_tables(records, original)
    if "quality" in args.tables:
        texts["quality"] = quality_table(records, TEST_SET)
    if "claims" in args.tables:
        parts = [
            "Error against true alpha, as a ratio to the baseline's (95 % interval):",
            claims_table(records, list(original.scores), "mad", "dtssd"),
            f"Difference to float on {args.frames} frames of each clip, as the same ratio:",
            claims_table(records, [TEST_SET, HELD_OUT], DIFFERENCE, FLICKER),
        ]
        texts["claims"] = "\n\n".join(parts)
    return texts


if __name__ == "__main__":
    main()

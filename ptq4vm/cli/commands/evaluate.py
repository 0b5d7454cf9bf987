"""Command `ptq4vm evaluate`: options and help, without slow imports."""

from pathlib import Path
from typing import get_args

from ptq4vm.parsing.errors import ArgumentParser
from ptq4vm.parsing.options import add_network_option, add_ratio_option, add_runtime_options
from ptq4vm.settings.scoring import Protocol, Scoring, SuiteName


def _make_parser() -> ArgumentParser:
    parser = ArgumentParser(
        prog="ptq4vm evaluate",
        description="Score mattes against ground truth, or on videos without it against the float "
        "model. Exported files are also judged at the clips' own size, each in its runtime.",
    )
    parser.add_argument(
        "models",
        nargs="+",
        metavar="model",
        help="one or more exported files; or a name, run folder, checkpoint or weights file; or a "
        "folder of mattes, laid out as --alpha writes them",
    )
    parser.add_argument(
        "--data",
        type=str,
        required=True,
        help="folder <set>/<clip>/{com,pha,fgr}/<frame>, a folder of videos, or one video; of "
        "the data folder of a fit, the test set or the held-out clips are scored",
    )
    parser.add_argument(
        "--max_difference",
        type=float | None,
        default=None,
        help="limit on each exported file's mean difference to float, in multiples of camera "
        "noise; the exit status is 3 if a file fails",
    )
    parser.add_argument(
        "--max_worst_clip",
        type=float | None,
        default=None,
        help="limit on each single clip; by default three times --max_difference",
    )
    parser.add_argument(
        "--suite",
        choices=get_args(SuiteName),
        help="score every data set of RVM's paper that the folder holds, at low or high "
        "resolution, by part and in total",
    )
    parser.add_argument(
        "--protocol",
        choices=get_args(Protocol),
        help="lr: all five metrics; hr: without Conn, Grad without normalization. By default hr "
        "for frames with a longer side above 1024 pixels",
    )
    parser.add_argument(
        "--json", type=Path | None, default=None, help="write the metrics to this file, for compare"
    )
    parser.add_argument(
        "--overwrite", action="store_true", help="replace a JSON file that ptq4vm didn't write"
    )
    parser.add_argument(
        "--alpha",
        type=Path | None,
        default=None,
        help="write the mattes to this folder, as 8-bit PNG",
    )
    parser.add_argument(
        "--scoring",
        choices=get_args(Scoring),
        default="float",
        help="png8 truncates mattes to 8 bits before scoring; it doesn't apply to verdicts",
    )
    add_network_option(parser)
    parser.add_argument(
        "--weights",
        type=str | None,
        default=None,
        help="weights of the float model for comparison: official, or a file; by default the "
        "run's own",
    )
    parser.add_argument("--clips", type=int | None, default=None, help="maximum number of clips")
    parser.add_argument(
        "--frames",
        type=int | None,
        default=None,
        help="maximum number of frames per clip, warm-up frames included; by default a verdict "
        "takes 60 and the warm-up",
    )
    parser.add_argument(
        "--accelerator",
        choices=["auto", "cpu", "gpu", "cuda", "mps"],
        default="auto",
        help="Lightning's accelerator",
    )
    add_ratio_option(
        parser,
        "It is chosen for each clip, but is 0.25 for the data sets of rvm_hr. A model that was "
        "calibrated at a ratio below 1 keeps that ratio",
    )
    add_runtime_options(parser)
    return parser


def run_evaluate(args: list[str]) -> None:
    """Score a model on an image folder dataset, on videos, or on the datasets of a suite."""
    config = _make_parser().parse_args(args)
    from ptq4vm.cli.commands.evaluate_job import run_job  # Lightning takes seconds to import

    run_job(config)

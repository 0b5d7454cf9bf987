"""Command `ptq4vm quantize`: short form, options and help, without slow imports."""

import argparse
import json
import sys
from pathlib import Path
from typing import Any

from ptq4vm.cli import by_todays_names
from ptq4vm.cli.common import TRUST, parse_size
from ptq4vm.cli.early_check import check_options
from ptq4vm.cli.mistakes import ArgumentParser
from ptq4vm.cli.own_files import find_classes_beside
from ptq4vm.matting.runtimes import RUNTIMES, require_runtime
from ptq4vm.recipes import (
    DEFAULT_RECIPE,
    find_recipe,
    list_recipes,
    names_sources,
    read_settings,
    settings_of_run,
    with_bases,
)
from ptq4vm.settings.quantize import QuantizeSettings

GROUPS = ("data", "qconfig", "block_reconstruction", "gac", "trainer")
_USAGE = "ptq4vm quantize [NETWORK] --data CLIPS [--SETTING VALUE ...]"
_HELP = f"""\
usage: {_USAGE}

Quantize a video matting model to 8 or 4 bits. Your clips need no labels. A report compares the
result with the float model. Run the same command to resume after an interruption.

  ptq4vm quantize rvm_mobilenetv3 --data CLIPS --recipe quick

  NETWORK                  rvm_mobilenetv3 (default), rvm_resnet50, modnet or your own
  --weights FILE           float weights; by default the official ones are downloaded
  --data CLIPS             a video, a folder of videos or of frames, or builtin for a first try
  --recipe NAME            settings for a purpose, see below; by default {DEFAULT_RECIPE}
  --bits [W8A8]            bits of weights (W) and activations (A), 2 to 8 each
  --target RUNTIME         runtime: openvino (default), onnxruntime, tensorrt, executorch
  --size HxW               frame size for which speed is measured; by default 720x1280
  --output DIR             run folder; by default a new one in runs/
  --export false           only compare methods, in a table: no exported models, no speed
  --verbose                print all scores and files, not only the summary

  --data.num_sequences N   calibration sequences: more take longer
  --data.height N          their height in pixels; --data.width N is their width
  --data.seed N            random seed, by default 0
  --block_steps N          BIQ: optimization steps per block
  --gac_epochs N           GAC: passes over the calibration sequences, if the recipe has GAC
  --trainer.accelerator X  cpu, gpu or auto (default)
  --trainer.devices N      number of GPUs, by default one
  --trainer.logger CLASS   also log to WandbLogger, TensorBoardLogger, ...

recipes:
{{recipes}}
All settings: --help=all, or one group: --help={"|".join(GROUPS)}
--config FILE reads settings from a YAML file. It can run any installed code: use files you trust.
"""
_BUILTIN = "builtin"
"""Value of ``--data`` for the built-in clips, unless there is such a folder."""
_BEFORE_NETWORK = ("target", "weights", "output", "size", "tolerance", "export")
"""Settings that may stand before the network's name."""


def run_quantize(args: list[str]) -> None:
    """Quantize a model, compare it with the float model and measure its speed."""
    front = argparse.ArgumentParser("ptq4vm quantize", _USAGE, add_help=False, allow_abbrev=False)
    for name in ("data", "recipe", *_BEFORE_NETWORK):
        front.add_argument(f"--{name}")
    front.add_argument("--config", action="append", default=[])
    front.add_argument("--verbose", action="store_true")
    helps = ["short", "all", *GROUPS]
    front.add_argument("--help", "-h", nargs="?", const="short", choices=helps, metavar="GROUP")
    named, rest = front.parse_known_args(args)
    if named.help == "short":
        recipes = "".join(f"  {name:18}{text}\n" for name, text in list_recipes().items())
        sys.stdout.write(_HELP.format(recipes=recipes))
        return
    files = _list_configurations(named)
    if named.size is not None:
        parse_size(named.size)  # a mistake is told at once
    find_classes_beside(files)
    if not named.help:
        _require_runtime(named, files)
    configurations = _as_words(files, own_clips=named.data is not None)
    words = configurations if named.help else [*configurations, *_expand(named, rest, files)]
    words = by_todays_names("quantize", words)
    check_options(make_options(), words)
    from ptq4vm.cli import quantize_job  # Lightning takes seconds to import

    if named.help:
        quantize_job.print_settings(named.help, words)
    else:
        quantize_job.run_job(words, named.verbose)


def make_options() -> ArgumentParser:
    """Return the parser of all settings but ``data`` and ``trainer``, which need Lightning."""
    parser = ArgumentParser(prog="ptq4vm quantize", epilog=TRUST, description=run_quantize.__doc__)
    parser.add_argument(
        "--config", action="config", help="YAML file; may be repeated, later files take precedence"
    )
    for name, kind, default, text in (
        ("base", str | None, None, "in a YAML file: path of the file with its defaults"),
        ("network", str, "rvm_mobilenetv3", "registry name of the network"),
        ("weights", str, "official", "official, or a file of float weights"),
        ("downsample_ratio", float, 1.0, "fraction of the frame size at which the body works"),
        ("output", Path | None, None, "run folder; by default a new one in runs"),
        ("export", bool, True, "export the models and measure their speed"),
        ("size", str | None, None, "frame size to time and to export models for, e.g. 720x1280"),
        ("tolerance", float, 5e-4, "largest mean difference of an exported model's alpha"),
    ):
        parser.add_argument(f"--{name}", type=kind, default=default, help=text)
    parser.add_class_arguments(QuantizeSettings)
    return parser


def _list_configurations(named: argparse.Namespace) -> list[Path]:
    """Return the files of the recipe and of the user's configurations, each behind its bases."""
    files = [] if named.recipe is None else [find_recipe(named.recipe)]
    files += map(Path, named.config)
    if not files and named.data is not None:
        files = [find_recipe(DEFAULT_RECIPE)]
    return [base for file in files for base in with_bases(file)]


def _require_runtime(named: argparse.Namespace, files: list[Path]) -> None:
    """Check that the runtime for which models are exported is installed, before slow imports."""
    settings: dict[str, Any] = {}
    for file in files:
        settings |= read_settings(file)
    target = named.target or settings.get("target")
    export = settings.get("export", True) if named.export is None else named.export
    if target in RUNTIMES and str(export).lower() != "false":
        require_runtime(target)


def _as_words(files: list[Path], own_clips: bool) -> list[str]:
    """Return configurations as words ``--config=FILE``; a run's settings as ``--config=YAML``."""
    words = []
    for file in files:
        settings = settings_of_run(file, own_clips)
        words.append(f"--config={file if settings is None else json.dumps(settings)}")
    return words


def _expand(named: argparse.Namespace, rest: list[str], files: list[Path]) -> list[str]:
    """Return the short form's other options as settings."""
    settings = ["--base=null"]  # whose settings are among the files already
    if rest and not rest[0].startswith("-"):
        settings += ["--network", rest.pop(0)]
    if named.data == _BUILTIN and not Path(_BUILTIN).exists():
        settings += ["--data.source", "Builtin", "--data.evaluation", "null"]
    elif named.data is not None:
        settings += [] if names_sources(files) else ["--data.source", "Auto"]
        settings += ["--data.root", named.data]
    options = {name: getattr(named, name) for name in _BEFORE_NETWORK}
    settings += [f"--{name}={value}" for name, value in options.items() if value is not None]
    return [*settings, *rest]

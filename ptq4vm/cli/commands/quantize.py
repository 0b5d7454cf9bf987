"""Argument parsing and help of `ptq4vm quantize`, without slow imports."""

import argparse
import sys
from pathlib import Path

from ptq4vm.matting.runtimes import RUNTIMES, require_runtime
from ptq4vm.parsing.options import parse_size
from ptq4vm.parsing.short_help import GROUPS
from ptq4vm.recipes import DEFAULT_RECIPE, find_recipe, list_recipes
from ptq4vm.settings.resolve import list_stated, resolve
from ptq4vm.settings.sources import read_sources

_USAGE = "ptq4vm quantize [NETWORK] --data CLIPS [--SETTING VALUE ...]"
_HELP = f"""\
usage: {_USAGE}

Quantize a video matting model to 8 or 4 bits. Your clips need no labels. A report compares the
result with the float model. Run the same command to resume after an interruption.

  ptq4vm quantize rvm_mobilenetv3 --data CLIPS --recipe quick

  NETWORK                  rvm_mobilenetv3 (default), rvm_resnet50, modnet, or yours: my_file.make
  --weights FILE           float weights; by default the official ones are downloaded
  --data CLIPS             a video, a folder of videos or of frames, or builtin for a first try
  --recipe NAME            settings for a purpose, see below; by default {DEFAULT_RECIPE}
  --bits [W8A8]            bits of weights (W) and activations (A), 2 to 8 each
  --target RUNTIME         runtime: openvino (default), onnxruntime, tensorrt, litert, executorch
  --size HxW               frame size for which speed is measured; by default 720x1280
  --output DIR             run folder; by default a new one in runs/
  --export false           only compare methods, in a table: no exported models, no speed
  --verbose                print all scores and files, not only the summary

  --data.num_sequences N   calibration sequences: more take longer
  --data.height N          their height in pixels; --data.width N is their width
  --data.seed N            random seed, by default 0
  --block_steps N          BIQ: steps per block; the other phases have --gac_epochs, --slim_steps
  --trainer.accelerator X  cpu, gpu or auto (default)
  --trainer.devices N      number of GPUs, by default one
  --trainer.logger CLASS   also log to WandbLogger, TensorBoardLogger, ...

recipes:
{{recipes}}
All settings: --help=all, or one group: --help={"|".join(GROUPS)}
--config FILE reads settings from a YAML file. It can run any installed code: use files you trust.
"""
_BEFORE_NETWORK = ("target", "weights", "output", "size", "tolerance", "export")
"""Options that may precede the network name on the command line."""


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
    files = [] if named.recipe is None else [find_recipe(named.recipe)]
    files += map(Path, named.config)
    if named.size is not None:
        parse_size(named.size)  # report an invalid size before the slow imports
    options = _as_options(named, rest)
    if named.help:
        argv = resolve(files)
    else:
        argv = resolve(files, named.data, options)
        _require_runtime(argv)
    from ptq4vm.cli.commands import quantize_job

    if named.help:
        quantize_job.print_settings(named.help, argv)
    else:
        quantize_job.run_job(argv, list_stated(files, options), named.verbose)


def _require_runtime(argv: list[str]) -> None:
    """Check that the target runtime is installed, before the slow imports."""
    settings = {key: x for source in read_sources(argv) for key, x in source.settings.items()}
    if settings.get("target") in tuple(RUNTIMES) and settings.get("export", True):
        require_runtime(settings["target"])


def _as_options(named: argparse.Namespace, rest: list[str]) -> list[str]:
    """Return argv without configs and clips, turning a positional network into ``--network``."""
    if rest and not rest[0].startswith("-"):
        rest = ["--network", *rest]
    options = {name: getattr(named, name) for name in _BEFORE_NETWORK}
    return [*(f"--{name}={value}" for name, value in options.items() if value is not None), *rest]

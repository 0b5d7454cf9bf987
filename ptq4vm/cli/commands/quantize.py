"""Command `ptq4vm quantize`. Its help needs no slow imports."""

import argparse
import sys

from ptq4vm.errors import PTQ4VMError
from ptq4vm.parsing.options import console, parse_list, parse_size
from ptq4vm.recipes import DEFAULT_RECIPE, find_recipe, list_recipes

_USAGE = "ptq4vm quantize [NETWORK] --data CLIPS [--OPTION VALUE ...]"
_HELP = f"""\
usage: {_USAGE}

Quantize a video matting model to 8 or 4 bits. Your clips need no labels. This runs the fits of a
recipe, exports the result, and writes a report. Run the same command to resume an interrupted run.

  ptq4vm quantize rvm_mobilenetv3 --data CLIPS --recipe quick

  NETWORK           rvm_mobilenetv3 (default), rvm_resnet50, modnet, or yours: my_file.make
  --data CLIPS      a video, a folder of videos or of frames, or builtin for a first try
  --recipe NAME     one of those below, or a file of your own; by default {DEFAULT_RECIPE}
  --bits [W8A8]     bits of weights (W) and activations (A), 2 to 8 each; one or more, or auto
  --target [NAME]   one or more of openvino (default), onnxruntime, litert, executorch; or tensorrt
  --max_difference X
                    limit on each file's mean difference to float, in multiples of camera noise;
                    exit status 3 if it fails. Of several bits, find the smallest that pass
  --max_worst_clip X
                    limit on each single clip; by default three times --max_difference
  --frames N        most frames to judge of each held-out clip; by default 60
  --size HxW        frame size for which speed is measured; by default 720x1280
  --export false    no exported models, and no speed
  --output DIR      run folder; by default a new one in runs/

Every other option is one of `ptq4vm fit`, and goes to the fits. See `ptq4vm fit --help`. Examples:

  --model.weights FILE  --data.num_sequences 16  --trainer.devices 2  --config logger/wandb.yaml

recipes:
{{recipes}}
--recipe FILE and --config FILE can run any installed code: use files you trust.
"""


def run_quantize(args: list[str]) -> None:
    """Quantize a model, compare it with the float model and measure its speed."""
    parser = argparse.ArgumentParser("ptq4vm quantize", _USAGE, add_help=False, allow_abbrev=False)
    for name in ("data", "bits", "target", "size", "output"):
        parser.add_argument(f"--{name}")
    parser.add_argument("--max_difference", type=float)
    parser.add_argument("--max_worst_clip", type=float)
    parser.add_argument("--frames", type=int)
    parser.add_argument("--recipe", default=DEFAULT_RECIPE)
    parser.add_argument("--export", default="true")
    parser.add_argument("--help", "-h", action="store_true")
    named, options = parser.parse_known_args(args)
    if named.help:
        recipes = "".join(f"  {name:18}{text}\n" for name, text in list_recipes().items())
        sys.stdout.write(_HELP.format(recipes=recipes))
        return
    if named.export.lower() not in ("true", "false"):
        raise PTQ4VMError(f"Expected --export true or false, got {named.export!r}.")
    network = options.pop(0) if options and not options[0].startswith("-") else None
    size = None if named.size is None else parse_size(named.size)
    find_recipe(named.recipe)  # fail before the slow imports

    from ptq4vm.pipeline import quantize
    from ptq4vm.pipeline.report.study import study_tables
    from ptq4vm.pipeline.report.summary import table_rows
    from ptq4vm.pipeline.report.tables import render_table
    from ptq4vm.results.verdict import require_passed
    from ptq4vm.utils import distributed

    result = quantize(
        network,
        named.data,
        recipe=named.recipe,
        bits=parse_list(named.bits),
        target=parse_list(named.target),
        max_difference=named.max_difference,
        max_worst_clip=named.max_worst_clip,
        frames=named.frames,
        size=size,
        export=named.export.lower() == "true",
        output=named.output,
        options=options,
    )
    if distributed.is_main_process():
        run = result.run
        if len(run.fits) > 1 and not study_tables(run):  # which the summary has
            render_table(table_rows(run), console, noise=run.noise)
        console.print(str(result), soft_wrap=True)
        if named.export.lower() == "true" and result.passed is False:
            require_passed(result.verdicts)

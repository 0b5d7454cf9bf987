"""Choose the clips of a `quantize` run, where its settings leave that open."""

from dataclasses import replace

from ptq4vm.models.base import MattingModel
from ptq4vm.pipeline.recipe import Recipe
from ptq4vm.settings.defaults import biq_defaults, single_frames
from ptq4vm.settings.qconfig import parse_bits


def decide_run(recipe: Recipe, network: MattingModel) -> Recipe:
    """Return the recipe with its final data. All rows share the clips of the fewest bits."""
    qconfigs = recipe.settings.run_qconfigs().values()
    bits = min((qconfig.bits for qconfig in qconfigs), key=lambda label: parse_bits(label)[::-1])
    defaults = biq_defaults(bits, solves=True)
    for name in ("steps_per_epoch", "global_batch_size", "val_clips"):  # each row has its own
        del defaults[name]
    if all(method.start is None for method in recipe.settings.methods.values()):
        defaults |= single_frames(bits, network)
    return replace(recipe, data=recipe.data.with_defaults(defaults, network))

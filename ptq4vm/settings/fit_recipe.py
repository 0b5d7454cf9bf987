"""A recipe of ``quantize`` as the defaults of a fit, so that each method is defined once."""

from typing import Any, Literal

from ptq4vm.recipes import find_configuration, read_recipe
from ptq4vm.settings.qconfig import parse_bits

Phase = Literal["slim", "block_reconstruction", "gac"]


def phase_defaults(recipe: str, phase: Phase, bits: str) -> dict[str, Any]:
    """Return the arguments that a recipe gives a phase.

    Args:
        recipe: name or file of a recipe; ``auto`` for the one that suits the bits.
        phase: the recipe's group of settings for the phase.
        bits: bits of the model, such as ``W4A8``.

    Raises:
        PTQ4VMError: There is no such recipe.
    """
    name = choose_recipe(phase, bits) if recipe == "auto" else recipe
    settings = read_recipe(find_configuration(name))
    arguments = dict(settings.get(phase, {}))
    if phase == "block_reconstruction":
        arguments |= {key: settings[key] for key in ("qconfig", "target") if key in settings}
    return arguments


def choose_recipe(phase: Phase, bits: str) -> str:
    """Return the recipe whose settings suit a phase at these bits."""
    if phase == "slim":
        return "fast"
    weight_bits, activation_bits = parse_bits(bits)
    if activation_bits < 6:
        return "w4a4"
    if activation_bits < 8:
        return "w6a6"
    # With 8-bit activations little is left to correct, which takes the small steps of w8a8.
    return "w8a8" if weight_bits == 8 or phase == "gac" else "w4a8"

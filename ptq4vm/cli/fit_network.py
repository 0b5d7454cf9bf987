"""The option ``--network`` of Lightning's subcommands, which is the same for all phases."""

from jsonargparse import Namespace

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.own_network import is_path, open_network
from ptq4vm.models.registry import origin_of
from ptq4vm.pipeline.recipe import open_recipe

_OF_PHASE = "model.init_args.network"


def open_given_network(given: Namespace) -> str | None:
    """Open ``--network``, or a path that the phase or the recipe has; return the name."""
    choice, of_phase = given.get("network"), given.get(_OF_PHASE)
    if choice is None and isinstance(of_phase, str) and is_path(of_phase):
        choice = of_phase
    if choice is None and of_phase is None and given.get("recipe") not in (None, "auto"):
        of_recipe = open_recipe(given.recipe).network
        choice = of_recipe if is_path(of_recipe) else None
    name = None if choice is None else open_network(choice)
    if name is not None and of_phase not in (None, name, choice):
        raise PTQ4VMError(f"--network is {name}, but --model.network {of_phase}. Give only one.")
    return name


def use_network(settings: Namespace, name: str | None) -> None:
    """Give the phase this network, unless it takes that of its checkpoint, as GAC does."""
    if name is None:
        return
    settings.network = origin_of(name) or name  # so that the saved configuration repeats the fit
    if _OF_PHASE in settings:
        settings[_OF_PHASE] = name

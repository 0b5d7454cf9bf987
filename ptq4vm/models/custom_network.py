"""Custom networks, given as the import path of a function that returns the trained network."""

from collections.abc import Mapping

import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import MattingModel
from ptq4vm.models.registry import list_models, register_trained
from ptq4vm.models.tracing.export import describe_error
from ptq4vm.recipes import find_classes_beside
from ptq4vm.settings.choices import Choice, find_callable
from ptq4vm.settings.network import typed_arguments


def is_path(network: object) -> bool:
    """Return whether a setting is the import path of a function or class, not a network name."""
    if isinstance(network, str):
        parts = network.split(".")
        return network not in list_models() and len(parts) > 1 and all(map(str.isidentifier, parts))
    return isinstance(network, Mapping)


def open_network(choice: Choice) -> str:
    """Return the name of a network; if the choice is a path, call it and register the result.

    It imports code, so the choice must come from the user, and never from a stored model.

    Raises:
        PTQ4VMError: It can't be imported, fails, or doesn't return a custom float network.
    """
    if not is_path(choice):
        return str(choice)
    find_classes_beside([])  # in the working directory
    path, make, arguments = find_callable("network", choice)
    try:
        # Layers that the function leaves random are then the same in every command and process.
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            network = make(**typed_arguments(make, arguments))
    except PTQ4VMError:
        raise
    except Exception as error:  # whatever the user's code raises
        raise PTQ4VMError(f"{path} fails: {describe_error(error)}. Correct it.") from error
    if not isinstance(network, MattingModel):
        raise PTQ4VMError(
            f"Expected a MattingModel from {path}, got {type(network).__name__}. Let it return "
            "from_module(net, size); see docs/your-network.md."
        )
    register_trained(network, choice)
    return network.name

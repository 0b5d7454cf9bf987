"""Merging and type conversion of the arguments of a custom network function."""

import json
import warnings
from collections.abc import Callable, Sequence
from inspect import Parameter
from types import SimpleNamespace
from typing import Any, get_type_hints

from jsonargparse import ArgumentError, ArgumentParser, Namespace
from jsonargparse._postponed_annotations import get_global_vars

from ptq4vm.settings.choices import Choice, import_class
from ptq4vm.settings.sources import Source
from ptq4vm.utils.annotations import user_signature
from ptq4vm.utils.yaml_files import as_yaml


def merge_network(sources: Sequence[Source]) -> Choice | None:
    """Merge ``network`` across sources. A later source overrides only the arguments it sets."""
    path, given = None, dict[str, list[Any]]()
    for source in sources:
        choice = source.settings.get("network") or {}
        choice = dict(choice) if isinstance(choice, dict) else {"class_path": choice}
        if (named := choice.pop("class_path", path)) != path:
            path, given = named, {}
        for name, value in {**(choice.pop("init_args", None) or {}), **choice}.items():
            given.setdefault(name, []).append(value)
    arguments = {name: values[-1] for name, values in given.items()}
    for name, values in given.items():
        if path and len(values) > 1 and (parsed := _parse(import_class(path), name, values)):
            parser, config = parsed
            arguments[name] = json.loads(parser.dump(config, format="json"))["value"]
    return {"class_path": path, "init_args": arguments} if arguments else path


def typed_arguments(make: Callable[..., Any], arguments: dict[str, Any]) -> dict[str, Any]:
    """Convert JSON arguments to the types in the function's annotations."""
    typed = dict(arguments)
    for name, value in arguments.items():
        if parsed := _parse(make, name, [value]):
            parser, config = parsed
            typed[name] = parser.instantiate(config).value
    return typed


def _parse(
    make: Callable[..., Any], name: str, values: list[Any]
) -> tuple[ArgumentParser, Namespace] | None:
    """Parse successive values of an argument by its annotation; None if that is not possible."""
    parameter = user_signature(make).parameters.get(name)  # None for one of **kwargs
    if parameter is None or parameter.annotation is Parameter.empty:
        return None
    parser = ArgumentParser(exit_on_error=False)
    parser.add_argument("--config", action="config")
    try:
        parser.add_argument("--value", type=_evaluate(parameter, make))
        argv = [f"--config={as_yaml({'value': value})}" for value in values]
        return parser, parser.parse_args(argv)
    except ArgumentError, NameError, TypeError, ValueError:  # annotations are often inexact
        kind = parameter.annotation
        warnings.warn(f"The network's {name} is no {kind}, and is passed as it is.", stacklevel=1)
        return None


def _evaluate(parameter: Parameter, make: Callable[..., Any]) -> Any:
    """Return the type of one parameter, whatever the other annotations name."""
    names = get_global_vars(make, None)  # with those that are imported only for type checking
    alone = SimpleNamespace(__annotations__={parameter.name: parameter.annotation})
    return get_type_hints(alone, names, include_extras=True)[parameter.name]

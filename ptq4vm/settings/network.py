"""Merging and type conversion of the arguments of a custom network function."""

import json
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from inspect import Parameter, signature
from typing import Any

from jsonargparse import ArgumentError, ArgumentParser, Namespace

from ptq4vm.settings.choices import Choice, import_class
from ptq4vm.settings.sources import Source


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
    kind = Parameter.empty
    # The argument may be in **kwargs, or its type may be imported only for type checking.
    with suppress(KeyError, NameError):
        kind = signature(make, eval_str=True).parameters[name].annotation
    if kind is Parameter.empty:
        return None
    parser = ArgumentParser(exit_on_error=False)
    parser.add_argument("--config", action="config")
    try:
        parser.add_argument("--value", type=kind)
        argv = [f"--config={json.dumps({'value': value})}" for value in values]
        return parser, parser.parse_args(argv)
    except ArgumentError, TypeError, ValueError:  # annotations are often inexact
        warnings.warn(f"The network's {name} is no {kind}, and is passed as it is.", stacklevel=1)
        return None

"""Options and helpers shared by several commands."""

import re
from collections.abc import Callable
from inspect import getfullargspec
from types import NoneType
from typing import Any, get_args

import docstring_parser
import yaml
from jsonargparse import Namespace, get_loader, set_loader

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.opening import RuntimeName
from ptq4vm.matting.runtimes.model import Ratio
from ptq4vm.parsing.argv import configurations_first
from ptq4vm.parsing.errors import ArgumentParser
from ptq4vm.recipes import parse_config
from ptq4vm.settings.frames import WORKING_SIDE
from ptq4vm.settings.sizes import parse_size as parse_size
from ptq4vm.utils.terminal import plain_console

console = plain_console()

TRUST = (
    "A configuration is code: its class_path can name any installed class, whose module is "
    "imported, and its settings set the paths of written files. Run only configurations you "
    "trust, as you would a script."
)
"""Warning in the help of commands that take a configuration."""

_load_yaml = get_loader("yaml")
# Linux file names may use an encoding unknown to YAML. On UnicodeError, treat them as plain text.
set_loader("yaml", lambda text: parse_config(text, _load_yaml), (yaml.YAMLError, UnicodeError))


def command(function: Callable[..., None]) -> Callable[[list[str]], None]:
    """Turn a function into a command that takes argv.

    The signature defines the options, and the docstring provides their help. Parameters before
    ``*`` are positional, and ``*names`` takes one or more values. Keyword-only parameters become
    ``--name VALUE``, or a ``--name`` flag for a bool.
    """

    def run(args: list[str]) -> None:
        config = vars(make_parser(function).parse_args(args))
        several = getfullargspec(function).varargs
        function(*(config.pop(several) if several else ()), **config)

    run.__name__, run.__doc__ = function.__name__, function.__doc__
    return run


def make_parser(function: Callable[..., None], *skipped: str) -> ArgumentParser:
    """Return the parser of a function, see :func:`command`.

    Args:
        function: named ``run_COMMAND`` or ``_COMMAND``.
        skipped: arguments that the caller adds itself.
    """
    docs, spec = docstring_parser.parse(function.__doc__ or ""), getfullargspec(function)
    texts = {argument.arg_name: argument.description for argument in docs.params}
    name = function.__name__.removeprefix("run").strip("_")
    parser = ArgumentParser(prog=f"ptq4vm {name}", description=docs.description)
    if several := spec.varargs:
        kind = spec.annotations[several]
        parser.add_argument(several, nargs="+", type=kind, help=texts[several])
    switches = [name for name, kind in spec.annotations.items() if kind is bool]
    for name in switches:
        parser.add_argument(f"--{name}", action="store_true", help=texts[name])
    parser.add_function_arguments(
        function, as_group=False, as_positional=True, skip={*skipped, *switches}
    )
    return parser


def parse_settings(parser: ArgumentParser, args: list[str]) -> Namespace:
    """Parse arguments and instantiate the configured classes. Options override config files.

    Raises:
        PTQ4VMError: A setting has the wrong type.
    """
    try:
        config = parser.parse_args(configurations_first(args))
        _require_values(parser, config)
        return parser.instantiate(config)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        if isinstance(error.__cause__, PTQ4VMError):
            raise
        # jsonargparse accepts some nulls, e.g. `data: null`, and fails on them later. The same
        # happens with numbers of hundreds of digits and with very deep nesting.
        raise PTQ4VMError(f"Invalid configuration: {error}. Check for empty values.") from error


def parse_list(text: str | None) -> Any:
    """Return the names in ``a``, ``a,b`` or ``[a, b]``; None for None."""
    return None if text is None else re.findall(r"[^][,'\"\s]+", text)


def split_print_config(args: list[str]) -> tuple[list[str], list[str]]:
    """Split ``--print_config`` from argv, since printing must wait for the final settings."""
    printing = [arg for arg in args if arg.startswith("--print_config")]
    return [arg for arg in args if arg not in printing], printing


def _require_values(parser: ArgumentParser, config: Namespace) -> None:
    """Reject null for a setting that isn't optional, and a plain value given for a group."""
    defaults = parser.get_defaults()
    for key in {name.split(".")[0] for name, _ in defaults.items()}:
        if isinstance(defaults[key], Namespace) and not isinstance(config.get(key), Namespace):
            raise PTQ4VMError(f"{key} must be a group of settings, not {config.get(key)!r}.")
    # The parser has no public way to get the type of a setting.
    kinds = {action.dest: getattr(action, "_typehint", None) for action in parser._actions}
    for key, default in defaults.items():
        # A key may be absent, since each data source class has different keys.
        is_set = key in config
        is_optional = default is None or NoneType in get_args(kinds.get(key))
        if is_set and not is_optional and config[key] is None:
            raise PTQ4VMError(f"{key} has no value. Give one, or leave it out.")


def add_network_option(parser: ArgumentParser) -> None:
    """Add ``--network``, the architecture of a weights file."""
    parser.add_argument(
        "--network", type=str, default="rvm_mobilenetv3", help="network of a file of float weights"
    )


def add_ratio_option(parser: ArgumentParser, use: str) -> None:
    """Add ``--downsample_ratio`` (default: auto), and append ``use`` to its help text."""
    parser.add_argument(
        "--downsample_ratio",
        type=Ratio,
        default="auto",
        help="fraction of the frame size at which the body of the model works, in (0, 1]; auto: "
        f"its longer side becomes {WORKING_SIDE} pixels, as the authors of RVM advise. {use}",
    )


def add_runtime_options(parser: ArgumentParser) -> None:
    """Add ``--runtime`` and ``--threads``."""
    parser.add_argument(
        "--runtime",
        type=RuntimeName | None,
        default=None,
        help="openvino, onnxruntime, or pytorch, which simulates quantization; by default the "
        "fastest",
    )
    parser.add_argument(
        "--threads",
        type=int | None,
        default=None,
        help="maximum number of threads; by default all cores",
    )

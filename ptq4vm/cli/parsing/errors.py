"""Short messages for usage errors, instead of jsonargparse's hundred-line usage text."""

import re
from importlib import import_module
from typing import Any, NoReturn

import jsonargparse

from ptq4vm.cli.parsing.argv import did_you_mean
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.choices import import_class

_UNKNOWN_ARGS = "unrecognized arguments: "
_UNKNOWN_SETTING = re.compile(r"Group '([^']+)' does not accept option '([^']+)'")
_UNKNOWN_IN_CLASS = re.compile(r"class_path '([\w.]+)':\s+Option '([^']+)' is not accepted")
_NAME = re.compile(r'Parser key "([^"]+)":\s*')
_REASON = re.compile(r"^ *- (.+)", re.MULTILINE)
"""Matches one item in jsonargparse's list of reasons why a value fits no accepted type."""
_NO_REASON = ("NoneType'>", "Union subtypes")
_CLASS_PATH = re.compile(r"(?:given class_path|'class_path':) '([\w.]+)'")
_VALUE = re.compile(r"(?:Got|Given) value: (.+)")


class ShortErrors:
    """Mixin for jsonargparse parsers that raises usage errors as a short `PTQ4VMError`."""

    exit_on_error: bool
    prog: str
    get_defaults: Any

    def error(self, message: str, ex: Exception | None = None) -> NoReturn:
        """Raise a `PTQ4VMError`, unless jsonargparse is only testing if a value fits a type."""
        if not self.exit_on_error:
            super().error(message, ex)  # type: ignore[misc]
        options = _names(self.get_defaults())
        command = self.prog.replace(" [options]", "")
        raise PTQ4VMError(f"{explain(message, options)} See `{command} --help`.") from ex


class ArgumentParser(ShortErrors, jsonargparse.ArgumentParser):
    """Parser of a command."""


def explain(message: str, options: list[str]) -> str:
    """Shorten a jsonargparse error message to one or two sentences.

    Args:
        message: The message.
        options: All options, such as ``--data.height``.
    """
    if message.startswith(_UNKNOWN_ARGS):
        arg = message.removeprefix(_UNKNOWN_ARGS).split()[0].partition("=")[0]
        kind = "option" if arg.startswith("-") else "argument"
        return f"Unknown {kind} {arg}.{did_you_mean(arg, options)}"
    if match := _UNKNOWN_SETTING.search(message):
        option = f"--{match[1]}.{match[2]}"
        return f"Unknown option {option}.{did_you_mean(option, options)}"
    # The option's name comes first, then the names of settings inside its value.
    start, *parts = _NAME.split(message)
    names = list(dict.fromkeys(parts[::2]))
    option = f"--{'.'.join(names)}"
    if match := _UNKNOWN_IN_CLASS.search(message):
        class_path, setting = match.groups()
        known = _settings_of(class_path, option)
        class_name = class_path.rpartition(".")[2]
        suggestion = did_you_mean(f"{option}.{setting}", known)
        return f"{class_name} has no setting {setting}.{suggestion}"
    if names and (reason := _why_not_imported(parts[-1])):
        return f"Wrong value for {option}: {reason}"
    if names:
        return f"Wrong value for {option}: {_reason(parts[-1])}."
    return f"{start[:1].upper()}{start[1:]}."


def why_not_instantiated(error: BaseException) -> str | None:
    """Return a message if jsonargparse failed to instantiate a setting's class, else None.

    This happens, for example, if a logger's package isn't installed.
    """
    if not isinstance(error, ValueError) or "any of the Union subtypes" not in str(error):
        return None
    return f"Invalid configuration: {error}"


def _names(settings: jsonargparse.Namespace, group: str = "--") -> list[str]:
    return [f"{group}{name}" for name, _ in settings.items()]


def _settings_of(class_path: str, option: str) -> list[str]:
    """Return the option names for a class's arguments, including forwarded ``**kwargs``."""
    module, _, name = class_path.rpartition(".")
    parser = jsonargparse.ArgumentParser()
    parser.add_class_arguments(getattr(import_module(module), name), fail_untyped=False)
    return _names(parser.get_defaults(), f"{option}.")


def _why_not_imported(details: str) -> str | None:
    """Return why a class in the given value can't be imported; None if all can."""
    for path in _CLASS_PATH.findall(details):
        try:
            import_class(path)
        except PTQ4VMError as error:
            return str(error)
    return None


def _reason(details: str) -> str:
    """Return why a value is refused, without Python's notation for types."""
    reasons = [details.splitlines()[0]]
    if "Union subtypes" in reasons[0]:
        reasons = [reason for reason in _REASON.findall(details) if not reason.endswith(_NO_REASON)]
    text = " or ".join(dict.fromkeys(reasons))
    text = re.sub(r"a typing\.Literal\[(.*?)\]", r"one of \1", text)
    text = re.sub(r"a <class '(?:[\w.]+\.)?(\w+)'>", r"\1", text)
    text = re.sub(r"Expected a dot import path string: \S+", "a class that exists", text)
    text = _VALUE.sub("", text).replace("Expected ", "").rstrip(". ")
    value = _VALUE.search(details)
    return f"expected {text}, got {value[1]}" if value else text

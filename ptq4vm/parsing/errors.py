"""Short messages for usage errors, instead of jsonargparse's hundred-line usage text."""

import re
from importlib import import_module
from typing import Any, NoReturn

import jsonargparse

from ptq4vm.errors import PTQ4VMError
from ptq4vm.parsing.argv import did_you_mean
from ptq4vm.settings.choices import import_class

_UNKNOWN_ARGS = "unrecognized arguments: "
_NAME = re.compile(r"""(?:Parser key|Group) ["']([^"']+)["']:?""")
_UNKNOWN_SETTING = re.compile(r"(?:class_path '([\w.]+)':\s+O|accept o)ption '([^']+)'")
_CLASS_PATH = re.compile(r"(?:given class_path|'class_path':) '(\w+\.[\w.]+)'")
_TYPE = re.compile(r"a <class '([^']+)'>")
_NOISE = ("Does not validate", "Subtypes:", "Errors:", "Given value", "Expected NoneType")
"""Beginnings of the lines of a message that tell users nothing."""
_MAX_LENGTH = 1000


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
        text = explain(message, options)
        if len(text) > _MAX_LENGTH:  # it quotes a huge value
            text = f"{text[: _MAX_LENGTH // 2]} ... {text[-_MAX_LENGTH // 2 :]}"
        raise PTQ4VMError(f"{text} See `{command} --help`.") from ex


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
    # The option's name comes first, then the names of settings inside its value.
    start, *parts = _NAME.split(message)
    if not parts:
        return f"{start[:1].upper()}{' '.join(start[1:].split())}."
    option = "--" + ".".join(dict.fromkeys(parts[::2]))
    if match := _UNKNOWN_SETTING.search(message):
        class_path, setting = match.groups()
        known = _settings_of(class_path, option) if class_path else options
        owner = f" of {class_path}" if class_path else ""
        option = f"{option}.{setting}"
        return f"Unknown option {option}{owner}.{did_you_mean(option, known)}"
    return f"Wrong value for {option}: {_why_not_imported(parts[-1]) or _join_reasons(parts[-1])}"


def _why_not_imported(details: str) -> str | None:
    """Return why a class can't be imported, with the line of the user's file; None if all can."""
    for path in _CLASS_PATH.findall(details):
        try:
            import_class(path)
        except PTQ4VMError as error:
            return str(error)
    return None


def _join_reasons(details: str) -> str:
    """Put jsonargparse's list of reasons why a value fits no type into one line."""
    details = _TYPE.sub(r"\1", details).replace("a typing.Literal", "one of ")
    lines = dict.fromkeys(line.strip(" -") for line in details.splitlines())
    reasons = [line for line in lines if line and not line.startswith(_NOISE)]
    text = " ".join(reasons).replace(" Expected ", ", or ").rstrip(".")
    value = details.partition("Given value: ")[2].partition("\n")[0]
    return f"{text}. Got value: {value}." if value else f"{text}."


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

"""YAML settings, read as people write them."""

import json
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.files import decode_text

_LOADER: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_MAX_BYTES = 10_000_000
_MAX_VALUES = 100_000
_MAX_DEPTH = 50
_NAME_OF_DIGITS = re.compile(r"0\d+|(?<!\d)\d+([_:T -]\d+)+")
"""Names such as 0012, 20250101_120000 and 2025-01-01, which YAML reads as 10, 20250101120000 and a
date."""
_ODD_SPACE = re.compile(
    r"^[ -]*(?:[\w.]+: *)?([\u00a0\u2000-\u200b\u202f\u205f\u3000])", re.MULTILINE
)
"""A space of web pages and chats in the indentation or after a key, where YAML takes it as text."""
SECTIONS = ("model", "model.init_args", "model.init_args.qconfig", "data", "trainer")
"""Paths that only group other settings, and have no value of their own."""
_INNER_SECTION = re.compile(
    r".*\.(init_args|dict_kwargs|layer_bits|callbacks\+)|rows\.\w+\.options"
)


def read_yaml(path: Path) -> Any:
    """Read a YAML file of settings; see :func:`parse_yaml`.

    Raises:
        OSError: The file can't be read.
        PTQ4VMError: It isn't Unicode, has a misplaced tab, is ambiguous, or is too large.
        yaml.YAMLError: It isn't YAML.
    """
    with path.open("rb") as file:
        data = file.read(_MAX_BYTES + 1)
    if len(data) > _MAX_BYTES:
        raise PTQ4VMError(f"{path} has more than {_MAX_BYTES:,} bytes. Name a configuration.")
    try:
        text = decode_text(data)
        return parse_yaml(text)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line if error.problem_mark else 0
        if "\t" not in "".join(text.splitlines()[line : line + 1]):
            raise
        message = f"{path}: Line {line + 1} has a tab, which YAML forbids there. Use spaces."
        raise PTQ4VMError(message) from error
    except UnicodeDecodeError as error:
        raise PTQ4VMError(f"{path} is not in UTF-8: {error}. Save it as UTF-8.") from error
    except PTQ4VMError as error:
        raise PTQ4VMError(f"{path}: {error}") from error


def parse_yaml(text: str, load: Callable[[str], Any] | None = None) -> Any:
    """Parse settings as people write them.

    Names of digits stay names, and ``~`` and variables are expanded. A section with nothing below
    it, such as ``trainer:``, is left out.

    Args:
        text: YAML.
        load: parser to use; by default PyYAML's.

    Raises:
        PTQ4VMError: A key is given twice, a space isn't a plain one, or the settings are too large.
        yaml.YAMLError: It isn't YAML.
    """
    if space := _ODD_SPACE.search(text):
        line = text.count("\n", 0, space.end()) + 1
        raise PTQ4VMError(
            f"Line {line} of a configuration has the special space U+{ord(space[1]):04X}, as "
            "copied from a web page. Replace it with a plain space."
        )
    with suppress(yaml.YAMLError):  # reported below
        _require_limits(text)
    text = quote_names(text)
    root = None
    with suppress(yaml.YAMLError):  # reported below, in the words of its parser
        root = yaml.compose(text, _LOADER)
    _require_unique_keys(root, set())
    if "\n" in text and text.strip() in [f"{name}:" for name in SECTIONS]:
        return {}  # jsonargparse's loader would return such a file as a string
    settings = expand_paths(yaml.load(text, _LOADER) if load is None else load(text))
    _drop_empty_sections_(settings, root)
    return settings


def _require_limits(text: str) -> None:
    """Refuse too many values or levels, counted with aliases expanded, before any is built."""
    values = 0
    anchors: dict[str | None, tuple[int, int]] = {}  # values and levels of each
    groups: list[tuple[str | None, int]] = []  # anchor and preceding values of each open group
    deepest = [0]  # deepest level so far: in the document, and in each open group
    for event in yaml.parse(text, _LOADER):
        if isinstance(event, yaml.CollectionStartEvent):
            anchors[event.anchor] = (0, _MAX_DEPTH)  # an alias inside its own anchor never ends
            groups.append((event.anchor, values))
            deepest.append(len(groups))
            values += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, before = groups.pop()
            level = deepest.pop()
            anchors[anchor] = (values - before, level - len(groups))
            deepest[-1] = max(deepest[-1], level)
        elif isinstance(event, yaml.ScalarEvent):
            count = 1 + len(event.value) // 100  # a long text counts as several values
            anchors[event.anchor] = (count, 0)
            values += count
        elif isinstance(event, yaml.AliasEvent):
            count, levels = anchors.get(event.anchor, (0, 0))
            values += count
            deepest[-1] = max(deepest[-1], len(groups) + levels)
        if values > _MAX_VALUES or deepest[-1] > _MAX_DEPTH:
            raise PTQ4VMError(
                f"A configuration has more than {_MAX_VALUES:,} values or {_MAX_DEPTH} levels, "
                "with its aliases expanded. Make it smaller."
            )


def _drop_empty_sections_(settings: Any, node: yaml.Node | None, prefix: str = "") -> None:
    """Remove empty sections in place. Only their nodes tell them from an explicit ``null``."""
    if isinstance(settings, list) and isinstance(node, yaml.SequenceNode):
        for item, child in zip(settings, node.value, strict=True):
            _drop_empty_sections_(item, child, prefix)
    if not isinstance(settings, dict) or not isinstance(node, yaml.MappingNode):
        return
    for key, child in node.value:
        name = str(key.value)
        path, value = f"{prefix}{name}", settings.get(name)
        if value:
            _drop_empty_sections_(value, child, f"{path}.")
            if not value:  # it had only empty sections
                del settings[name]
        elif value is None and child.value == "" and _is_section(path):
            settings.pop(name, None)


def _is_section(path: str) -> bool:
    return path in SECTIONS or _INNER_SECTION.fullmatch(path) is not None


def _require_unique_keys(node: yaml.Node | None, seen: set[int]) -> None:
    """Refuse a key that a group has twice: YAML would drop the first one, with all below it."""
    if not isinstance(node, yaml.CollectionNode) or id(node) in seen:
        return
    seen.add(id(node))
    lines: dict[str, int] = {}
    for child in node.value:
        if isinstance(node, yaml.MappingNode):
            key, child = child
            name, line = str(key.value), key.start_mark.line + 1
            if name in lines and name != "<<":
                raise PTQ4VMError(
                    f"{name} is given twice in a configuration, in lines {lines[name]} and {line}. "
                    "Join the two."
                )
            lines[name] = line
        _require_unique_keys(child, seen)


def quote_names(text: str) -> str:
    """Put names that consist of digits in quotes, since YAML would read other numbers or dates."""
    if _NAME_OF_DIGITS.search(text) is None:
        return text
    try:
        tokens = list(yaml.scan(text, _LOADER))
    except yaml.YAMLError:  # reported by whoever parses the text
        return text
    parts, end = [], 0
    for token in tokens:
        if not isinstance(token, yaml.ScalarToken) or not token.plain:
            continue
        if _NAME_OF_DIGITS.fullmatch(token.value) and token.start_mark and token.end_mark:
            parts += [text[end : token.start_mark.index], f"'{token.value}'"]
            end = token.end_mark.index
    return "".join([*parts, text[end:]])


def expand_paths(settings: Any) -> Any:
    """Return settings with the home folder for a first ``~``, and values for ``$NAME``.

    A variable that isn't set stays as it is.
    """
    if isinstance(settings, dict):
        return {name: expand_paths(value) for name, value in settings.items()}
    if isinstance(settings, list):
        return [expand_paths(value) for value in settings]
    if isinstance(settings, str):
        return os.path.expanduser(os.path.expandvars(settings))  # noqa: PTH111  Path drops a slash
    return settings


def as_yaml(value: Any) -> str:
    """Return JSON values in one line. YAML refuses the escapes that JSON has for an emoji."""
    return json.dumps(value, ensure_ascii=False)

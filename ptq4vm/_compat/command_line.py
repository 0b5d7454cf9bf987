"""Command lines by earlier names, and the files behind them, translated to today's."""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from ptq4vm._compat.retrained_fits import missing_rates
from ptq4vm._compat.settings import BESIDE_SOURCE, has_earlier_source, renamed, source_settings
from ptq4vm._compat.warning import message, other_budget, other_ratio
from ptq4vm.recipes import is_plain, read_settings
from ptq4vm.utils.yaml_files import quote_names

_STAGES = ("fit", "validate", "test", "predict")
_CUTS_SHORT = (
    "max_steps",
    "num_sanity_val_steps",
    *(f"limit_{stage}_batches" for stage in ("train", "val", "test", "predict")),
)
"""Settings of the trainer that `quantize` took, though they cut its phases short."""
_CALLBACKS = "AlphaStrips AlphaWriter CalibrationHistograms LoggedConfig ResultLog WorkProgress"
_OPTIONS = (
    ("data.foregrounds", "Write data.source.foregrounds.", "str, default: videomatte240k_layout"),
    ("data.backgrounds", "Write data.source.backgrounds.", "str, default: backgrounds"),
    ("data.photographs", "Write data.source.photographs.", "bool, default: False"),
    ("data.composites", "Write data.source.composites.", "str, default: evaluation"),
    ("data.videos", "Write data.source.videos.", "str, default: user_clips"),
    ("qconfig.edge_bits", "Write qconfig.first_last_bits.", "int, default: 8"),
    (
        "qconfig.float_modules",
        "Write qconfig.ignored_modules.",
        "tuple[str, ...], default: ('refiner',)",
    ),
    ("qconfig.equalize", "Does nothing.", "bool, default: False"),
    *((f"trainer.{name}", "Does nothing.", "int | float | null") for name in _CUTS_SHORT),
    (
        "trainer.callbacks",
        "Write ptq4vm.phases.callbacks in class paths.",
        "class path, known subclasses: "
        + ", ".join(f"ptq4vm.callbacks.{name}" for name in _CALLBACKS.split()),
    ),
)
"""Earlier options, advice and types."""
_SIDE = 512
"""Longer side, in pixels, from which ``auto`` chooses a ratio below 1."""
_ALWAYS_SAVED = {"eval_chunk", "num_workers", "cache_dir", "augment", "labels"}
"""Settings of ``data`` that every saved configuration has, and hardly any written by hand."""
_SUFFIXES = (".yaml", ".yml", ".json")


def translate(command: str, args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Translate a command line.

    Args:
        command: subcommand, such as ``quantize``.
        args: words behind it; the files that they name are read.

    Returns:
        Words by today's names, and a line about each earlier one. Files with earlier names, or in
        another encoding than UTF-8, become YAML text.
    """
    try:
        return _translate(command, args)
    except RecursionError:  # settings that contain themselves, or nearly so
        return list(args), []  # reported by the command's parser


def _translate(command: str, args: Sequence[str]) -> tuple[list[str], list[str]]:
    options, notes = list(_options(args)), dict[str, str]()
    data = []
    for option in options:
        option.import_current = renamed(option.settings, notes)
        data += _data_groups(option.import_current)
        _keep_retraining_rates(option.import_current, notes)
    source_option = []
    if any(map(has_earlier_source, data)):
        source = _text(_take_source(data))
        source_option = [f"--data.source={source}"]
        notes["source"] = (
            "data.source by an earlier name, or with its settings beside it, still works. Write "
            f"data.source as {source}."
        )
    if command == "quantize":
        _check_job(options, notes)
    if command in ("benchmark", "export"):
        _check_ratio(options, notes)
    _keep_framing(data, notes)
    words = []
    has_source = command not in _STAGES or any("source" in group for group in data)
    for option in options:
        if option.names == ("data", "source+") and not has_source:
            words.append("--data.source=Builtin")  # the default that it adds to
            has_source = True
        words += _words(option, notes)
    return words + source_option, list(notes.values())


def help_on_earlier(command: str) -> str:
    """Return the part of a subcommand's help on options by earlier names; empty if it has none."""
    groups = {"quantize": ("data", "qconfig", "trainer"), "sensitivity": ("data", "qconfig")}
    groups |= dict.fromkeys(_STAGES, ("data", "trainer.callbacks"))
    if command not in groups:
        return ""
    lines = [
        f"  --{name} VALUE\n{'':24}{advice} (type: {type_text})\n"
        for name, advice, type_text in _OPTIONS
        if name.startswith(groups[command])
    ]
    return "".join(["\nearlier names, which still work:\n", *lines])


@dataclass
class _Option:
    words: list[str]
    """As given: a single word, or a name and its value."""
    names: tuple[str, ...] = ()
    """Names of the groups and the setting, as in ``--data.source``; none for ``--config``."""
    settings: Any = None
    """All that it sets, as a YAML file has it; None if it is no setting."""
    is_plain: bool = True
    """Whether the command's parser can read it."""
    import_current: Any = None
    """The settings by today's names."""


def _options(args: Sequence[str]) -> Iterator[_Option]:
    rest = list(args)
    while rest:
        words = [rest.pop(0)]
        name, equals, value = words[0].partition("=")
        if name.startswith("--") and not equals and rest and not rest[0].startswith("--"):
            words.append(value := rest.pop(0))
        if not name.startswith("--") or not value:
            yield _Option(words)
            continue
        names = () if name == "--config" else tuple(name[2:].split("."))
        is_output = name in ("--json", "--output")  # a file of an earlier result holds no settings
        file = None if is_output else _file(value, any_suffix=not names)
        settings = _parse(value) if file is None else read_settings(file)
        for key in reversed(names):
            settings = {key: settings}
        yield _Option(words, names, settings, file is None or is_plain(file))


def _file(value: str, *, any_suffix: bool) -> Path | None:
    path = Path(value)
    try:
        return path if (any_suffix or path.suffix in _SUFFIXES) and path.is_file() else None
    except OSError:  # too long for a path
        return None


def _parse(text: str) -> Any:
    try:
        return yaml.safe_load(quote_names(text))
    except (ValueError, RecursionError, yaml.YAMLError):
        return text  # reported by the command's parser


def _data_groups(settings: Any) -> list[dict[str, Any]]:
    """Return the groups ``data``, at the top and below Lightning's subcommands."""
    if not isinstance(settings, dict):
        return []
    groups = [settings, *(settings.get(stage) for stage in _STAGES)]
    data = [group.get("data") for group in groups if isinstance(group, dict)]
    return [group for group in data if isinstance(group, dict)]


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _take_source(groups: list[dict[str, Any]]) -> Any:
    """Take all that says something about ``data.source`` out of the settings, and return it.

    None may stay, since later settings override earlier ones.
    """
    source, beside = "builtin", dict[str, Any]()
    for data in groups:
        beside |= {name: data.pop(name) for name in BESIDE_SOURCE & data.keys()}
        value = data.pop("source", None)
        if isinstance(value, dict) and "class_path" not in value:  # --data.source.videos mine
            beside |= value.get("init_args", value)
        elif value is not None:
            source = value
    return source_settings(source, beside)


def _keep_framing(groups: list[dict[str, Any]], notes: dict[str, str]) -> None:
    """Let a configuration that version 0.2 or an earlier one has saved give the same clips."""
    if any("framing" in data for data in groups):
        return
    for data in groups:
        if data.keys() >= _ALWAYS_SAVED:
            data["framing"] = "center"
            notes["framing"] = (
                "This configuration was saved by an earlier version, and keeps its cropped frames. "
                "For whole people, add --data.framing whole."
            )


def _keep_retraining_rates(settings: Any, notes: dict[str, str]) -> None:
    """Let a configuration that version 0.4 has saved retrain at that version's constant rates."""
    if not isinstance(settings, dict):
        return
    for name in ("model", "init_args", "block_reconstruction"):
        _keep_retraining_rates(settings.get(name), notes)
    is_saved = {"warmup", "granularity", "flow"} <= settings.keys()
    rates = missing_rates(settings) if is_saved else {}
    settings |= rates
    if any(rates.values()):
        notes["rates"] = "This configuration was saved by version 0.4, and retrains at its rates."


def _check_job(options: list[_Option], notes: dict[str, str]) -> None:
    """Take out what `quantize` has no use for, and note what has another meaning."""
    jobs = [option for option in options if isinstance(option.import_current, dict)]
    bits = ""
    for option in jobs:
        bits = option.import_current.get("bits", bits)
    for option in jobs:
        settings = option.import_current
        if settings != option.settings and "auto" not in str(bits):
            settings.pop("budget", None)  # all saved settings had one, which then decided nothing
        trainer: Any = settings.get("trainer")
        for name in _CUTS_SHORT if isinstance(trainer, dict) else ():
            if trainer.pop(name, None) not in (None, -1):
                notes[name] = (
                    f"trainer.{name} does nothing: phases end when they are finished. Set "
                    "block_steps, gac_epochs or scale."
                )
        budget = settings.get("budget")
        if isinstance(budget, float | int) and 0 < budget <= 1:
            notes["budget"] = other_budget(budget)


def _check_ratio(options: list[_Option], notes: dict[str, str]) -> None:
    """Note that the default ratio is another today, where that matters."""
    values = {option.names[0]: option.settings for option in options if option.names}
    sides = re.findall(r"\d{1,9}", str(values.get("size")))
    longest = max(map(int, sides), default=0)
    if longest > _SIDE and "downsample_ratio" not in values:
        notes["ratio"] = other_ratio(_SIDE / longest)


def _words(option: _Option, notes: dict[str, str]) -> list[str]:
    """Return an option with today's settings; nothing if it does nothing today."""
    settings = option.import_current
    if settings == {"downsample_ratio": None}:
        notes["ratio"] = message("downsample_ratio null", "auto")
        settings = {"downsample_ratio": "auto"}
    if settings == option.settings and option.is_plain:
        return option.words
    if not option.names:
        return [f"--config={yaml.safe_dump(settings, sort_keys=False)}"]
    names = []
    for _ in option.names:
        if not settings:
            return []
        ((name, settings),) = settings.items()
        names.append(name)
    return [f"--{'.'.join(names)}={_text(settings)}"]

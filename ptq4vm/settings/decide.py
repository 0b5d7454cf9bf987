"""The rules that change settings after their sources are merged, for fits and `quantize`.

docs/experiments.md describes the rules. A fit configures its method under ``model``, and a
`quantize` run under ``rows``.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from typing import Any, Literal, NamedTuple

from jsonargparse import ArgumentParser

from ptq4vm.errors import flat_settings
from ptq4vm.settings.batches import BATCH_PATHS
from ptq4vm.settings.explicit import Source, is_covered, is_explicit, last_source
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.qconfig import QConfig
from ptq4vm.settings.targets import TARGETS, find_target

Values = dict[str, Any]
"""Nested, JSON-serializable settings, without the ``init_args`` level."""
_UNSOLVED_STEPS, _UNSOLVED_AFFINE_LR = 300, 1e-3
"""Steps and affine_lr for a learned rounding. GPTQ (``rounding: solved``) needs neither."""
_MOST_PIXELS = 2**23
"""Limit on frame pixels times the number of sequences or scored frames, to bound time and disk."""
_BATCH_PIXELS = 2**20
"""Limit on frame pixels times the global batch size, to bound memory."""
_FEWEST_SEQUENCES, _FEWEST_SCORED, _SCORED_CLIPS = 8, 2, 8
_DATA = (
    "num_sequences", "seq_length", "enlarge", "settle", "augment", "labels", "eval_clips",
    "eval_frames", "batch_size", "steps_per_epoch",
)  # fmt: skip
"""Datamodule arguments that a recipe can set and that are stored unchanged."""


class Job(NamedTuple):
    """The information about a job that the rules need."""

    sources: Sequence[Source]
    network: Any
    """The network, or None if it is unknown. Its weights don't matter."""
    only_biq: bool
    """False if another phase also uses the clips, since that phase may compare frames."""
    resumed_settings: Callable[[Values], tuple[object, Values] | None]
    """Finds an interrupted job with these settings.

    It returns the job's location and the settings merged by :func:`keep_stored`, or None.
    """

    def permits(self, key: str, path: str, default: bool = False) -> Any:
        """Return whether the rule flag ``key`` allows changing the setting at ``path``.

        The result is the flag's last value, or False if a later source sets ``path`` explicitly. A
        flag in a shipped file never applies to a value that the user has set.
        """
        stating = [source for source in self.sources if is_explicit(path, source.paths)]
        is_users = bool(stating) and not stating[-1].is_shipped
        for source in reversed(self.sources):
            if source.settings.get(key) is not None and not (is_users and source.is_shipped):
                return source.settings[key]
            if is_explicit(path, source.paths):
                return False
        return default


def add_rule_keys(parser: ArgumentParser) -> None:
    """Add the options that let rules change values from the same file or from preceding files."""
    text = "let the data settings so far follow a network's own size and missing state"
    parser.add_argument("--follow_network", type=bool | Literal["size"] | None, help=text)
    text = "raise the steps and affine_lr so far for a rounding other than solved"
    parser.add_argument("--follow_rounding", type=bool | None, help=text)
    text = "in a saved configuration: the target that has chosen its quantizers"
    parser.add_argument("--saved_target", type=TargetName | None, help=text)


def decide(given: Values, job: Job) -> tuple[Values, list[str]]:
    """Apply the rules. Return the final settings, and a line for each change.

    Defaults that the target fills in get no message: that is what choosing a target means.
    """
    values = deepcopy(given)
    causes = {}
    first = before = flat_settings(given)
    rules = (_follow_batch, _follow_rounding, _follow_network, _drop_photographs, _follow_target)
    for rule in (*rules, _follow_resumed):
        reason = rule(values, job)
        after = flat_settings(values)
        for path in before | after:
            if before.get(path) != after.get(path):
                causes[path] = rule, reason
        before = after
    lines = []
    for path, (rule, reason) in causes.items():
        name = path.replace(".init_args.", ".")
        files = [each.file for each in job.sources if is_explicit(name, each.paths)]
        if first.get(path) != after.get(path) and (files or rule is not _follow_target):
            origin = "default" if not files else files[-1].name if files[-1] else "given"
            change = f"{name} is {after.get(path)}, not {first.get(path)} ({origin})"
            lines.append(f"changed     {change}: {reason}")
    return values, lines


def _batch_paths(values: Values) -> Sequence[tuple[str, str, str | None]]:
    """Return the paths of each phase's batch size, global batch size, and steps of an epoch."""
    of_fit, *of_run = BATCH_PATHS
    return [of_fit] if "model" in values else of_run


def _set(values: Values, path: str, value: Any) -> None:
    group, _, name = path.rpartition(".")
    (values[group] if group else values)[name] = value


def _follow_batch(values: Values, job: Job) -> str:
    """Choose between the per-process and the global batch size: the later source wins."""
    for local, total, _ in _batch_paths(values):
        stated = last_source(job.sources, local, total).paths
        if stated and total not in stated:
            _set(values, total, None)
        elif stated and local not in stated and stated[total] is not None:
            _set(values, local, 1)
    return "the other kind of batch size is given later"


def _follow_rounding(values: Values, job: Job) -> str:
    def needs(options: Values, steps: int | None, group: str, steps_path: str) -> tuple[bool, bool]:
        """Return whether to raise the number of steps, and whether to set ``affine_lr``."""
        if options.get("rounding", "solved") == "solved" or not options.get("learn_rounding"):
            return False, False
        is_short = (steps or _UNSOLVED_STEPS) < _UNSOLVED_STEPS
        return (
            is_short and job.permits("follow_rounding", steps_path),
            options.get("affine_lr") == 0 and job.permits("follow_rounding", f"{group}.affine_lr"),
        )

    def shrinks_batch(path: str) -> bool:
        """Return whether each of the many steps gets one sequence, so as not to take hours."""
        return bool(flat_settings(values).get(path) and job.permits("follow_rounding", path))

    if "model" in values:
        model, data = values["model"], values["data"]
        steps, rate = needs(model, data["steps_per_epoch"], "model", "data.steps_per_epoch")
        if steps:
            data["steps_per_epoch"] = _UNSOLVED_STEPS
            if shrinks_batch("data.global_batch_size"):
                data["global_batch_size"] = 1
        if rate:
            model["affine_lr"] = _UNSOLVED_AFFINE_LR
    rows = [
        row for row in values.get("rows", {}).values() if not (row["start"] or row["checkpoint"])
    ]
    raised = []
    for row in rows:
        options = values["block_reconstruction"] | row["options"]
        steps, rate = needs(options, values["block_steps"], "block_reconstruction", "block_steps")
        if steps and "steps" not in row:
            row["steps"] = _UNSOLVED_STEPS
            raised.append(row)
        if rate:
            row["options"].setdefault("affine_lr", _UNSOLVED_AFFINE_LR)
    if raised and shrinks_batch("block_global_batch_size"):
        if len(raised) == len(rows):
            values["block_global_batch_size"] = 1
        else:  # the other rows keep the run's batch
            for row in raised:
                row.setdefault("global_batch_size", 1)
    return "this rounding is learned, not solved (follow_rounding)"


def _follow_network(values: Values, job: Job) -> str:
    network, data = job.network, values["data"]
    if network is None:
        return ""
    permitted = {name: job.permits("follow_network", f"data.{name}", True) for name in data}
    suited: Values = {}
    reasons = []
    if size := network.own_size or network.fixed_size:
        reasons.append(f"works at {size[0]}x{size[1]}")
        pixels = math.prod(size)
        if permitted["height"] and permitted["width"]:
            # The network resizes every frame to this size, so no crops are needed.
            suited |= {"height": size[0], "width": size[1], "enlarge": 1.0}
        else:
            pixels = min(pixels, max(1, data["height"] * data["width"]))
        _limit_batch(values, job, pixels)
        frames = _MOST_PIXELS // pixels
        suited["num_sequences"] = min(data["num_sequences"], max(frames, _FEWEST_SEQUENCES))
        if scored := data["eval_frames"]:
            suited["eval_frames"] = min(scored, max(frames // _SCORED_CLIPS, _FEWEST_SCORED))
    has_state = any(block.state is not None for block in network.blocks())
    if job.only_biq and not has_state and permitted["seq_length"] is True:
        reasons.append("has no state")  # Without a state, consecutive frames are nearly redundant.
        suited |= {"seq_length": 1, "settle": min(data["settle"], 1)}
    data |= {name: value for name, value in suited.items() if permitted[name]}
    return f"the network {' and '.join(reasons)} (follow_network)"


def _limit_batch(values: Values, job: Job, pixels: int) -> None:
    """Lower the global batch size and add steps if frames of this size need too much memory."""
    most, flat = max(1, _BATCH_PIXELS // pixels), flat_settings(values)
    for _, total, steps in _batch_paths(values):
        if (flat.get(total) or 0) <= most or not job.permits("follow_network", total, True):
            continue
        _set(values, total, most)
        if steps and flat.get(steps) and job.permits("follow_network", steps):
            _set(values, steps, math.ceil(flat[steps] * flat[total] / most))


def _drop_photographs(values: Values, job: Job) -> str:
    """Apply ``no_photographs``. A file can't set Auto's argument without also choosing `Auto`."""
    source = values["data"].get("source")
    last = last_source(job.sources, "no_photographs", "data.source.photographs")
    if is_auto(source) and last.settings.get("no_photographs"):
        source["init_args"]["photographs"] = False
    return "only the data folder is calibrated on (no_photographs)"


def is_auto(source: Any) -> bool:
    """Return whether the value of ``data.source`` is `Auto`."""
    return isinstance(source, dict) and source.get("class_path", "").endswith(".Auto")


def _follow_target(values: Values, job: Job) -> str:
    group, prefix = (values["model"], "model.") if "model" in values else (values, "")
    target, qconfig, usual = group.get("target"), group.get("qconfig"), QConfig().to_dict()
    if qconfig is None:
        return ""
    for name in qconfig:  # Reset values that a saved configuration chose for a different target.
        stating = [each.paths for each in job.sources if f"{prefix}qconfig.{name}" in each.paths]
        saved = stating[-1] if stating else {}
        earlier = saved.get("saved_target") or saved.get(f"{prefix}target")
        if earlier not in (None, target) and qconfig[name] == TARGETS[earlier].fitted(usual)[name]:
            qconfig[name] = usual[name]
    if target is None:
        return "there is no target"
    qconfig |= find_target(target).fitted(qconfig)
    if prefix:  # Only for a fit: the rows of a run may use other bits.
        qconfig["weight_grid"] = QConfig(**qconfig).used().weight_grid
    return f"the target is {target}"


def _follow_resumed(values: Values, job: Job) -> str:
    place, resumed = job.resumed_settings(values) or (None, {})
    values |= resumed
    return f"{place} was started with it"


def keep_stored(today: Values, stored: Values, stated: Collection[str], prefix: str = "") -> Values:
    """Merge settings for resuming: explicit values from ``today``, all others from ``stored``."""
    merged = {}
    for key in {**today, **stored}:
        path = f"{prefix}{key}".removesuffix(".init_args")
        are_groups = isinstance(today.get(key), dict) and isinstance(stored.get(key), dict)
        source = today if is_explicit(path, stated) else stored
        if are_groups and not is_covered(path, stated):
            merged[key] = keep_stored(today[key], stored[key], stated, f"{path}.")
        elif key in source:
            merged[key] = source[key]
    return merged


def changed(before: Mapping[str, Any], after: Mapping[str, Any]) -> Values:
    """Return the entries of ``after`` that differ from ``before``."""
    return {name: value for name, value in after.items() if value != before.get(name)}


def data_arguments(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a datamodule's stored numbers and flags back to constructor arguments."""
    arguments = {name: stored[name] for name in _DATA if name in stored}
    if "size" in stored:
        arguments["height"], arguments["width"] = stored["size"]
    # The following settings are stored only if they are set.
    arguments["colored_light"] = stored.get("colored_light") or 0.0
    arguments["public_people"] = bool(stored.get("public_people"))
    if "batch_size" in stored:
        arguments["global_batch_size"] = stored.get("global_batch_size")
    return arguments

"""The formats of stored files. A reader passes what it has parsed through :func:`upgrade`."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations import exports, models, runs
from ptq4vm.utils.files import read_json, validate

Kind = Literal[
    "checkpoint", "fit", "fits", "graph", "judged", "results", "run", "scores", "sensitivity",
    "verdict",
]  # fmt: skip
NUMBER = "format_version"
"""Key of the number of a file's format; files without it are of format 1."""

_MIGRATIONS: dict[Kind, tuple[Callable[..., dict[str, Any]], ...]] = {
    # Format 3 scales the inputs of linear layers; see `models.complete_tensors`.
    "checkpoint": (
        models.rename_settings,
        dict,
        models.drop_unused_layer_bits,
        models.without_target,
    ),
    "fit": (dict, dict),  # format 3 has several epochs for a retrained part
    "fits": (),
    "graph": (exports.add_layout, exports.add_states, exports.without_mask),
    "judged": (),
    "results": (runs.results,),
    "run": (runs.run_settings,),
    "scores": (runs.scores,),
    "sensitivity": (runs.sensitivity,),
    # Format 2 adds fog. Format 4 scores every clip and the foreground, and limits the worst clip.
    # Format 5 identifies the judged footage, and keeps the limits of files that weren't asked for.
    "verdict": (dict, runs.verdict_of_one_file, dict, dict),
}
"""For each kind of file, the migrations from format 1 to 2, from 2 to 3, and so on."""


def latest(kind: Kind) -> int:
    """Return the number of the current format of a kind of file."""
    return len(_MIGRATIONS[kind]) + 1


def upgrade(kind: Kind, content: Mapping[str, Any], where: Path | str, **facts: Any) -> Any:
    """Return the content of a file as this version writes it.

    Content that doesn't fit the number of its format is returned unchanged: the reader's own checks
    name what is wrong.

    Args:
        kind: what the file holds.
        content: parsed content of the file.
        where: path of the file, for the error message.
        facts: what an earlier format left out, as arguments for the migrations of this kind.

    Raises:
        PTQ4VMError: the number is that of a later format, or none.
    """
    number = content.get(NUMBER, 1)
    if type(number) is not int or number < 1:
        raise PTQ4VMError(
            f"Expected the number of a format in {where}, got {number!r}. Make the file anew."
        )
    if number > latest(kind):
        raise PTQ4VMError(
            f"Expected a file of format {latest(kind)} or earlier, got format {number} in {where}, "
            "written by a later version of ptq4vm. Update ptq4vm."
        )
    migrated = content
    try:
        for migrate in _MIGRATIONS[kind][number - 1 :]:
            migrated = migrate(migrated, **facts)
    except AttributeError, LookupError, StopIteration, TypeError, ValueError, ZeroDivisionError:
        return content
    return {**migrated, NUMBER: latest(kind)}


def read_stored(
    kind: Kind, path: Path, form: Any, expected: str, remedy: str = "Remove it.", **facts: Any
) -> Any:
    """Read a JSON file of any format, and check the type of its upgraded content.

    Args:
        kind: what the file holds.
        path: file to read.
        form: expected type, as for :func:`ptq4vm.utils.files.validate`.
        expected: description of the content, for the error message.
        remedy: remedy for other content, for the error message.
        facts: as for :func:`upgrade`.

    Raises:
        PTQ4VMError: the file doesn't exist, isn't JSON, is of a later format or has another type.
    """
    content = upgrade(kind, read_json(path), path, **facts)
    return validate(content, form, expected, path, remedy)

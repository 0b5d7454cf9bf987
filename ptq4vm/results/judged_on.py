"""What a run's files were last judged on, so that a later report shows the same clips."""

import os
from dataclasses import asdict, dataclass
from pathlib import Path

from ptq4vm.migrations.formats import NUMBER, latest, read_stored
from ptq4vm.utils.files import parsed, write_json

JUDGED = "judged.json"


@dataclass(frozen=True)
class JudgedOn:
    """The options of a release that differ from the run's own. The file has relative paths."""

    data: Path | None = None
    weights: Path | None = None
    frames: int | None = None


def write_judged_on(folder: Path, judged: JudgedOn) -> None:
    """Store the options of a release. A run that has always had its own gets no file."""
    if judged == read_judged_on(folder):
        return
    content = asdict(judged)
    for name in ("data", "weights"):
        if content[name] is not None:
            path = content[name].resolve()
            is_on_drive = path.anchor == folder.resolve().anchor
            content[name] = os.path.relpath(path, folder.resolve()) if is_on_drive else str(path)
    write_json(folder / JUDGED, {NUMBER: latest("judged"), **content})


def read_judged_on(folder: Path) -> JudgedOn:
    """Read the options of the last release.

    Raises:
        PTQ4VMError: The file is damaged.
    """
    path, expected = folder / JUDGED, "the options of a release"
    if not path.is_file():
        return JudgedOn()
    content = read_stored("judged", path, dict[str, object], expected)
    content.pop(NUMBER)
    stored: JudgedOn = parsed(content, JudgedOn, expected, path, "Remove it.")
    data, weights = (name and (folder / name).resolve() for name in (stored.data, stored.weights))
    return JudgedOn(data, weights, stored.frames)

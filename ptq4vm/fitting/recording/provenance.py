"""Writes where a fit comes from: its starts, with code and versions, and the roles of its files."""

import csv
import platform
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ptq4vm import __version__
from ptq4vm.model_files import RECORD
from ptq4vm.results.cells import escape_csv
from ptq4vm.results.run_folder import ROLES, Git, other_bases, read_record
from ptq4vm.utils.files import atomic_write, write_json
from ptq4vm.utils.processes import run_program
from ptq4vm.utils.terminal import format_command
from ptq4vm.utils.user_code import digest_modules

if TYPE_CHECKING:  # commands without torch describe their start too
    from ptq4vm.data import VideoMattingDataModule

_LISTED_FILES = 20_000
"""With more files, a folder whose files share a role gets a single row in ``data.csv``."""

_PACKAGES = "torch torchvision lightning torchmetrics numpy opencv-python-headless scikit-image"


def write_roles(folder: Path, data: VideoMattingDataModule) -> None:
    """Write the role of each file, without absolute paths; nothing for data without files."""
    root, roles = data.root, data.roles()
    if not roles:
        return
    is_large = len(roles) > _LISTED_FILES
    rows = {}
    for place, files in roles.by_folder.items():
        if is_large and len(files) > 1 and len(set(files.values())) == 1:
            rows[place] = next(iter(files.values()))
        else:
            rows |= {place / name: role for name, role in files.items()}
    bases = [root, *other_bases(data.settings())]
    with (
        atomic_write(folder / ROLES) as part,
        part.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file,
    ):
        table = csv.writer(file)
        table.writerow(["file", "role", "reason"])
        for path, role in sorted(rows.items()):
            base = next((base for base in bases if base in path.parents), path.parent)
            name = path.relative_to(base)
            table.writerow(map(escape_csv, [name.as_posix(), *role]))


def record_start(folder: Path, facts: dict[str, Any], time: str) -> None:
    """Add a start to the run's record; create the record on the first start.

    Args:
        folder: run folder.
        facts: JSON values that replace those of earlier starts: seed, checksum of the weights, and
            settings that settings.json omits.
        time: when the command began, before it read any clip.
    """
    record = {"starts": [], **read_record(folder), **facts}
    record["starts"].append(describe_start(time))
    write_json(folder / RECORD, record)


def describe_start(time: str) -> dict[str, Any]:
    """Return commit, versions, machine and command of this process, which began at ``time``."""
    start = {"time": time, "git": _git(), "machine": platform.platform(), "versions": _versions()}
    start["custom_modules"] = digest_modules()
    if Path(sys.argv[0]).stem in ("ptq4vm", "__main__"):  # and not a script, or a notebook
        start["command"] = format_command("ptq4vm", *sys.argv[1:])
    return start


def record_facts(folder: Path, facts: Mapping[str, Any]) -> None:
    """Add JSON values to a record."""
    write_json(folder / RECORD, {**read_record(folder), **facts})


def now() -> str:
    """Return the current UTC time in ISO 8601 format; milliseconds keep short fits in order."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")


def _versions() -> dict[str, str]:
    versions = {"ptq4vm": __version__, "python": platform.python_version()}
    for name in _PACKAGES.split():
        with suppress(PackageNotFoundError):  # another build of it, such as opencv-python
            versions[name] = version(name)
    return versions


def _git() -> Git | None:
    """Return revision and changed state of the checkout of this code; None outside a checkout."""
    package_folder = Path(__file__).parent
    try:
        # An untracked file is a copy inside a checkout of another project.
        _ask(package_folder, "ls-files", "--error-unmatch", Path(__file__).name)
        changed = _ask(package_folder, "status", "--porcelain", "--untracked-files=no")
        return {"revision": _ask(package_folder, "rev-parse", "HEAD"), "changed": bool(changed)}
    except OSError:
        return None


def _ask(folder: Path, *command: str) -> str:
    # fsmonitor would run a program named in the checkout's settings; optional locks would write.
    git = run_program(
        ["git", "--no-optional-locks", "-c", "core.fsmonitor=false", *command], folder
    )
    if git.returncode:
        raise OSError(f"git exited with {git.returncode}: {git.stderr.strip()}")
    return git.stdout.strip()

"""Checks that keep outputs from replacing inputs, or files that ptq4vm didn't write."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ptq4vm.errors import OutputError
from ptq4vm.utils.digests import sha256_of
from ptq4vm.utils.files import atomic_write

_CHECKSUMS = ".ptq4vm.sha256"
"""Hidden file that lists what ptq4vm wrote into a folder, in the format of sha256sum."""

Paths = Iterable[str | Path | None]


def require_not_inputs(outputs: Paths, inputs: Paths) -> None:
    """Refuse outputs that would replace an input or each other, under any spelling or link.

    Args:
        outputs: files to write, and folders that are replaced as a whole. None is skipped.
        inputs: files and folders that are read. A folder doesn't stand for the files in it. None
            and names that aren't paths, such as ``official``, are skipped.

    Raises:
        OutputError: an output is an input, contains an input, overlaps another output, or is
            Python code.
    """
    places: dict[Path, str | Path] = {}
    for output in filter(None, outputs):
        place = Path(output).resolve()
        if place in places:
            raise OutputError(f"{output} is named for two outputs. Choose another name.", output)
        if place.suffix == ".py" and place.is_file():  # which networks and sources are made from
            raise OutputError(f"{output} is Python code. Choose another output.", output)
        places[place] = output
    for place, output in places.items():
        for folder in places.keys() & place.parents:
            message = f"{output} is inside the output {places[folder]}. Choose another place."
            raise OutputError(message, output)

    existing = {_identity(place): output for place, output in places.items()}
    existing.pop(None, None)
    replaces_folders = any(map(os.path.isdir, places))
    for source in filter(None, inputs if existing else ()):
        if (identity := _identity(source)) is None:
            continue
        if same := existing.get(identity):
            raise OutputError(f"{same} is an input. Choose another output.", same)
        for folder in Path(source).resolve().parents if replaces_folders else ():
            if around := existing.get(_identity(folder)):
                message = f"{around} holds the input {Path(source).name}. Choose another output."
                raise OutputError(message, around)


def _identity(path: str | Path) -> tuple[int, int | Path] | None:
    """Return what all names of a file have in common; None if it doesn't exist."""
    try:
        status = Path(path).stat()
    except OSError, ValueError:
        return None
    # Some network drives have no inode numbers.
    return status.st_dev, status.st_ino or Path(path).resolve()


def is_recorded(path: Path) -> bool:
    """Return whether :func:`recorded_write` wrote a file, and nobody has changed it since."""
    try:
        return _checksum_line(path, path.name) in (path.parent / _CHECKSUMS).read_bytes()
    except OSError:
        return False


def require_replaceable(
    paths: Iterable[Path], is_ours: Callable[[Path], bool] = is_recorded
) -> None:
    """Refuse to replace the user's files in an output folder. Missing files pass.

    Args:
        paths: files whose names ptq4vm chose, not the user.
        is_ours: tells whether ptq4vm wrote an existing file.

    Raises:
        OutputError: one of the files is the user's, or a link.
    """
    for path in paths:
        if os.path.lexists(path) and (path.is_symlink() or not path.is_file() or not is_ours(path)):
            raise OutputError(
                f"{path} would be replaced, but it isn't marked as an unchanged output of ptq4vm. "
                "Move or remove it, or choose another output folder.",
                path,
            )


def check_output(
    path: Path, overwrite: bool = False, is_ours: Callable[[Path], bool] = is_recorded
) -> None:
    """Refuse an output that the user named if it would replace one of the user's files.

    Call this before the work, and again just before the file is replaced. Links are followed.

    Args:
        path: the file. It may be missing, or empty as a new temporary file is.
        overwrite: the user allows replacing any file.
        is_ours: tells whether ptq4vm wrote an existing file.

    Raises:
        OutputError: the file is the user's.
    """
    target = Path(path).resolve()
    if overwrite or not os.path.exists(target):  # noqa: PTH110  # Path raises at too long names
        return
    if not target.is_file() or (target.stat().st_size > 0 and not is_ours(target)):
        raise OutputError(
            f"{path} exists, and isn't marked as an unchanged output of ptq4vm. Choose another "
            "output, or add --overwrite to replace it.",
            path,
        )


@contextmanager
def recorded_write(path: Path, overwrite: bool = False) -> Iterator[Path]:
    """Write a file as :func:`~ptq4vm.utils.files.atomic_write` does, and record it as ptq4vm's.

    Raises:
        OutputError: the file can't be written, or :func:`check_output` refuses it.
    """
    path = Path(path).resolve()
    with atomic_write(path) as part:
        yield part
        check_output(path, overwrite)
        # Before the rename, and next to the older lines: an interruption leaves either file listed.
        with (path.parent / _CHECKSUMS).open("ab") as checksums:
            checksums.write(_checksum_line(part, path.name))


def _checksum_line(content: Path, name: str) -> bytes:
    return os.fsencode(f"{sha256_of(content)}  {name}\n")

"""The role of each file in a job, and what calibration must leave out."""

import os
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path

from ptq4vm.data.scan.files import matching
from ptq4vm.data.scan.inventory import WITH_ALPHA, WITHOUT_ALPHA, Entry
from ptq4vm.data.sources.base import HELD_OUT_FOLDER, ClipSource, DataSettings
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.digests import content_digest, short_hash
from ptq4vm.video.listing import NO_FOOTAGE, names_by_folder

ROLES = ("calibration", "held out", "background", "true alpha", "skipped")
_LISTED_PAIRS = 4


class Roles(Mapping[Path, tuple[str, str]]):
    """Mapping from a file to its (role, remark), stored by folder to suit large data sets."""

    def __init__(self) -> None:
        self.by_folder: dict[Path, dict[str, tuple[str, str]]] = {}
        self.pairs: dict[Path, Path] = {}
        """For each folder of people with true alpha, the folder of that alpha."""

    def assign(self, files: Sequence[Path], role: str, remark: str = "") -> None:
        """Set the role of these files."""
        for folder, names in names_by_folder(files):
            self.by_folder.setdefault(folder, {}).update(dict.fromkeys(names, (role, remark)))

    def __getitem__(self, file: Path) -> tuple[str, str]:
        return self.by_folder[file.parent][file.name]

    def __iter__(self) -> Iterator[Path]:
        for folder, names in self.by_folder.items():
            yield from (folder / name for name in names)

    def __len__(self) -> int:
        return sum(map(len, self.by_folder.values()))


def list_held_out(settings: DataSettings) -> list[Entry]:
    """Return the clips held out by their folder, by a pattern or by the ``evaluation`` setting."""
    kinds = (*WITHOUT_ALPHA, *WITH_ALPHA, "composite")
    held_out = settings.entries(HELD_OUT_FOLDER, *kinds)
    for folder in settings.folders("videos", "foregrounds"):
        people = settings.entries(folder, *kinds)
        named = set(matching([clip.name for clip in people], settings.held_out))
        held_out += [clip for clip in people if clip.held_out or clip.name in named]
    if settings.evaluation is not None:
        people = settings.entries(settings.evaluation, *WITH_ALPHA, "composite")
        held_out += [clip for clip in people if clip.held_out] or people
    return held_out


def without_copies(clips: Iterable[Entry], originals: Iterable[Entry]) -> list[Entry]:
    """Return the clips that are neither in ``originals`` nor copies of or links to them.

    A frame folder is compared by its middle frame.
    """
    by_size = defaultdict(set)
    for original in originals:
        for file in original.files:
            by_size[file.stat().st_size].add(file)

    @cache
    def digests(size: int) -> set[str]:
        return {content_digest(file) for file in by_size[size]}

    def is_copy(file: Path) -> bool:
        size = file.stat().st_size
        return size in by_size and content_digest(file) in digests(size)

    return [clip for clip in clips if not is_copy(clip.files[len(clip.files) // 2])]


def for_calibration(clips: Sequence[Entry], settings: DataSettings) -> list[Entry]:
    """Return the clips that calibration may see; raise a PTQ4VMError if there are none."""
    held_out = list_held_out(settings) + [clip for clip in clips if clip.held_out]
    if allowed := without_copies(clips, held_out):
        return allowed
    raise PTQ4VMError(
        f"Nothing is left to calibrate on: all clips such as {clips[0].path} are held out, or "
        "copies of held-out clips. Add other clips, or correct --data.held_out."
    )


def assign_roles(
    settings: DataSettings, folders: Iterable[str], sources: Sequence[ClipSource]
) -> Roles:
    """Return the role of each file in these folders, as the opened sources use it."""
    roles = Roles()

    def assign(clip: Entry, role: str, remark: str = "") -> None:
        roles.assign(clip.files, role, remark)
        roles.assign(clip.alpha, role if remark else "true alpha", remark)
        if clip.kind in WITH_ALPHA and clip.alpha and not remark:
            roles.pairs[_layer(clip.files[0], clip.data_set)] = _layer(clip.alpha[0], clip.data_set)

    held_out = list_held_out(settings)
    entries = [entry for folder in folders for entry in settings.entries(folder)]
    clips = [entry for entry in entries if entry.kind != "skipped"]
    others = {clip.path for clip in without_copies(clips, held_out)}
    for entry in entries:
        why = "no source reads it" if entry.path in others else "copy of a held-out clip"
        assign(entry, "skipped", entry.note if entry.kind == "skipped" else why)
    for clip in held_out + [clip for clip in clips if clip.held_out]:
        assign(clip, "held out")
    for source in sources:
        for clip in source.used_entries:
            role = "background" if clip.kind == "background" else "calibration"
            assign(clip, "held out" if clip.held_out else role)
    return roles


def _layer(file: Path, data_set: Path) -> Path:
    """Return the subfolder of a data set that holds a file, or the data set if it holds it."""
    return data_set.joinpath(*file.parent.relative_to(data_set).parts[:1])


def fingerprint_files(roles: Roles, root: Path, kinds: Collection[str]) -> str:
    """Hash names and sizes of the files with these roles, regardless of seed and root."""
    sizes = {}
    for folder, files in roles.by_folder.items():
        prefix = f"{folder.relative_to(root).as_posix()}/" if root in folder.parents else ""
        for name, (role, _) in files.items():
            if role in kinds:
                sizes[prefix + name] = os.stat(f"{folder}/{name}").st_size  # noqa: PTH116  # faster
    return short_hash(sizes)


def explain_unused(problem: str, entries: Iterable[Entry]) -> PTQ4VMError:
    """Return an error for a folder without usable clips, listing why its files were skipped."""
    roles = Roles()
    for entry in entries:
        if entry.note:
            roles.assign([entry.path], "skipped", entry.note)
    return PTQ4VMError("\n".join([problem, *describe_roles(roles)[1:]]))


def describe_roles(roles: Roles) -> list[str]:
    """Return log lines: the file count per role, paired folders, and the reasons for skipping."""
    counts = Counter[str]()
    skipped = defaultdict(list)
    for folder, files in roles.by_folder.items():
        for name, (role, why) in files.items():
            counts[role] += 1
            if role == "skipped" and why != NO_FOOTAGE:
                skipped[why].append(folder / name)
    by_role = ", ".join(f"{counts[role]} {role}" for role in ROLES)
    lines = [f"files       {by_role} (frames count as files)"]
    for people, alpha in list(roles.pairs.items())[:_LISTED_PAIRS]:
        lines.append(f"true alpha  {alpha}, paired with {people}")
    if len(roles.pairs) > _LISTED_PAIRS:
        lines[-1] += f", and {len(roles.pairs) - _LISTED_PAIRS} more pairs"
    for why, (first, *others) in skipped.items():
        more = f" and {len(others)} more" if others else ""
        lines.append(f"skipped     {first}{more}: {why}")
    return lines if roles else []

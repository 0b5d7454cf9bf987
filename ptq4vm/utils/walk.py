"""Search for the files of fits, also behind links to other disks."""

from collections.abc import Iterator
from pathlib import Path


def find_below(folder: str | Path, pattern: str) -> Iterator[Path]:
    """Yield the files whose paths end with a pattern. Unlike ``rglob``, it enters links, once."""
    entered = [Path(folder).resolve()]

    def leads_elsewhere(link: Path) -> bool:
        target = link.resolve()
        if any(target.is_relative_to(place) or place.is_relative_to(target) for place in entered):
            return False
        entered.append(target)
        return True

    for parent, folders, files in Path(folder).walk(follow_symlinks=True):
        places = [parent / name for name in sorted(folders)]
        folders[:] = [x.name for x in places if not x.is_symlink() or leads_elsewhere(x)]
        yield from (path for name in files if (path := parent / name).match(pattern))

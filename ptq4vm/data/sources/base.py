"""Clip sources: the settings that they share, their base classes, and the layers of a clip."""

import copy
import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self

import torch
from torch import Generator, Tensor

from ptq4vm.data.scan.files import cover_crop_clip, letterbox_clip
from ptq4vm.data.scan.inventory import Entry, Inventory
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.limits import check_limits
from ptq4vm.types import MattingClip, Teacher
from ptq4vm.utils.annotations import QuotesAnnotations
from ptq4vm.utils.digests import content_digest
from ptq4vm.video.frames import require_size

Progress = Callable[[int, int, str], None]
"""progress(done, total, description): called after each step of a long operation."""
FOLDERS = ("foregrounds", "backgrounds", "videos", "composites")
"""Names of the source settings that hold a folder, relative to the data root."""
HELD_OUT_FOLDER = "held_out"
"""Name of the held-out folder. As the value of ``evaluation``, it means all held-out folders."""
EVALUATION_FOLDER = "evaluation"
"""Usual name of the folder of test sets."""
Framing = Literal["whole", "center"]


class SourceSettings(QuotesAnnotations, ABC):
    """Base class of the settings dataclasses that the datamodule accepts as ``source``."""

    @abstractmethod
    def open(self, settings: DataSettings) -> ClipSource:
        """Return the source with its clips listed, ready to be read.

        Raises:
            PTQ4VMError: Files are missing or don't match.
        """

    def resolve(self, settings: DataSettings) -> DataSettings:
        """Return the settings with the final sources. Only `Auto` expands into other sources."""
        return settings

    def folders(self) -> dict[str, str | None]:
        """Return the folder settings, relative to the data root."""
        folders = {name: path for name, path in vars(self).items() if name in FOLDERS}
        return {name: None if path is None else str(path) for name, path in folders.items()}

    def plain(self) -> dict[str, Any]:
        """Return the class name and all settings except the folders."""
        others = {name: value for name, value in vars(self).items() if name not in FOLDERS}
        return {"source": type(self).__name__, **others}


@dataclass(frozen=True)
class DataSettings:
    """Settings that determine the clips; see ``VideoMattingDataModule`` for their meaning."""

    root: Path = Path()
    sources: list[SourceSettings] = field(default_factory=list)
    held_out: Sequence[str] = ()
    labels: bool = True
    evaluation: str | None = None
    score_held_out: bool = False
    num_sequences: int = 16
    seq_length: int = 4
    size: tuple[int, int] | None = None
    """Height and width in pixels; None keeps the size of the files."""
    enlarge: float = 1.0
    settle: int = 0
    augment: Any = True
    """True for the default augmentation, or a custom :class:`~ptq4vm.data.ClipAugmentation`."""
    seed: int = 0
    eval_chunk: int = 25
    eval_clips: int | None = None
    eval_frames: int | None = None
    num_workers: int | None = None
    cache_dir: Path | None = None
    """Cache folder. None keeps results in memory only."""
    scored: bool = False
    """If true, sources open their evaluation and held-out clips instead of calibration clips."""
    framing: Framing = "whole"
    public_people: bool = False
    colored_light: float = 0.0
    _inventory: Inventory | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "root", Path(self.root))
        if self.cache_dir is not None:
            object.__setattr__(self, "cache_dir", Path(self.cache_dir))

    @property
    def inventory(self) -> Inventory:
        """The file inventory that all sources of a job share. Outside a job, a fresh inventory."""
        return self._inventory or Inventory()

    def entries(self, folder: str, *kinds: str) -> list[Entry]:
        """Return the entries of ``kinds`` (default: all) in a folder relative to the root."""
        return self.inventory.entries(self.root / folder, *kinds)

    def folders(self, *kinds: str) -> list[str]:
        """Return the source folders of the given kinds, without duplicates."""
        named = {source.folders().get(kind): None for source in self.sources for kind in kinds}
        return [folder for folder in named if folder is not None]

    @property
    def drawn_size(self) -> tuple[int, int] | None:
        """Height and width of the source clips: ``enlarge`` times the sequence size."""
        if self.size is None:
            return None
        height, width = self.size
        return round(height * self.enlarge), round(width * self.enlarge)

    @property
    def names(self) -> tuple[Sequence[str], Sequence[str]]:
        """Clip name patterns, as (include, exclude)."""
        return (self.held_out, ()) if self.scored else (("*",), self.held_out)

    def path(self, kind: str, folder: str | None) -> Path:
        """Return the path of a source's folder; raise a PTQ4VMError for None."""
        if folder is None:
            raise PTQ4VMError(
                f"This source needs a folder of {kind}. Set data.source.{kind}, or leave it out "
                "for the default folder."
            )
        return self.root / folder

    def folder(self, kind: str) -> str:
        """Return the folder of held-out clips of a kind, relative to the root.

        Raises:
            PTQ4VMError: No source has a folder of this kind, or several have different ones.
        """
        named = self.folders(kind)
        if len(named) == 1:
            return named[0]
        names = ", ".join(named or (type(source).__name__ for source in self.sources))
        raise PTQ4VMError(
            f"To score held-out clips, the sources need one common folder of {kind}, got {names}. "
            "Name one, e.g. in CutOuts, or leave out held_out and score_held_out."
        )

    def resolved(self) -> DataSettings:
        """Return the settings with ``Auto`` replaced by the sources found in the root."""
        return self.sources[0].resolve(replace(self, _inventory=self.inventory))

    def calibration(self) -> dict[str, Any]:
        """Return all settings that determine the calibration set, as JSON-serializable values."""
        names = ("labels", "num_sequences", "seq_length", "size", "enlarge", "settle", "augment")
        sources = [source.plain() for source in self.sources]
        values = {"sources": sources, **{name: getattr(self, name) for name in (*names, "seed")}}
        optional = {"public_people": self.public_people, "colored_light": self.colored_light}
        return values | self.framing_key() | {name: x for name, x in optional.items() if x}

    def framing_key(self) -> dict[str, str]:
        """Return the framing entry for stored settings and cache keys. No entry means center."""
        return {} if self.framing == "center" else {"framing": self.framing}

    def plain(self) -> dict[str, Any]:
        """Return all settings that affect the result, including folders; JSON-serializable."""
        names = ("held_out", "score_held_out", "eval_clips", "eval_frames")
        return {
            "root": str(self.root.resolve()),
            **self.calibration(),
            "sources": [{**source.plain(), **source.folders()} for source in self.sources],
            **{name: getattr(self, name) for name in names},
            "evaluation": None if self.evaluation is None else str(self.evaluation),
        }


LEAST = {
    "num_sequences": 1, "seq_length": 1, "batch_size": 1, "steps_per_epoch": 1, "eval_chunk": 1,
    "eval_clips": 1, "eval_frames": 1, "enlarge": 1, "num_workers": 0, "seed": 0, "settle": 0,
    "height": 16, "width": 16, "colored_light": 0, "val_clips": 1, "global_batch_size": 1,
    "val_frames": 1,
}  # fmt: skip
"""Minimum value of each numeric setting."""
_OPTIONAL = (
    "steps_per_epoch", "eval_clips", "eval_frames", "num_workers", "val_clips", "val_frames",
    "global_batch_size",
)  # fmt: skip
"""The numeric settings that may be None."""


def check_numbers(values: Mapping[str, Any]) -> None:
    """Raise a PTQ4VMError if a value is below ``LEAST``, above its limit, or wrongly None."""
    check_limits({name: values.get(name) for name in LEAST})
    for name, low in LEAST.items():
        value = values.get(name, low)
        if value is None and name in _OPTIONAL:
            continue
        if value is None or value < low:
            raise PTQ4VMError(
                f"Expected {name} of at least {low}, got {value}. Change it in the data settings."
            )
    if "enlarge" in values:
        require_size(*(round(values[side] * values["enlarge"]) for side in ("height", "width")))


class ClipSource(SourceSettings):
    """Base class of sources whose clips are read a few frames at a time, in bounded memory.

    :meth:`open` returns a copy with its clips listed. Call all other methods on that copy.
    """

    names: Any
    """`<set>/<clip>` of each clip, once opened."""
    listed: Sequence[str] = ()
    """All names that ``held_out`` patterns can match, including held-out clips; set on opening."""
    used_entries: Sequence[Entry] = ()
    """Inventory entries that the source uses, once opened."""
    size: tuple[int, int] | None = None
    """Height and width that :meth:`fit` resizes frames to; None keeps the native size."""
    framing: Framing = "whole"
    cache: Path | None = None
    """Folder in which results are cached."""
    downsample_ratio: float | None = None
    """Ratio at which all clips are scored; None chooses it by the size of each clip."""

    def open(self, settings: DataSettings = DataSettings()) -> Self:  # noqa: D102
        opened = copy.copy(self)
        opened.size, opened.cache = settings.drawn_size, settings.cache_dir
        opened.framing = settings.framing
        opened.look(settings)
        return opened

    def fit(self, frames: Tensor) -> Tensor:
        """Resize frames, (T, C, h, w), according to the source's ``size`` and ``framing``."""
        fit = letterbox_clip if self.framing == "whole" else cover_crop_clip
        return fit(frames, self.size)

    def contents(self) -> dict[object, str]:
        """Map each original clip to its kind, such as ``video``. Keys match across sources."""
        return {(type(self).__name__, name): "clip" for name in self.names}

    def origin(self, index: int) -> object:
        """Return the :meth:`contents` key of the original clip behind clip ``index``."""
        return type(self).__name__, self.names[index]

    def look(self, settings: DataSettings) -> None:
        """List the clips. :meth:`open` calls this hook once and propagates its errors."""

    def use(self, teacher: Teacher) -> None:
        """Set the float model, for sources that use it to cut people out."""

    def prepare(self) -> None:
        """Precompute whatever needs the float model, since DataLoader workers don't have it."""

    def __len__(self) -> int:
        return len(self.names)

    def __bool__(self) -> bool:
        return True  # __len__ would fail before the source is opened

    @abstractmethod
    def num_frames(self, index: int) -> int:
        """Return the number of frames of a clip."""

    @abstractmethod
    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of a clip, floats in [0, 1], (T, C, H, W).

        Raises:
            PTQ4VMError: The clip has no such frames, or they can't be read.
        """

    def _count_up_to(self, index: int, most: int) -> int:
        """Return the number of frames of a clip, or ``most`` if it has more."""
        return min(self.num_frames(index), most)

    claims_are_within: int = 1
    """Upper bound of the ratio of the true number of frames to :meth:`claimed_frames`."""

    def claimed_frames(self, index: int) -> int | None:
        """Return the number of frames known without reading the clip, or None if unknown."""
        return self.num_frames(index)

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Return the frames in (start, stop) that begin a shot; empty without cut detection."""
        return ()

    @abstractmethod
    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return (name, path) of the files of frames [start, stop) of a clip, in a fixed order.

        Names do not change when the whole data set is copied elsewhere.
        """

    def fingerprint(self, positions: Iterable[tuple[int, int, int]] | None = None) -> str:
        """Hash names and contents of the frames' files, for cache keys and run folders.

        Location and time stamps of the files don't matter. Files of other frames are not read.
        Large files are sampled, see :func:`~ptq4vm.utils.digests.content_digest`.

        Args:
            positions: (clip, start, stop) of frames [start, stop); all frames if not given.

        Returns:
            16 hexadecimal digits.

        Raises:
            PTQ4VMError: A file can't be read.
        """
        if positions is None:
            positions = [(clip, 0, self.num_frames(clip)) for clip in range(len(self))]
        digests: dict[Path, str] = {}
        whole = hashlib.sha256()
        for clip, start, stop in positions:
            whole.update(f"[{start}, {stop})\n".encode())
            for name, path in self.files(clip, start, stop):
                if path not in digests:
                    digests[path] = content_digest(path)
                line = f"{name} {digests[path]}\n"
                whole.update(line.encode(errors="surrogateescape"))  # names may have any bytes
        return whole.hexdigest()[:16]

    def draw_order(self, generator: Generator) -> list[int]:
        """Return the order in which clips are visited when sampling calibration sequences."""
        return torch.randperm(len(self), generator=generator).tolist()

    def check_range(self, index: int, start: int, stop: int) -> None:
        """Raise a PTQ4VMError unless [start, stop) is a non-empty frame range of the clip."""
        if not 0 <= start < stop <= self._count_up_to(index, stop):
            count = self.num_frames(index)
            raise PTQ4VMError(
                f"Expected frames within [0, {count}) of clip {self.names[index]}, got [{start}, "
                f"{stop})."
            )


class Layers(NamedTuple):
    """Clip before composition; floats in [0, 1], (T, C, H, W)."""

    fgr: Tensor
    pha: Tensor
    bgr: Tensor


def compose(layers: Layers, name: str, start: int) -> MattingClip:
    """Compose the layers without linearization: src = fgr·pha + bgr·(1 − pha)."""
    src = layers.fgr * layers.pha + layers.bgr * (1 - layers.pha)
    return MattingClip(src, layers.pha, layers.fgr, name, start)


class LayeredSource(ClipSource):
    """Base class of sources with separate foreground and background, augmented independently."""

    @abstractmethod
    def read_layers(self, index: int, start: int, stop: int) -> Layers:
        """Return the layers of frames [start, stop) of a clip."""

    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of a clip, composed."""
        return compose(self.read_layers(index, start, stop), self.names[index], start)

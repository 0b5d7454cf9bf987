"""Classes of earlier versions that read, compose and prepare clips, made of today's sources.

The first line of each docstring is the advice that its user gets.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from torch import Tensor

from ptq4vm._compat.names import import_current

data, calibration = import_current("data"), import_current("data.calibration.dataset")
Size = tuple[int, int]


def _open(source: Any, **settings: Any) -> None:
    vars(source).update(vars(source.open(_Settings(framing="center", **settings))))


@dataclass(frozen=True)
class _Settings(data.DataSettings):  # type: ignore[misc, name-defined]
    patterns: Any = (("*",), ())
    names = property(lambda self: self.patterns)


class VideoSource(data.Videos):  # type: ignore[misc, name-defined]
    """Deprecated: use Videos(...).open(DataSettings(...)), of ptq4vm.data."""

    def __init__(
        self,
        root: Path,
        size: Size | None = None,
        names: Sequence[str] = ("*",),
        held_out: Sequence[str] = (),
        cache: Path | None = None,
    ) -> None:
        super().__init__(str(root))
        _open(self, size=size, cache_dir=cache, patterns=(names, held_out))


class VideoMatteSource(data.Composites):  # type: ignore[misc, name-defined]
    """Deprecated: use Composites(...).open(DataSettings(...)), of ptq4vm.data."""

    def __init__(
        self,
        foregrounds: Path,
        backgrounds: Any,
        size: Size,
        seed: int = 0,
        held_out: Sequence[str] = (),
    ) -> None:
        super().__init__(str(foregrounds))
        self.open_backgrounds = lambda settings: backgrounds
        _open(self, size=size, seed=seed, patterns=(("*",), held_out))


class EvaluationSource(data.EvaluationTree):  # type: ignore[misc, name-defined]
    """Deprecated: use EvaluationTree(...).open(DataSettings(...)), of ptq4vm.data."""

    def __init__(
        self, root: Path, size: Size | None = None, labels: bool = True, sparse: bool = False
    ) -> None:
        super().__init__(str(root))
        _open(self, size=size, labels=labels, scored=sparse)


class CutoutSource(data.CutOuts):  # type: ignore[misc, name-defined]
    """Deprecated: use CutOuts(...).open(DataSettings(...)), of ptq4vm.data."""

    def __init__(self, people: Any, backgrounds: Any, size: Size, seed: int = 0) -> None:
        super().__init__()
        self.people, self.size, self._teacher = people, size, None
        self.pair(people.names, backgrounds, seed)


class BuiltinSource(data.Builtin):  # type: ignore[misc, name-defined]
    """Deprecated: use Builtin().make(...), of ptq4vm.data."""

    def __init__(
        self,
        split: Literal["train", "test"],
        size: Size,
        num_clips: int,
        num_frames: int,
        seed: int = 0,
        cutout: Callable[[Tensor], Tensor] | None = None,
        labels: bool = True,
    ) -> None:
        super().__init__()
        self.make(split, size, num_clips, num_frames, seed, cutout, labels)

    def use(self, cutout: Any) -> None:
        """Take a function that cuts people out, or the float network."""
        if isinstance(cutout, import_current("types").Teacher):
            super().use(cutout)
        else:
            self.cutout: Any = cutout
            self._people: dict[str, Any] = {}

    @property
    def portrait(self) -> tuple[Tensor, Tensor]:
        """Colors and alpha of the first person."""
        return next(iter(self.people().values()))  # type: ignore[no-any-return]


class DrawnSequences:
    """Deprecated: use ptq4vm.data.calibration.dataset.build_sequences(..., DataSettings(...))."""

    def __init__(
        self,
        places: list[Any],
        length: int,
        key: Mapping[str, Any],
        augmentation: Any = None,
        labels: bool = False,
        seed: int = 0,
        size: Size | None = None,
        settle: int = 0,
    ) -> None:
        self.places, self.key = places, key
        # Frames were made smaller wherever a size was given.
        self.settings = data.DataSettings(
            seq_length=length,
            augment=augmentation,
            labels=labels,
            seed=seed,
            size=size,
            enlarge=1.0 if size is None else 2.0,
            settle=settle,
            framing="center",
        )

    def __len__(self) -> int:
        return len(self.places)

    def compose(self, index: int) -> Any:
        """Return a sequence."""
        return calibration.compose_sequence(self.places[index], self.settings, index)

    def tensors(self, index: int) -> Any:
        """Return the tensors of a sequence as they are stored."""
        return calibration.compose_tensors(self.places, self.settings, index)

    def ahead(self, indices: list[int], num_workers: int) -> Any:
        """Return a loader of the tensors of these sequences."""
        settings = replace(self.settings, num_workers=num_workers)
        return calibration.prefetch_sequences(self.places, settings, indices)


class CalibrationBuilder(DrawnSequences):
    """Deprecated: use ptq4vm.data.calibration.dataset.build_sequences(..., DataSettings(...))."""

    def __init__(
        self,
        sequences: list[Any],
        length: int,
        augmentation: Any,
        labels: bool,
        seed: int,
        size: Size | None = None,
        num_workers: int = 0,
    ) -> None:
        super().__init__(sequences, length, {}, augmentation, labels, seed, size)
        self.num_workers = num_workers

    def build(self, folder: Path, teacher: Any, flow: Any, progress: Any) -> Any:
        """Return the set, whose own folder lies below the given one."""
        kind, workers = calibration.CalibrationSet, self.num_workers
        return kind.build(self, teacher, flow, folder, progress, num_workers=workers)


class ReferencedChunks(import_current("data.evaluation").EvaluationChunks):  # type: ignore[misc, name-defined]
    """Deprecated: use EvaluationChunks(...).add_mattes(...), of ptq4vm.data.evaluation."""

    chunks: Any = ()
    source: Any = None

    def __init__(self, chunks: Any, folder: Path, files: Any) -> None:
        self.__dict__.update(vars(chunks))
        self.folder, self.files = folder, files
        self._mattes: Any = (folder, files)

    def build(self, teacher: Any, progress: Any = None) -> "ReferencedChunks":
        """Compute the missing mattes."""
        self._mattes = None  # while the clips are read for the network
        self.add_mattes(teacher, self.folder, self.files, progress)
        return self


def readable(chunks: Any) -> Any:
    """Deprecated: use chunks.source.prepare()."""
    chunks.source.prepare()
    return chunks


class PreparedClips:
    """Deprecated: use VideoMattingDataModule, of ptq4vm.data."""

    def __init__(self, given: Any) -> None:
        others = ("scored", "size", "_inventory")
        settings = {name: value for name, value in vars(given).items() if name not in others}
        (height, width), source = given.size, settings.pop("sources")
        self.module = data.VideoMattingDataModule(
            source=source, height=height, width=width, **settings
        )

    settings = property(lambda self: self.module._prepared.settings)
    evaluation_source = property(lambda self: self.module._prepared.evaluation_source)

    def draw(self, progress: Any = None) -> None:
        """Open the calibration sources and draw the sequences."""
        self.module.setup("fit", progress)

    def use(self, teacher: Any) -> None:
        """Let the sources that cut out people do so by the float network."""
        self.module.attach(teacher)

    def build(self, teacher: Any, flow: Any, progress: Any = None) -> None:
        """Build this rank's share of the missing calibration sequences."""
        self.module.attach(teacher, flow, progress)

    def add_references(self, teacher: Any, flow: Any, progress: Any = None) -> None:
        """Build the float network's mattes of evaluation clips, and held-out people."""
        self.module.add_references(teacher, flow, progress)

    def chunks(self) -> Any:
        """Return the chunks of evaluation clips."""
        return self.module._prepared.chunks()

    def evaluation_set(self) -> Any:
        """Return the chunks of evaluation clips, with the float network's mattes if built."""
        return self.module.evaluation_set

    def content(self, progress: Any = None) -> Any:
        """Return fingerprints of the frames in use."""
        return self.module.content(progress)

    def calibration_contract(self) -> Any:
        """Return all that determines the drawn sequences."""
        return self.module._prepared.calibration_key()

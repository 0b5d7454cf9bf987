"""One clip of a matting job. Long clips are matted in parts, which are then joined."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from pathlib import Path
from typing import NamedTuple

from ptq4vm.matting.masks import Masks, Resumed
from ptq4vm.matting.outputs import MatteOutputs
from ptq4vm.matting.parts import PartReport, VideoParts
from ptq4vm.matting.runner import MatteReport, Part, write_mattes
from ptq4vm.matting.runtimes.model import MatteFunction
from ptq4vm.settings.frames import MaskUse
from ptq4vm.utils.digests import content_digest, short_hash
from ptq4vm.video.frames import MAX_PIXELS
from ptq4vm.video.images import list_frames
from ptq4vm.video.videos import JOB, open_frames, read_comment

PART = 1000
"""Minimum number of frames in a part of a long video."""


class ClipResult(NamedTuple):
    """Result of a clip."""

    source: Path
    report: MatteReport | None
    """None if the clip failed, or if its existing outputs were kept."""
    notes: Sequence[str] = ()
    """Notes about the source for the user, one line each."""
    error: Exception | None = None


class ClipJob:
    """Matting job for one clip, which may have several parts."""

    def __init__(self, source: Path, outputs: MatteOutputs) -> None:
        self.source, self.outputs = Path(source), outputs
        self.error: Exception | None = None
        self.parts: list[Part] = []
        self._reports: dict[int, PartReport] = {}
        self._finished_parts: VideoParts | None = None
        self._comment: str | None = None
        self._masks: Masks | None = None
        self._lock = threading.Lock()

    @property
    def size(self) -> tuple[int, int]:
        """Height and width of the frames."""
        return self.reader.height, self.reader.width

    @contextmanager
    def recording_errors(self) -> Iterator[None]:
        """Record an exception without stopping the other clips."""
        try:
            yield
        except Exception as error:
            self.error = self.error or error

    def open_source(self, strict: bool, max_pixels: int = MAX_PIXELS) -> None:
        """Check the outputs, and open the source."""
        self.outputs.check(self.source)
        self.reader = open_frames(self.source, strict, max_pixels)

    def open_masks(self, use: MaskUse, mask: str | Path) -> None:
        """Open and check the masks for a model that takes them."""
        self._masks = Masks(mask, use, self.reader)

    @contextmanager
    def prepare(self, job: dict[str, object], keep: bool) -> Iterator[None]:
        """Find finished work, and lock the parts of a long video inside the context.

        Args:
            job: what the mattes depend on besides the clip, as JSON values.
            keep: keep the outputs that the same job has written before.
        """
        appearance: dict[str, object] = {
            "background": hash_file(self.outputs.background),
            "sound": self.outputs.sound,
        }
        if self.outputs.cutout is not None:
            appearance["cutout"] = self.outputs.cutout_alpha
        if any(self.reader.cropping):
            appearance["cropping"] = self.reader.cropping
        if self.reader.is_deep:
            appearance["deep"] = True  # so that no job keeps mattes of too dark frames
        if self.reader.transparent:
            appearance["transparent"] = True  # nor mattes that show hidden pixels
        about = {**job, "source": hash_file(self.source), "appearance": appearance}
        digest = f"{JOB}{short_hash(about)}"
        if keep:
            self._comment = digest
            if all(read_comment(Path(path)) == digest for path in self.outputs.paths.values()):
                yield
                return
        self.outputs.require_replaceable()
        starts = self.reader.part_starts(PART)
        self.parts = [Part(*places) for places in zip(starts, [*starts[1:], None], strict=True)]
        if len(self.parts) == 1:
            yield
            return
        self._finished_parts = VideoParts(self.outputs, digest)
        with self._finished_parts.opened():
            for number in range(len(self.parts)):
                report = self._finished_parts.read_report(number)
                if report is not None:
                    self._finish(number, report)
            yield

    def missing_parts(self) -> list[int]:
        """Return the numbers of the parts that aren't finished."""
        return [number for number in range(len(self.parts)) if number not in self._reports]

    def count_frames(self) -> int:
        """Return the number of frames in finished parts."""
        return sum(report["frames"] for report in self._reports.values())

    def write(
        self,
        number: int,
        model: MatteFunction,
        cuts: str | Path,
        progress: Callable[[int, int | None], None],
    ) -> None:
        """Write one part. After the last part, write the whole video."""
        outputs, parts = self.outputs, self._finished_parts
        if parts is not None:
            outputs = parts.outputs_of(number)
        reader = copy(self.reader)  # which counts damage of its own
        if parts is not None and self._masks is not None and self._masks.use == "first":
            model = Resumed(model, parts.read_state(number - 1) if number > 0 else None)
        result = write_mattes(
            model, reader, outputs, cuts, progress, self.parts[number], self._comment, self._masks
        )
        report: PartReport = {
            "frames": result.frames,
            "cuts": list(result.cuts),
            "damage": reader.damage,
        }
        if parts is not None:
            if isinstance(model, Resumed):
                parts.write_state(number, model.state)
            parts.write_report(number, report)
        self._finish(number, report)

    def _finish(self, number: int, report: PartReport) -> None:
        """Record a finished part, and join all after the last one."""
        with self._lock:
            self._reports[number] = report
            self.reader.add_damage(report["damage"])
            is_last = len(self._reports) == len(self.parts)
        if is_last and self._finished_parts is not None:
            self._finished_parts.join(self.reader, len(self.parts), self._comment)

    def result(self) -> ClipResult:
        """Return the result of all parts."""
        if self.error is not None or not self.parts:
            return ClipResult(self.source, None, error=self.error)
        cuts = sorted(cut for report in self._reports.values() for cut in report["cuts"])
        report = MatteReport(self.count_frames(), tuple(cuts))
        report.notes = self.reader.notes
        return ClipResult(self.source, report, self.reader.notes)


def hash_file(place: str | Path) -> str:
    """Hash a file or an image folder. Any other string is returned unchanged."""
    path = Path(place)
    if path.is_dir():
        files = [(file.name, file.stat()) for file in list_frames(path)]
        return short_hash({name: [stat.st_size, stat.st_mtime_ns] for name, stat in files})
    return content_digest(path) if path.is_file() else str(place)

"""Finished parts of a long video, kept next to its outputs until they can be joined."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypedDict

import numpy as np

from ptq4vm.matting.outputs import MatteOutputs
from ptq4vm.utils.files import atomic_write, locked, read_json, write_json
from ptq4vm.video.frames import FrameReader
from ptq4vm.video.videos import is_folder


class PartReport(TypedDict):
    """Result of a part whose outputs are written."""

    frames: int
    cuts: list[int]
    """Numbers of the frames in the video at which the recurrent state was reset."""
    damage: dict[str, int]
    """See :attr:`ptq4vm.video.frames.FrameReader.damage`."""


class VideoParts:
    """Folder with the finished parts of a video, next to its first output.

    Args:
        outputs: outputs of the whole video.
        job: identifier of the video, model and settings. Parts of another job are removed.
    """

    def __init__(self, outputs: MatteOutputs, job: str) -> None:
        first_path = Path(next(iter(outputs.paths.values())))
        self.folder = first_path.with_name(f".{first_path.name}.parts")
        self._outputs = outputs
        self._job = {name: f"{job}{Path(path).suffix}" for name, path in outputs.paths.items()}

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Lock the folder inside the context.

        Raises:
            PTQ4VMError: another process works on this video, or the folder can't be written.
        """
        with locked(self.folder, folder=True):
            job = self.folder / "job.json"
            if not job.is_file() or read_json(job) != self._job:
                for path in self.folder.glob("[!.]*"):
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
                write_json(job, self._job)
            yield
        with suppress(OSError):  # Windows can't remove it in `join`, while it is locked
            self.folder.rmdir()

    def outputs_of(self, number: int) -> MatteOutputs:
        """Return the outputs of a part, which have no sound."""
        paths = {}
        for name, path in self._outputs.paths.items():
            suffix = "/" if is_folder(path) else Path(path).suffix
            paths[name] = f"{self.folder}/{number:04d}-{name}{suffix}"
        return replace(self._outputs, **paths, sound=False)  # type: ignore[arg-type]

    def read_report(self, number: int) -> PartReport | None:
        """Return the report of a part; None if it isn't finished."""
        path = self.folder / f"{number:04d}.json"
        if not path.is_file():
            return None
        report: PartReport = read_json(path, PartReport, "the report of a part of a video")
        return report

    def write_report(self, number: int, report: PartReport) -> None:
        """Store the report of a part whose outputs are written."""
        write_json(self.folder / f"{number:04d}.json", report)

    def write_state(self, number: int, state: Sequence[Any]) -> None:
        """Store the recurrent state at the end of a part, for the next part to start from."""
        arrays = [np.asarray(part.cpu() if hasattr(part, "cpu") else part) for part in state]
        with atomic_write(self._state_path(number)) as temporary, temporary.open("wb") as file:
            np.savez(file, *arrays)
        self._state_path(number - 2).unlink(missing_ok=True)  # they may be large

    def read_state(self, number: int) -> list[Any]:
        """Return the state at the end of a part, as arrays."""
        with np.load(self._state_path(number), allow_pickle=False) as arrays:
            return [arrays[name] for name in arrays.files]

    def _state_path(self, number: int) -> Path:
        return self.folder / f"{number:04d}.npz"

    def join(self, reader: FrameReader, count: int, comment: str | None) -> None:
        """Write the outputs of the video from its parts, with sound, and remove the parts."""
        parts = [self.outputs_of(number).paths for number in range(count)]
        for name in self._outputs.paths:
            with self._outputs.open_writer(name, reader, comment=comment) as writer:
                for paths in parts:
                    writer.append(Path(paths[name]))
        shutil.rmtree(self.folder, ignore_errors=True)

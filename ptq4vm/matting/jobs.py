"""Parallel matting from file to file, for one clip, many clips, or the parts of a long video."""

import threading
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from ptq4vm.errors import OutputError, PTQ4VMError, SourceError
from ptq4vm.matting.clip import ClipJob, ClipResult, hash_file
from ptq4vm.matting.masks import check_mask
from ptq4vm.matting.memory import count_fitting
from ptq4vm.matting.opening import open_model
from ptq4vm.matting.outputs import CutoutAlpha, MatteOutputs, with_frames
from ptq4vm.matting.runner import MatteReport
from ptq4vm.matting.runtimes.cpu import MAX_THREADS, count_threads
from ptq4vm.matting.runtimes.model import Backend, MatteFunction, Precision, Ratio, ratio_for
from ptq4vm.settings.frames import OutputNames
from ptq4vm.utils.overwrite import require_not_inputs
from ptq4vm.video.folders import list_clips, name_clips
from ptq4vm.video.frames import MAX_PIXELS
from ptq4vm.video.images import holds_image
from ptq4vm.video.videos import is_folder

_VERSION = 2
"""Part of every job's description; increment when mattes of the same settings change."""
_MANY = 10**6
"""Assumed frame count of a source whose length is unknown."""
_SIZES = 4
"""Number of frame sizes for which an opened model is kept in memory."""
_PATIENCE = 0.5
"""Seconds between calls of ``progress`` before the first frame."""


@dataclass(frozen=True)
class MatteSettings:
    """How clips are matted.

    Args:
        downsample_ratio: fraction of the frame size at which the body of the model works, in
            (0, 1]; ``auto``: its longer side becomes 512 pixels.
        cuts: frames at which the recurrent state is reset: ``auto``, ``off``, or a file of cuts.
        strict: fail at a frame that can't be decoded, instead of repeating the previous frame.
        runtime: ``openvino``, ``onnxruntime`` or ``pytorch``; None for the fastest.
        precision: ``float32`` or ``float16`` for a float model in PyTorch.
        threads: maximum number of threads; None for all cores.
        streams: clips, and parts of long ones, at a time; None for one for each thread, as far as
            memory suffices.
        mask: mask of the people, white on black, for a model that takes one: a picture for the
            first frame, or a video or a folder of pictures for each frame.
        max_pixels: pixels of a frame above which a clip is refused before it is decoded.
        working_size: longer side in pixels at which the body of the model works, in place of a
            ratio; a smaller one is faster.
    """

    downsample_ratio: Ratio = "auto"
    cuts: str | Path = "auto"
    strict: bool = False
    runtime: str | None = None
    precision: Precision | None = None
    threads: int | None = None
    streams: int | None = None
    mask: str | Path | None = None
    max_pixels: int = MAX_PIXELS
    working_size: int | None = None

    def __post_init__(self) -> None:
        if self.streams is not None and not 1 <= self.streams <= MAX_THREADS:
            raise PTQ4VMError(
                f"Expected 1 to {MAX_THREADS} streams, got {self.streams}. Leave it out for one "
                "per thread."
            )
        if not self.max_pixels >= 1:
            raise PTQ4VMError(f"Expected max_pixels of at least 1, got {self.max_pixels}.")


def matte_clips(
    model: Any,
    clips: Sequence[tuple[str | Path, MatteOutputs]],
    settings: MatteSettings = MatteSettings(),
    progress: Callable[[int, int | None], None] | None = None,
    report: Callable[[Backend], None] | None = None,
    keep: bool = True,
) -> list[ClipResult]:
    """Matte several clips in parallel, each as :func:`matte_video` does.

    A clip that fails doesn't stop the others. Long videos are matted in parts; after an
    interruption, the same call resumes with the missing ones.

    Args:
        model: as for :func:`matte_video`.
        clips: source and outputs of each clip.
        settings: how they are matted.
        progress: callback as for :func:`matte_video`.
        report: callback that receives the backend, before the first frame.
        keep: keep existing outputs that came from the same sources, model and settings.

    Returns:
        The results, in the order of the clips.

    Raises:
        OutputError: an output is the model, the file of cuts, or a file of another clip.
    """
    jobs = [ClipJob(Path(source), outputs) for source, outputs in clips]
    for job in jobs:
        with job.recording_errors():
            if settings.mask is not None:
                require_not_inputs(job.outputs.paths.values(), with_frames(settings.mask))
            job.open_source(settings.strict, settings.max_pixels)
    readable = [job for job in jobs if job.error is None]
    if not readable:  # which takes less time than a model
        return [job.result() for job in jobs]
    paths = [path for job in readable for path in job.outputs.paths.values()]
    require_not_inputs(paths, _input_files(model, jobs, settings))
    # One size after the other, and the longest clips first, to balance the streams.
    readable.sort(key=lambda job: (job.size, job.reader.num_frames or _MANY), reverse=True)
    backend = open_model(model, runtime=settings.runtime, precision=settings.precision)
    check_mask(backend.mask, settings.mask)
    if settings.mask is not None and len(jobs) > 1:
        raise PTQ4VMError("--mask is for a single clip. Matte the clips one by one.")
    if report is not None:
        report(backend)
    about = {
        "version": _VERSION,
        "model": backend.digest(),
        "downsample_ratio": settings.downsample_ratio,
        "cuts": hash_file(settings.cuts),
        "strict": settings.strict,
    }
    if settings.mask is not None:
        about["mask"] = hash_file(settings.mask)
    if settings.working_size is not None:
        about["working_size"] = settings.working_size
    with ExitStack() as stack:
        for job in readable:
            with job.recording_errors():
                if backend.mask is not None and settings.mask is not None:
                    job.open_masks(backend.mask, settings.mask)
                stack.enter_context(job.prepare(about, keep))
        _run_jobs(readable, backend, settings, progress)
    return [job.result() for job in jobs]


def _input_files(model: Any, jobs: Sequence[ClipJob], settings: MatteSettings) -> Iterator[Path]:
    """Yield all files that the jobs read."""
    for job in jobs:
        # The folder of a failed clip may be unreadable.
        yield from [job.source] if job.error else job.outputs.input_files(job.source)
    if settings.cuts not in ("auto", "off"):
        yield Path(settings.cuts)
    if isinstance(model, str | Path):
        yield Path(model)


def _run_jobs(
    jobs: Sequence[ClipJob],
    backend: Backend,
    settings: MatteSettings,
    progress: Callable[[int, int | None], None] | None,
) -> None:
    """Write all missing parts of clips, in several threads."""
    work = [(job, number) for job in jobs for number in job.missing_parts()]
    if not work:
        return
    streams = 1
    # Where only the first frame has a mask, each part needs the state of the part before.
    if backend.takes_streams and backend.mask != "first":
        largest = max(job.reader.height * job.reader.width for job, _ in work)
        fitting = min(count_threads(settings.threads), count_fitting(largest), len(work))
        streams = settings.streams or fitting
    threads = max(count_threads(settings.threads) // streams, 1)
    parts_of_size = Counter(job.size for job, _ in work)
    counter = _Counter([job for job in jobs if job.parts], progress)
    opening = threading.Lock()

    @lru_cache(maxsize=_SIZES)
    def open_for(size: tuple[int, int], outputs: OutputNames) -> MatteFunction:
        used_streams = min(streams, parts_of_size[size])
        ratio = ratio_for(size, settings.downsample_ratio, settings.working_size)
        return backend.open(size, ratio, outputs, threads, used_streams)

    def run(job: ClipJob, number: int) -> None:
        if job.error is not None:
            return
        with job.recording_errors():
            with opening:  # once for each size
                function = open_for(job.size, job.outputs.needed)
            job.write(number, function, settings.cuts, counter.count)

    first_job, _ = work[0]
    with first_job.recording_errors():
        counter.wait_for(lambda: open_for(first_job.size, first_job.outputs.needed))
    with ThreadPoolExecutor(streams) as pool:
        try:
            tasks = [pool.submit(run, job, number) for job, number in work]
            for task in wait(tasks, return_when=FIRST_EXCEPTION).done:
                task.result()
        except BaseException:  # such as Ctrl-C
            counter.stopped = True
            pool.shutdown(cancel_futures=True)
            raise


class _Stopped(BaseException):
    """Raised in a worker when the job is stopped."""


class _Counter:
    """Number of finished frames of all clips."""

    def __init__(
        self, jobs: Sequence[ClipJob], progress: Callable[[int, int | None], None] | None
    ) -> None:
        totals = [job.reader.num_frames for job in jobs]
        self._total = None if None in totals else sum(filter(None, totals))
        self._done = sum(job.count_frames() for job in jobs)
        self._progress, self._lock = progress, threading.Lock()
        self.stopped = False

    def wait_for(self, preparation: Callable[[], object]) -> None:
        """Call a function in another thread, so that ``progress`` can stop the work meanwhile."""
        if self._progress is None:
            preparation()
            return
        pool = ThreadPoolExecutor(1)
        try:
            task = pool.submit(preparation)
            while not wait([task], _PATIENCE).done:
                self._progress(self._done, self._total)
            task.result()
        finally:
            pool.shutdown(wait=False)

    def count(self, done: int, total: int | None) -> None:
        """Count a frame; raise an exception if the work is stopped."""
        if self.stopped:
            raise _Stopped
        with self._lock:
            self._done += 1
            if self._progress is not None:
                self._progress(self._done, self._total)


def matte_video(
    model: Any,
    source: str | Path,
    alpha: str | Path | None = None,
    composite: str | Path | None = None,
    *,
    background: str | Path = "green",
    foreground: str | Path | None = None,
    cutout: str | Path | None = None,
    sound: bool = True,
    downsample_ratio: Ratio = "auto",
    cuts: str | Path = "auto",
    strict: bool = False,
    progress: Callable[[int, int | None], None] | None = None,
    runtime: str | None = None,
    precision: Precision | None = None,
    mask: str | Path | None = None,
    cutout_alpha: CutoutAlpha = "straight",
    threads: int | None = None,
    max_pixels: int = MAX_PIXELS,
    working_size: int | None = None,
    overwrite: bool = False,
) -> MatteReport:
    """Matte a video or a folder of images, from file to file, one matte per source frame.

    Damaged frames, HDR and interlacing of the source are in the notes of the result, and give
    warnings. After an interruption, the same call resumes a long video.

    To cancel the work, raise an exception in ``progress``. The call then raises it within a second,
    and partial outputs are removed.

    Args:
        model: name such as ``rvm_mobilenetv3``, run folder, checkpoint, weights file, exported
            model, or a network in memory. On a CPU it runs in OpenVINO or ONNX Runtime; a network
            on a GPU runs there.
        source: video, folder of images or single image.
        alpha: output for alpha, as in :class:`MatteOutputs`.
        composite: output for the composite over ``background``, likewise.
        background: as in :class:`MatteOutputs`.
        foreground: output for the foreground color, likewise.
        cutout: output for the foreground with alpha as fourth channel, likewise.
        sound: copy the source's sound to composite and cutout videos.
        downsample_ratio: as in :class:`MatteSettings`.
        cuts: as in :class:`MatteSettings`.
        strict: as in :class:`MatteSettings`.
        progress: callback, called with (frames done, total frames or None) after each frame, and
            twice a second while the model is being prepared. It may run in another thread.
        runtime: as in :class:`MatteSettings`.
        precision: as in :class:`MatteSettings`.
        mask: as in :class:`MatteSettings`.
        cutout_alpha: as in :class:`MatteOutputs`.
        threads: maximum number of threads; None for all cores.
        max_pixels: pixels of a frame above which the source is refused before it is decoded.
        working_size: as in :class:`MatteSettings`.
        overwrite: as in :class:`MatteOutputs`.

    Returns:
        Number of frames, the frames at which the state was reset, and notes on the source.

    Raises:
        SourceError: the source can't be read, or its frames are too large.
        OutputError: an output can't be written, or would replace a file that ptq4vm didn't write.
        PTQ4VMError: no output is given, or the model can't be opened.

    Example:
        >>> import tempfile
        >>> from pathlib import Path
        >>> import numpy as np
        >>> from PIL import Image
        >>> from ptq4vm import matte_video
        >>> folder = Path(tempfile.mkdtemp())
        >>> Image.fromarray(np.zeros((64, 96, 3), np.uint8)).save(folder / "in.png")
        >>> matte_video("rvm_mobilenetv3", folder / "in.png", alpha=folder / "alpha.png").frames
        1
    """
    outputs = MatteOutputs(
        alpha, composite, background, foreground, cutout, sound, cutout_alpha, overwrite
    )
    settings = MatteSettings(
        downsample_ratio,
        cuts,
        strict,
        runtime,
        precision,
        threads,
        mask=mask,
        max_pixels=max_pixels,
        working_size=working_size,
    )
    (result,) = matte_clips(model, [(source, outputs)], settings, progress, keep=False)
    if result.report is None:
        raise result.error or AssertionError("a single clip has a report or an error")
    for line in result.notes:
        warnings.warn(line, stacklevel=2)
    return result.report


def name_outputs(
    sources: Sequence[str | Path], outputs: MatteOutputs
) -> list[tuple[Path, MatteOutputs]]:
    """Find the clips in the sources, and return each clip with its outputs.

    A single video, image or frame folder uses the outputs as given. For several clips or a folder
    of clips, each output is a folder, and its files are named after the clips: .mov for cutouts,
    .mp4 for others, .png for images, and folders for folders of frames.

    Raises:
        PTQ4VMError: a folder is empty, an output is a file or the folder of the clips, clips
            have the same name, or an output would replace a file that ptq4vm didn't write.
    """
    clips: list[Path] = []
    results = [Path(path) for path in outputs.paths.values()]
    for source in map(Path, sources):
        clips += list_clips(source, results=results) if source.is_dir() else [source]
    if not clips:
        raise SourceError(
            f"{sources[0]} has no videos or folders of frames. Name another folder.", sources[0]
        )
    if clips == [*map(Path, sources)] and len(clips) == 1:
        return [(clips[0], outputs)]
    for name, path in outputs.paths.items():
        if not is_folder(path):
            raise OutputError(
                f"Expected a folder for {name} of {len(clips)} clips, got {path}. End it with a "
                "slash.",
                path,
            )
        if any(Path(path).resolve() == Path(source).resolve() for source in sources):
            raise OutputError(
                f"{path} holds the clips, so it can't be the folder for {name}. Choose another "
                "folder.",
                path,
            )
    names = name_clips(clips)
    if len(set(names)) < len(names):
        repeated = next(name for name in names if names.count(name) > 1)
        raise PTQ4VMError(f"Two clips are named {repeated}. Matte them one by one.")
    named = []
    for clip, name in zip(clips, names, strict=True):
        of_clip = replace(outputs, **_output_paths(name, clip, outputs))
        of_clip.require_replaceable(keep_finished=True)
        named.append((clip, of_clip))
    return named


def _output_paths(name: str, clip: Path, outputs: MatteOutputs) -> dict[str, Any]:
    """Return the paths of a clip's outputs in their folders."""
    paths = {}
    for output, folder in outputs.paths.items():
        suffix = ".mov" if output == "cutout" else ".mp4"
        if holds_image(clip):
            suffix = ".png"
        paths[output] = f"{Path(folder) / name}{'/' if clip.is_dir() else suffix}"
    return paths

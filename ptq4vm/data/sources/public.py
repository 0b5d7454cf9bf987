"""Download of public footage, and local composition of calibration and evaluation data from it.

``public.tsv`` lists the files and their projects. The ``starts`` column gives start frames, and the
``use`` column gives the purpose of a file:

* ``person``: a video with alpha. A calibration clip begins at each start frame.
* ``background``: a calibration background. A video is read from its start frame.
* ``static``, ``motion``: the background of an evaluation clip. The start frame refers to the
  ``person`` video, which supplies the foreground. With ``motion``, the camera pans over a still.
* ``clip``: a webcam video without alpha, used unchanged.
* ``calibrate``, ``judge``: a video or photograph of more people, used unchanged for calibration or
  evaluation. The two groups share no person and no location.

The ``person`` video is read in a single pass, so start frames must ascend, with the evaluation
clips last.
"""

import csv
import os
import shutil
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import count, islice
from math import cos, sin
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import numpy as np
from filelock import FileLock
from numpy.typing import NDArray
from PIL import Image, ImageOps

from ptq4vm.data.sources.base import HELD_OUT_FOLDER, ClipSource, DataSettings
from ptq4vm.data.sources.composites import CutOuts
from ptq4vm.data.sources.videos import Videos
from ptq4vm.data.storage import make_folder
from ptq4vm.errors import PTQ4VMError, remedy
from ptq4vm.utils.digests import digest_file
from ptq4vm.utils.downloads import GoneError, Report, SourceError, fetch_file, from_url
from ptq4vm.utils.files import cache_folder, temporary_path
from ptq4vm.video import Frame
from ptq4vm.video.images import IMAGE_SUFFIXES
from ptq4vm.video.packets import open_alpha_decoder, open_stream

ADDRESS = "https://raw.githubusercontent.com"
LIST = Path(__file__).with_name("public.tsv")
_LICENCES = {
    "Apache-2.0": "https://www.apache.org/licenses/LICENSE-2.0",
    "BSD-2-Clause": "https://opensource.org/license/bsd-2-clause",
    "BSD-3-Clause": "https://opensource.org/license/bsd-3-clause",
    "CC0": "https://creativecommons.org/publicdomain/zero/1.0/",
    "CC BY 2.0": "https://creativecommons.org/licenses/by/2.0/",
    "CC BY 4.0": "https://creativecommons.org/licenses/by/4.0/",
    "MIT": "https://opensource.org/license/mit",
    "public domain": "https://creativecommons.org/publicdomain/mark/1.0/",
}
_COPIED = {"clip": "user_clips", "calibrate": "people", "judge": HELD_OUT_FOLDER}
"""Destination folder for each ``use`` whose files are copied unchanged."""
_CREDITS, _MISSING = "CREDITS.md", "MISSING_DOWNLOADS.txt"
_HEADING = "# Credits\n\nMade by `ptq4vm data` from these files"
_SIZE, _LARGE = (512, 288), (640, 360)
"""Frame sizes as (width, height).

``_SIZE`` is for evaluation clips and moving backgrounds, ``_LARGE`` for calibration foregrounds.
"""
_FOREGROUND_FRAMES, _BACKGROUND_FRAMES, _EVALUATION_FRAMES = 32, 48, 50


class PublicFile(NamedTuple):
    """One row of ``public.tsv``."""

    name: str
    use: str
    starts: str
    repository: str
    commit: str
    """Commit hash or tag."""
    path: str
    bytes: str
    sha256: str
    licence: str
    """Short licence name. A comma and the author follow if the file is by a third party."""
    notice: str = "LICENSE"
    """Licence file of the repository."""
    origin: str = "camera"
    """How the footage was made: ``camera`` or ``generated``."""

    def url(self, address: str = ADDRESS) -> str:
        """Return the URL of the file on a server that uses GitHub's path layout."""
        return f"{address}/{self.repository}/{self.commit}/{quote(self.path)}"


def fetch_public_data(
    folder: str | Path,
    files: str | Path = LIST,
    address: str = ADDRESS,
    cache_dir: str | Path | None = None,
    report: Report | None = None,
) -> Path:
    """Download public footage, and compose calibration and evaluation data from it.

    Downloads are cached, so a rerun after an interruption fetches only the missing files. The
    folder appears only once it is complete. An existing data folder is left unchanged. A file that
    the server no longer has is skipped with a warning.

    Args:
        folder: Output folder. It gets foregrounds, backgrounds, an evaluation set, videos and
            photographs without alpha, evaluation videos in ``held_out``, and ``CREDITS.md``.
        files: List of the files, see :mod:`ptq4vm.data.sources.public`.
        address: Server that has each file at ``<repository>/<commit>/<path>``.
        cache_dir: Cache folder, whose subfolder ``footage`` is used; :func:`cache_folder` if None.
        report: Callback that receives one line of text per progress message.

    Returns:
        ``folder``.

    Raises:
        PTQ4VMError: A file can't be fetched, the folder holds something else or can't be written.
    """
    folder = Path(folder).expanduser().resolve()
    cache = cache_folder() if cache_dir is None else Path(cache_dir).expanduser()
    return _write_folder(folder, _read_list(Path(files)), address, cache, report)


def open_public_people(settings: DataSettings) -> list[ClipSource]:
    """Download the public calibration people into the cache, and return their sources.

    Raises:
        PTQ4VMError: A file can't be fetched.
    """
    cache = settings.cache_dir or cache_folder()
    folder = make_folder(cache / "public_people") / digest_file(LIST)
    listed = [file for file in _read_list(LIST) if file.use in ("calibrate", "background")]
    with FileLock(folder.with_suffix(".lock")):  # every rank runs this code
        _write_folder(folder, listed, ADDRESS, cache, report=None)
    public = replace(settings, root=folder, sources=[], held_out=(), framing="whole")
    people = _COPIED["calibrate"]
    return [CutOuts(people, "backgrounds").open(public), Videos(people).open(public)]


def warn_if_incomplete(files: Iterable[Path]) -> None:
    """Warn if any of the files is in a public data folder with missing downloads."""
    folders = {file.absolute().parent for file in files}
    for folder in folders.union(*(folder.parents for folder in folders)):
        if os.path.isfile(folder / _MISSING):  # noqa: PTH113  # never raises PermissionError
            warnings.warn(
                f"The public data is incomplete, so scores differ from the published ones: see "
                f"{folder / _MISSING}",
                stacklevel=1,
            )


def _read_list(files: Path) -> list[PublicFile]:
    with files.open(encoding="utf-8", newline="") as table:
        return [PublicFile(**line) for line in csv.DictReader(table, delimiter="\t")]


def _write_folder(
    folder: Path, listed: list[PublicFile], address: str, cache: Path, report: Report | None
) -> Path:
    """Download the files and compose the data folder, unless it is already complete."""
    credits = _credits(listed).encode()
    written = (folder / _CREDITS).read_bytes() if (folder / _CREDITS).is_file() else None
    if written and written.startswith(_HEADING.encode()):
        if written != credits:  # only warn: existing runs need the folder unchanged
            warnings.warn(
                f"{folder} keeps the footage of an earlier version. For the present footage, "
                "remove it or choose another folder",
                stacklevel=3,
            )
        warn_if_incomplete([folder / _CREDITS])
        return folder
    is_empty = folder.is_dir() and not any(folder.iterdir())
    if folder.exists() and not is_empty:
        raise PTQ4VMError(
            f"{folder} already has other content. Choose another folder, or remove it."
        )
    fetched = {file: _fetch(file, address, cache / "footage", report) for file in listed}
    paths = {file: path for file, path in fetched.items() if path is not None}
    if not paths:
        raise PTQ4VMError(f"{address} has none of the files. Check your proxy, or update ptq4vm.")
    if report is not None:
        report(f"Composing {folder}")
    part = temporary_path(folder)
    try:
        part.mkdir(parents=True)
        _compose(paths, part)
        (part / _CREDITS).write_bytes(credits)
        if missing := [f"{file.url(address)}\n" for file in listed if file not in paths]:
            (part / _MISSING).write_text("".join(missing), encoding="utf-8")
        if is_empty:  # Keep the folder: a shell may be in it. Credits go last, to mark it done.
            for path in sorted(part.iterdir(), key=lambda path: path.name == _CREDITS):
                shutil.move(path, folder)
        else:
            part.replace(folder)
    except OSError as error:
        raise PTQ4VMError(f"Can't write {folder}: {error}. {remedy(error)}") from error
    finally:
        shutil.rmtree(part, ignore_errors=True)
    return folder


def _fetch(file: PublicFile, address: str, cache: Path, report: Report | None) -> Path | None:
    def download(fresh: Path) -> None:
        from_url(file.url(address), fresh, report)
        if (size := fresh.stat().st_size) != int(file.bytes):
            raise SourceError(f"expected {file.bytes} bytes, got {size}: another file")

    path = cache / f"{file.name}{Path(file.path).suffix}"
    try:
        return fetch_file(path, file.sha256, {file.url(address): download}, report)
    except PTQ4VMError as error:
        if not isinstance(error.__cause__, GoneError):
            raise
        warnings.warn(f"{file.url(address)} is gone, so {file.name} is left out", stacklevel=2)
        return None


def _credits(files: list[PublicFile]) -> str:
    """Return a text that names projects, authors and licences."""
    lines = [
        f"{_HEADING}. Those in `user_clips`, `people` and `held_out` are unchanged;",
        "the others were cut, scaled and composed. Most licences are those of the whole",
        "repository. Whether the people have consented is unknown.",
        "",
        "| name | origin | source | licence | owner's notice |",
        "| --- | --- | --- | --- | --- |",
    ]
    for file in files:
        source = f"[{file.repository}]({file.url()})"
        licence = f"[{file.licence}]({_LICENCES[file.licence.partition(',')[0]]})"
        notice = f"[{file.notice}]({file._replace(path=file.notice).url()})"
        lines.append(f"| {file.name} | {file.origin} | {source} | {licence} | {notice} |")
    return "\n".join([*lines, ""])


# ---- composition -------------------------------------------------------------------------------


def _compose(paths: Mapping[PublicFile, Path], folder: Path) -> None:
    """Write all data but the credits."""
    by_use: dict[str, list[PublicFile]] = defaultdict(list)
    for file in paths:
        by_use[file.use].append(file)

    for person in by_use["person"]:
        _compose_person(person, paths, folder)
    for file in by_use["background"]:
        _write_background(paths[file], int(file.starts), folder / "backgrounds/train" / file.name)
    for use, name in _COPIED.items():
        for file in by_use[use]:
            (folder / name).mkdir(exist_ok=True)
            shutil.copyfile(paths[file], folder / name / paths[file].name)


def _compose_person(person: PublicFile, paths: Mapping[PublicFile, Path], folder: Path) -> None:
    """Write a person's calibration clips, then the evaluation clips, in one pass over the video."""
    frames = enumerate(_frames_with_alpha(paths[person]))
    for number, start in enumerate(person.starts.split()):
        clip = _cut(frames, int(start), _FOREGROUND_FRAMES, _LARGE)
        _write_foreground(clip, folder / "videomatte240k_layout/train", f"{number:04d}")
    for number, file in enumerate([file for file in paths if file.use in ("static", "motion")]):
        clip = _cut(frames, int(file.starts), _EVALUATION_FRAMES, _SIZE)
        scene = _scene(paths[file], moves=file.use == "motion")
        place = folder / f"evaluation/videomatte_512x288/videomatte_{file.use}/{number:04d}"
        _write_composite(clip, scene, place)


def _write_foreground(clip: Iterable[tuple[Frame, Frame]], folder: Path, name: str) -> None:
    """Write foreground and alpha of a calibration clip."""
    for index, (fgr, pha) in enumerate(clip):
        _save(fgr, folder / f"fgr/{name}/{index:05d}.jpg", quality=90)
        _save(pha, folder / f"pha/{name}/{index:05d}.jpg", quality=95)


def _write_composite(
    clip: Iterable[tuple[Frame, Frame]], scene: Iterable[Frame], folder: Path
) -> None:
    """Write an evaluation clip: its frames, composited over the scene, with the ground truth."""
    for index, ((fgr, pha), bgr) in enumerate(zip(clip, scene, strict=False)):
        share = pha[..., None] / np.float32(255)
        com = fgr * share + bgr * (1 - share)
        _save(com, folder / f"com/{index:04d}.jpg", quality=95, subsampling=0)
        _save(fgr, folder / f"fgr/{index:04d}.jpg", quality=90)
        _save(pha, folder / f"pha/{index:04d}.png")


def _write_background(path: Path, start: int, folder: Path) -> None:
    """Write a picture, or the frames of a video from ``start`` on."""
    is_picture = path.suffix in IMAGE_SUFFIXES
    frames = [_still(path)] if is_picture else _video(path, start)
    for index, frame in enumerate(islice(frames, _BACKGROUND_FRAMES)):
        _save(frame, folder / f"{index:05d}.jpg", quality=90)


def _cut(
    frames: Iterator[tuple[int, Any]], start: int, length: int, size: tuple[int, int]
) -> Iterator[tuple[Frame, Frame]]:
    """Yield foreground and alpha of frames from ``start`` on, scaled to (width, height)."""
    for number, frame in frames:
        if number >= start:
            rgba = frame.to_ndarray(
                format="rgba", width=size[0], height=size[1], interpolation="AREA"
            )
            yield rgba[..., :3], rgba[..., 3]
        if number + 1 == start + length:
            return


def _frames_with_alpha(path: Path) -> Iterator[Any]:
    """Yield the decoded frames of a WebM video with alpha."""
    with open_stream(path) as (container, stream):
        decoder = open_alpha_decoder(stream)
        for packet in container.demux(stream):
            yield from decoder.decode(packet)


def _scene(path: Path, moves: bool) -> Iterator[Frame]:
    """Yield backgrounds of an evaluation clip."""
    if path.suffix not in IMAGE_SUFFIXES:
        yield from _video(path)
        return
    still = _still(path)
    width, height = _SIZE
    down = right = 0.5
    for time in count():
        if moves:
            down = 0.5 + 0.5 * sin(0.05 * time + 1)
            right = 0.5 + 0.5 * cos(0.035 * time + 1)
        top = int((still.shape[0] - height) * down)
        left = int((still.shape[1] - width) * right)
        yield still[top : top + height, left : left + width]


def _still(path: Path) -> Frame:
    """Read an image, scaled to cover the size of the calibration foregrounds."""
    with Image.open(path) as image:
        return _cover(ImageOps.exif_transpose(image), _LARGE)


def _video(path: Path, start: int = 0) -> Iterator[Frame]:
    """Yield the frames of a video from ``start`` on, at the size of evaluation clips."""
    width, height = _SIZE
    with open_stream(path) as (container, stream):
        for frame in islice(container.decode(stream), start, None):
            yield _cover(frame.to_image(), _SIZE)[:height, :width]


def _cover(image: Image.Image, size: tuple[int, int]) -> Frame:
    """Scale a picture to cover (width, height), keeping the aspect ratio."""
    width, height = size
    scale = max(width / image.width, height / image.height)
    scaled_size = (round(image.width * scale), round(image.height * scale))
    scaled = image.convert("RGB").resize(scaled_size, Image.Resampling.LANCZOS)
    return np.asarray(scaled)


def _save(image: NDArray[Any], path: Path, **options: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray((image + 0.5).astype(np.uint8)).save(path, **options)

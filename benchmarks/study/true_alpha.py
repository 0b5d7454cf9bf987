"""Download and compose the benchmark with true alpha: people who aren't in `ptq4vm data`.

Use it only to report results. Never calibrate on it, and never choose a setting by its scores.
Keep its folder outside the data folder, where fits would find it.

    python -m benchmarks.study.true_alpha [FOLDER]
    ptq4vm evaluate MODEL --data FOLDER/videos

It has two sets in RVM's layout, FOLDER/SET/SCENE_BACKGROUND/{com,pha,fgr}/FRAME.png:

* videos: people in front of a green or blue screen. Alpha is a chroma key. A model chose its
  thresholds by looking at the frames, before any scoring.
* photographs: portraits with annotated alpha, which move over the background. Their true foreground
  colors are unknown: fgr is the photograph itself, so don't score a foreground against it.

true_alpha.tsv lists the files, their licenses and the thresholds.
"""

import csv
from collections.abc import Sequence
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, ImageOps

from benchmarks.common import CONSOLE, make_parser, markdown
from benchmarks.study.compositing import Cutout, center, chroma_key, composite, cut_out, move
from ptq4vm.data.sources.public import ADDRESS
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.downloads import fetch_file, from_url
from ptq4vm.utils.files import cache_folder, temporary_path
from ptq4vm.video import Frame, open_frames

LIST = Path(__file__).with_suffix(".tsv")
FOLDER = Path("runs/true_alpha")
SETS = {"video": "videos", "photograph": "photographs"}
"""Name of each set, by the ``use`` of its files."""
SIZE = (288, 512)
FRAMES, BACKGROUNDS = 30, 3
"""Frames of each clip, and clips of each scene."""
LICENSES = {
    "CC0": "https://creativecommons.org/publicdomain/zero/1.0/",
    "CC BY 3.0": "https://creativecommons.org/licenses/by/3.0/",
    "CC BY 4.0": "https://creativecommons.org/licenses/by/4.0/",
    "MIT": "https://opensource.org/license/mit",
    "ODbL 1.0 and DbCL 1.0": "https://opendatacommons.org/licenses/",
}
CREDITS = """\
# Credits of the benchmark with true alpha

`benchmarks/study/true_alpha.py` cut, keyed, scaled, moved and composed these files.

The alpha of the videos is a chroma key with model-chosen thresholds. The alpha of the photographs
was annotated by the makers of P3M-10k. These files are a third party's copy, identified by their
names. The copyright of the photographs stays with their owners. Their `fgr` is the photograph
itself, not a true foreground.

"""


class SourceFile(NamedTuple):
    """A row of true_alpha.tsv."""

    name: str
    use: str
    """``video``, ``photograph``, ``background``, or ``alpha`` for the photograph NAME-alpha."""
    start: str
    """First frame that is used."""
    key: str
    """Screen color and the two thresholds of a video's chroma key."""
    repository: str
    commit: str
    path: str
    sha256: str
    license: str
    author: str

    @property
    def url(self) -> str:
        """Address of the download."""
        return f"{ADDRESS}/{self.repository}/{self.commit}/{self.path}"


def main() -> None:
    """Compose the benchmark, and say where it is."""
    parser = make_parser(__doc__)
    parser.add_argument("folder", type=Path, nargs="?", default=FOLDER, help=f"default: {FOLDER}")
    folder = fetch_benchmark(parser.parse_args().folder)
    CONSOLE.print(f"The benchmark is in {folder}", soft_wrap=True)


def fetch_benchmark(folder: Path) -> Path:
    """Write both sets and their credits unless they exist; return the folder."""
    if all((folder / name).exists() for name in ("CREDITS.md", *SETS.values())):
        return folder
    if folder.exists() and any(folder.iterdir()):
        raise SystemExit(f"{folder} already has other content. Choose another folder.")
    with LIST.open(encoding="utf-8", newline="") as table:
        files = [SourceFile(**row) for row in csv.DictReader(table, delimiter="\t")]
    paths = {file.name: download(file) for file in files}

    CONSOLE.print(f"Composing {folder}", soft_wrap=True)
    part = temporary_path(folder)  # an interrupted run must not leave a smaller benchmark
    write_clips(files, paths, part)
    (part / "CREDITS.md").write_text(credits_of(files), encoding="utf-8")
    part.replace(folder)
    return folder


def download(file: SourceFile) -> Path:
    """Return a file in the cache. A missing file is an error, since it would change every score."""
    path = cache_folder() / "footage" / f"{file.name}{Path(file.path).suffix}"
    sources = {file.url: partial(from_url, file.url, report=CONSOLE.print)}
    try:
        return fetch_file(path, file.sha256, sources, CONSOLE.print)
    except PTQ4VMError as error:
        raise SystemExit(str(error)) from error


def write_clips(files: Sequence[SourceFile], paths: dict[str, Path], folder: Path) -> None:
    """Write the clips of all scenes. The backgrounds take turns, so nobody chooses the pairs."""
    backgrounds = cycle(file for file in files if file.use == "background")
    for scene in files:
        if scene.use not in SETS:
            continue
        for background in islice(backgrounds, BACKGROUNDS):
            name = f"{scene.name}_{background.name}"
            if scene.use == "video":
                cutouts = key_video(scene, paths[scene.name])
            else:
                cutouts = move_photograph(paths[scene.name], paths[f"{scene.name}-alpha"], name)
            frames = read_background(background, paths[background.name])
            write_clip(cutouts, frames, folder / SETS[scene.use] / name)


def scene_of(clip: str) -> str:
    """Return the name of a clip without its background."""
    return clip.rpartition("_")[0]


def read_frames(file: SourceFile, path: Path) -> list[Frame]:
    """Return a clip's frames of a video, or the one frame of an image."""
    start = int(file.start)
    return list(islice(open_frames(path, strict=True), start, start + FRAMES))


def key_video(file: SourceFile, path: Path) -> list[Cutout]:
    """Return the person of a video in each frame."""
    screen, opaque, transparent = file.key.split()
    cutouts = []
    for frame in read_frames(file, path):
        cutout = chroma_key(frame, screen, float(opaque), float(transparent))
        cutouts.append(center(cutout, SIZE))
    return cutouts


def move_photograph(photograph: Path, alpha: Path, seed: str) -> list[Cutout]:
    """Return the people of a photograph in each frame."""
    (fgr,) = open_frames(photograph)
    (pha,) = open_frames(alpha)
    return list(move(cut_out(fgr / 255, pha[..., 0] / 255), SIZE, FRAMES, seed))


def read_background(file: SourceFile, path: Path) -> list[Frame]:
    """Return a background for each frame, scaled and cropped to fill it."""
    frames = []
    for frame in read_frames(file, path):
        fitted = ImageOps.fit(Image.fromarray(frame), SIZE[::-1], Image.Resampling.LANCZOS)
        frames.append(np.asarray(fitted))
    return frames * FRAMES if len(frames) == 1 else frames


def write_clip(cutouts: Sequence[Cutout], backgrounds: Sequence[Frame], folder: Path) -> None:
    """Write the layers of one clip, without loss."""
    for index, (cutout, bgr) in enumerate(zip(cutouts, backgrounds, strict=True)):
        for layer, image in composite(cutout, bgr).items():
            (folder / layer).mkdir(parents=True, exist_ok=True)
            Image.fromarray(image).save(folder / layer / f"{index:04d}.png", compress_level=1)


def credits_of(files: Sequence[SourceFile]) -> str:
    """Return a page that names the author, source and license of each file."""
    body = []
    for file in files:
        source = f"[{file.repository}]({file.url})"
        body.append([file.name, file.author, source, f"[{file.license}]({LICENSES[file.license]})"])
    return CREDITS + markdown(["name", "author", "source", "license"], body, names=4) + "\n"


if __name__ == "__main__":
    main()

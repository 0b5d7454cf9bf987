"""Image folder datasets, and the benchmark suites of such datasets that papers use."""

import os
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple, get_args

import torch
from torch import Tensor

from ptq4vm.data.scan.files import list_folders, named_below, read_frames, require_folder, size_text
from ptq4vm.data.scan.inventory import COMPOSITE_LAYERS, Entry
from ptq4vm.data.sources.base import EVALUATION_FOLDER, ClipSource, DataSettings
from ptq4vm.data.sources.true_alpha import read_alpha
from ptq4vm.data.sources.videos import cuts_of_images
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.scoring import SuiteName
from ptq4vm.types import MattingClip
from ptq4vm.video.image_headers import read_opacity
from ptq4vm.video.listing import Files

EVALUATION_LAYOUT = "<set>/<clip>/{com,pha,fgr}/<frame>.jpg|png"


def is_in_tree(composite: Entry) -> bool:
    """Return whether a composite lies no deeper than ``<folder>/<set>/<clip>/com``."""
    return composite.name.count("/") <= 3


def check_layers(clip: Entry, layers: Mapping[str, Sequence[Path]]) -> None:
    """Raise a PTQ4VMError unless all layers of a clip have the same frames."""
    for part, frames in layers.items():
        if not frames:
            raise PTQ4VMError(
                f"Clip {clip.name} has no frames of {part} ({clip.path}). Add them, or remove it."
            )
        check_same_frames(clip.name, layers["com"], frames)


def check_same_frames(clip: str, first: Sequence[Path], second: Sequence[Path]) -> None:
    """Raise a PTQ4VMError if two layers of a clip differ in names or number of their frames."""
    if isinstance(first, Files) and isinstance(second, Files) and first.names == second.names:
        return  # much faster than comparing paths
    for path, other in zip_longest(first, second):
        if path is None or other is None or path.stem != other.stem:
            names = " and ".join(file.name if file else "nothing" for file in (path, other))
            raise PTQ4VMError(
                f"The layers of clip {clip} have different frames: {len(first)} in "
                f"{first[0].parent} and {len(second)} in {second[0].parent}. The first that differ "
                f"are {names}. Add what is missing, or give both the same name."
            )


def check_same_size(clip: str, first: Tensor, second: Tensor, path: Path, other: Path) -> None:
    """Raise a PTQ4VMError if two layers of a clip, read from these files, differ in size."""
    if first.shape[-2:] != second.shape[-2:]:
        raise PTQ4VMError(
            f"Expected one size in all layers of clip {clip}, got {size_text(first)} in {path} and "
            f"{size_text(second)} in {other}. Resize them to one size."
        )


class ImageClips(ClipSource):
    """Base class of sources whose clips are folders of images, one for each layer."""

    root: Path
    layers: Sequence[Mapping[str, Sequence[Any]]]
    """Files of each clip by layer: frames (``com``), and ``pha`` and ``fgr`` if known.

    In ``pha``, None marks a frame without alpha.
    """

    def num_frames(self, index: int) -> int:
        """Return the number of frames of a clip."""
        return len(self.layers[index]["com"])

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Read the frames and return the cuts in (start, stop)."""
        return cuts_of_images(self.layers[index]["com"], start, stop)

    def read(self, index: int, start: int, stop: int) -> MattingClip:
        """Return frames [start, stop) of a clip, with alpha and foreground if known."""
        self.check_range(index, start, stop)
        name = self.names[index]
        layers = {part: files[start:stop] for part, files in self.layers[index].items()}
        read = {"com": read_frames(layers["com"])}
        if "fgr" in layers:
            read["fgr"] = read_frames(layers["fgr"])
        annotated = [path for path in layers.get("pha", ()) if path is not None]
        if annotated:
            clip = [path for path in self.layers[index]["pha"] if path is not None]
            read["pha"] = read_alpha(annotated, clip)

        com = read["com"]
        if "fgr" in read:
            check_same_size(name, com, read["fgr"], layers["com"][0], layers["fgr"][0])
        if "pha" in read:
            check_same_size(name, com, read["pha"], layers["com"][0], annotated[0])

        if None in layers.get("pha", ()):
            alpha = torch.full_like(com[:, :1], torch.nan)
            if annotated:
                is_annotated = [path is not None for path in layers["pha"]]
                alpha[is_annotated] = read["pha"]
            read["pha"] = alpha
        read = {part: self.fit(frames) for part, frames in read.items()}
        return MattingClip(
            src=read["com"],
            pha=read.get("pha"),
            fgr=read.get("fgr"),
            name=name,
            start=start,
            frames=tuple(path.stem for path in layers["com"]),
        )

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the files of all layers that are read."""
        layers = self.layers[index].values()
        return named_below(
            self.root, [path for files in layers for path in files[start:stop] if path]
        )


@dataclass
class EvaluationTree(ImageClips):
    """Image folder dataset of ready-made composites with alpha.

    Args:
        composites: Folder with `<set>/<clip>/{com,pha,fgr}/<frame>`, or with one folder of that
            layout.
    """

    composites: str = "evaluation"

    def look(self, settings: DataSettings) -> None:
        """List the clips, with alpha and foreground if ``settings.labels`` is set.

        For evaluation, an ``annotated`` folder with the alpha of some frames can replace ``pha``.
        The alpha of the other frames is NaN.
        """
        top = settings.path("composites", self.composites)
        require_folder(top, "evaluation sets", EVALUATION_LAYOUT)
        clips = settings.entries(self.composites, "composite")
        clips = list(filter(is_in_tree, clips)) or clips
        clips = [clip for clip in clips if clip.name.count("/") == 1] or clips  # top may be one set
        roots = sorted({clip.path.parent.parent.parent for clip in clips})
        if not roots:
            raise _explain_missing(top, settings.entries(self.composites, "photograph"))
        if len(roots) > 1:
            first = Path(self.composites, roots[0].relative_to(top))
            raise PTQ4VMError(
                f"{top} has several test sets: {', '.join(map(str, roots))}. Choose one: with "
                f"--data.evaluation {shlex.quote(str(first))} in a fit or "
                "`quantize`, and with --data or --suite in `evaluate`."
            )
        self.root = roots[0]
        self.data_set = Path(os.path.abspath(clips[0].path)).parents[2].name  # noqa: PTH100  # keeps links
        for suite in SUITES.values():
            if self.data_set in suite.folders:
                self.downsample_ratio = suite.downsample_ratio
        self.used_entries = [clip for clip in clips if settings.scored or not clip.held_out]
        self.names = [
            clip.path.parent.relative_to(self.root).as_posix() for clip in self.used_entries
        ]
        self.layers = []
        for name, clip in zip(self.names, self.used_entries, strict=True):
            layers: dict[str, list[Any]] = {"com": list(clip.frames)}
            for file in clip.alpha if settings.labels else ():
                layers.setdefault(file.parent.name, []).append(file)
            annotated = layers.pop("annotated", [])
            check_layers(clip._replace(name=name), layers)
            if settings.scored and "pha" not in layers:
                check_annotated(name, layers["com"], annotated)
                by_name = {path.stem: path for path in annotated}
                layers["pha"] = [by_name.get(path.stem) for path in layers["com"]]
            if settings.labels and not any(layers.get("pha", ())):
                raise PTQ4VMError(
                    f"Clip {name} has no true alpha in {clip.path.with_name('pha')}. Mattes that "
                    "ptq4vm wrote don't count. Add true alpha, or calibrate with labels: false."
                )
            self.layers.append(layers)


def _explain_missing(top: Path, photographs: Sequence[Entry]) -> PTQ4VMError:
    problem = f"Expected a folder of evaluation sets in {top}, laid out as {EVALUATION_LAYOUT}"
    return PTQ4VMError(f"{problem}, got none. {advise_on_cutouts(photographs) or 'Name one.'}")


def advise_on_cutouts(clips: Sequence[Entry]) -> str:
    """Say how transparent images, such as PhotoMatte85's, become a test set; else nothing."""
    if not clips or clips[0].kind != "photograph" or read_opacity(clips[0].path) is None:
        return ""
    return (
        f"Images such as {clips[0].path} hold alpha as a fourth channel, which isn't used as true "
        "alpha. To score them over built-in backgrounds, copy them into two folders next to each "
        "other, fgr and pha, and name the folder above these."
    )


def check_annotated(clip: str, frames: list[Path], annotated: list[Path]) -> None:
    """Raise a PTQ4VMError if an annotation has no matching frame in the clip."""
    names = {path.stem for path in frames}
    if others := [path for path in annotated if path.stem not in names]:
        raise PTQ4VMError(
            f"{others[0]} has no matching frame in {frames[0].parent}. Rename or remove it."
        )


class Suite(NamedTuple):
    """Data sets of a suite."""

    folders: tuple[str, ...]
    """Dataset folders, each laid out as ``<part>/<clip>/{com,pha,fgr}/<frame>``."""
    downsample_ratio: float | None = None
    """Downsample ratio of the networks; None chooses it by frame size."""


SUITES: dict[SuiteName, Suite] = {
    "rvm_lr": Suite(("videomatte_512x288", "d646_512x512", "aim_512x512", "crgnn_512x288")),
    "rvm_hr": Suite(
        ("videomatte_1920x1080", "d646_2048x2048", "aim_2048x2048", "crgnn_1920x1080"), 0.25
    ),
}
"""Evaluation sets of "Robust High-Resolution Video Matting with Temporal Guidance" (Lin et al.).

* ``videomatte``: VideoMatte240K test clips over static and moving backgrounds.
* ``d646``, ``aim``: images of Distinctions-646 and Adobe Image Matting, moved over backgrounds.
* ``crgnn``: the real clips of "Video Matting via Consistency-Regularized Graph Neural Networks"
  (Wang et al., ICCV 2021). Only some frames have alpha, in ``annotated`` instead of ``pha``.
"""


def find_suite(root: Path, name: SuiteName) -> tuple[dict[str, Path], list[str]]:
    """Find the data sets of a suite in a folder.

    Args:
        root: Folder of the data sets, the folder above its ``evaluation``, or one data set.
        name: Name of the suite.

    Returns:
        The folder of each part, keyed by ``<data set>/<part>``, and the missing data sets.

    Raises:
        PTQ4VMError: The suite is unknown, or none of its data sets is there.
    """
    if name not in get_args(SuiteName):
        raise PTQ4VMError(
            f"Expected suite to be one of {', '.join(get_args(SuiteName))}, got {name!r}."
        )
    parts: dict[str, Path] = {}
    missing = []
    for data_set in SUITES[name].folders:
        places = [root / data_set, root / EVALUATION_FOLDER / data_set]
        if root.absolute().name == data_set:
            places.append(root)
        inside = next(filter(None, map(_list_parts, places)), [])
        parts |= {f"{data_set}/{part.name}": part for part in inside}
        if not inside:
            missing.append(data_set)
    if not parts:
        raise PTQ4VMError(
            f"Found none of the data sets {', '.join(missing)} of the suite {name} in {root}, laid "
            "out as <data set>/<part>/<clip>/{com,pha,fgr}/<frame>. Correct the path."
        )
    return parts, missing


def _list_parts(data_set: Path) -> list[Path]:
    """Return the subfolders that hold test clips."""
    parts = []
    for part in list_folders(data_set):
        if any(any(part.glob(f"*/{layer}")) for layer in COMPOSITE_LAYERS):
            parts.append(part)
    return parts

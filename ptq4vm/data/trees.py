"""Clips that are folders of images, and suites of such sets, by the names that papers use."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple, get_args

import torch
from torch import Tensor

from ptq4vm.data.files import list_folders, named_below, read_frames, require_folder, size_text
from ptq4vm.data.sources import ClipSource, DataSettings
from ptq4vm.data.true_alpha import read_alpha
from ptq4vm.data.videos import cuts_of_images
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.scoring import SuiteName
from ptq4vm.types import MattingClip
from ptq4vm.video.images import list_frames

EVALUATION_LAYOUT = "<set>/<clip>/{com,pha,fgr}/<frame>.jpg|png"


def list_layers(
    clip: str, folders: Mapping[str, Path], optional: Sequence[str] = ()
) -> dict[str, list[Any]]:
    """List the frames of each layer.

    Raises:
        PTQ4VMError: They aren't the same in all, or a layer that isn't optional has none.
    """
    layers: dict[str, list[Any]] = {}
    for part, folder in folders.items():
        if frames := list_frames(folder):
            layers[part] = frames
            check_same_frames(clip, layers["com"], frames)
        elif part not in optional:
            raise PTQ4VMError(
                f"Clip {clip} has no frames in {folder}. Add them, or remove the clip."
            )
    return layers


def check_same_frames(clip: str, first: list[Path], second: list[Path]) -> None:
    """Raise a PTQ4VMError if two layers of a clip differ in names or number of their frames."""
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
    layers: list[dict[str, list[Any]]]
    """Files of each clip: pictures (``com``), and ``pha`` and ``fgr`` if known.

    In ``pha``, None is a frame without alpha.
    """

    def num_frames(self, index: int) -> int:
        """Return the number of pictures of a clip."""
        return len(self.layers[index]["com"])

    def cuts(self, index: int, start: int, stop: int) -> Sequence[int]:
        """Return the cuts of the pictures, detected by reading them."""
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
    """Finished composites with alpha.

    Args:
        composites: Folder with `<set>/<clip>/{com,pha,fgr}/<frame>`, or with one folder of that
            layout.
    """

    composites: str = "evaluation"

    def look(self, settings: DataSettings) -> None:
        """List the clips, with alpha and foreground if ``labels``.

        For scores, a folder ``annotated`` with the alpha of some frames can replace ``pha``. The
        alpha of the other frames is NaN.
        """
        root = self.find_root(settings.path("composites", self.composites))
        is_set = any(root.glob("*/com"))
        self.root = root.parent if is_set else root
        pattern = "*/com" if is_set else "*/*/com"
        folders = sorted(com.parent for com in root.glob(pattern))
        self.names = [folder.relative_to(self.root).as_posix() for folder in folders]
        self.layers = []
        labels = ("pha", "fgr") if settings.labels else ()
        for name, folder in zip(self.names, folders, strict=True):
            parts = {part: folder / part for part in ("com", *labels)}
            layers = list_layers(name, parts, optional=labels)
            if settings.scored and "pha" not in layers:
                annotated = list_frames(folder / "annotated")
                check_annotated(name, layers["com"], annotated)
                by_name = {path.stem: path for path in annotated}
                layers["pha"] = [by_name.get(path.stem) for path in layers["com"]]
            if settings.labels and not any(layers.get("pha", ())):
                raise PTQ4VMError(
                    f"Clip {name} has no true alpha in {folder / 'pha'}. Add it, or calibrate with "
                    "labels: false."
                )
            self.layers.append(layers)

    @staticmethod
    def find_root(root: Path) -> Path:
        """Return the folder that holds the sets: `root`, also if it is one, or its only subfolder.

        Raises:
            PTQ4VMError: There is no such folder, or more than one.
        """
        require_folder(root, "evaluation sets", EVALUATION_LAYOUT)
        if any(root.glob("*/com")):
            return root
        roots = [folder for folder in (root, *list_folders(root)) if any(folder.glob("*/*/com"))]
        if len(roots) != 1:
            names = ", ".join(str(folder) for folder in roots)
            raise PTQ4VMError(
                f"Expected one folder of evaluation sets in {root}, laid out as "
                f"{EVALUATION_LAYOUT}, got {names or 'none'}. Name one."
            )
        return roots[0]


def check_annotated(clip: str, frames: list[Path], annotated: list[Path]) -> None:
    """Raise a PTQ4VMError if one of the annotated frames is no frame of the clip."""
    names = {path.stem for path in frames}
    if others := [path for path in annotated if path.stem not in names]:
        raise PTQ4VMError(
            f"{others[0]} has no matching frame in {frames[0].parent}. Rename or remove it."
        )


class Suite(NamedTuple):
    """Data sets of a suite."""

    folders: tuple[str, ...]
    """Each holds ``<part>/<clip>/{com,pha,fgr}/<frame>``."""
    downsample_ratio: float | None = None
    """Downsample ratio of the networks; None chooses it by frame size."""


SUITES: dict[SuiteName, Suite] = {
    "rvm_lr": Suite(("videomatte_512x288", "d646_512x512", "aim_512x512", "crgnn_512x288")),
    "rvm_hr": Suite(
        ("videomatte_1920x1080", "d646_2048x2048", "aim_2048x2048", "crgnn_1920x1080"), 0.25
    ),
}
"""Evaluation sets of "Robust High-Resolution Video Matting with Temporal Guidance" (Lin et al.).

VideoMatte240K's test clips over static and moving backgrounds; images of Distinctions-646 and Adobe
Image Matting, moved over backgrounds; and the real clips of "Video Matting via
Consistency-Regularized Graph Neural Networks" (Wang et al., ICCV 2021). Only some frames of these
have alpha, in a folder ``annotated`` instead of ``pha``.
"""


def find_suite(root: Path, name: SuiteName) -> tuple[dict[str, Path], list[str]]:
    """Find the data sets of a suite in a folder.

    Args:
        root: Folder of the data sets.
        name: Name of the suite.

    Returns:
        The folder of each part, by ``<data set>/<part>``, and the data sets that are not there.

    Raises:
        PTQ4VMError: The suite is unknown, or none of its data sets is there.
    """
    if name not in get_args(SuiteName):
        raise PTQ4VMError(
            f"Expected suite to be one of {', '.join(get_args(SuiteName))}, got {name!r}."
        )
    sets = {
        folder: [part for part in list_folders(root / folder) if any(part.glob("*/com"))]
        for folder in SUITES[name].folders
    }
    parts = {f"{folder}/{part.name}": part for folder, inside in sets.items() for part in inside}
    missing = [folder for folder, inside in sets.items() if not inside]
    if not parts:
        raise PTQ4VMError(
            f"Found none of the data sets {', '.join(missing)} of the suite {name} in {root}, laid "
            "out as <data set>/<part>/<clip>/{com,pha,fgr}/<frame>. Correct the path."
        )
    return parts, missing

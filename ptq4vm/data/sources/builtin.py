"""Clips of moving photographs from scikit-image and matplotlib, with exact alpha."""

import hashlib
import math
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Self

import cv2
import numpy as np
import skimage
import torch
from matplotlib import get_data_path
from scipy import ndimage
from torch import Generator, Tensor

from ptq4vm.data.scan.files import cover_crop_clip, read_image_tensor
from ptq4vm.data.scan.motion import Wave, sample, similarity, uniform
from ptq4vm.data.sources.base import DataSettings, Framing, LayeredSource, Layers
from ptq4vm.data.storage import FORMAT_VERSION, CheckedFiles, make_folder
from ptq4vm.errors import PTQ4VMError
from ptq4vm.types import Teacher
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.seeds import derive_seed

Cutout = Callable[[Tensor], Tensor]
"""Matting function: src (1, T, 3, H, W) -> alpha (1, T, 1, H, W)."""

PORTRAITS = {
    "train": {
        "grace_hopper.jpg": (..., slice(0, 480), slice(0, 512)),
        "camera.png": (..., slice(30, 370), slice(0, 330)),
    },
    "test": {"astronaut.png": (..., slice(0, 338), slice(0, 400))},
}
"""Photographs of people, per split, with the crop to use.

The area below the crop gives no usable label. There, the person is cut off at the sides, or holds a
helmet that models predict as half-transparent.
"""
PICTURES = {
    "train": ("motorcycle_left.png", "coffee.png", "brick.png", "grass.png"),
    "test": ("rocket.jpg", "chelsea.png", "gravel.png", "hubble_deep_field.jpg"),
}
"""Photographs without people, per split, all included in scikit-image's wheel."""
_MORE_PICTURES = ("clock_motion.png", "ihc.png", "moon.png", "text.png", "coins.png", "retina.jpg")
TEST_CLIPS, TEST_FRAMES = 4, 25
_SIZE = (288, 512)
"""Default height and width."""
WARMUP_FRAMES = 4
"""Number of times a portrait is fed to a recurrent model. The last alpha is used."""


def bundled(name: str) -> Path:
    """Return the path of a photograph in scikit-image or matplotlib, or raise a PTQ4VMError."""
    # skimage.data.coffee() and its siblings may download files, depending on the release.
    folders = Path(skimage.__file__).parent / "data", Path(get_data_path()) / "sample_data"
    for folder in folders:
        if (path := folder / name).is_file():
            return path
    raise PTQ4VMError(
        f"The picture {name} is missing in {' and in '.join(map(str, folders))}. Reinstall "
        "scikit-image and matplotlib."
    )


def background_pictures(split: str, framing: Framing) -> tuple[str, ...]:
    """Return the names of the :func:`bundled` backgrounds of a split."""
    has_more = split == "train" and framing == "whole"
    return PICTURES[split] + (_MORE_PICTURES if has_more else ())


def read_bundled(name: str) -> Tensor:
    """Read a :func:`bundled` photograph: (3, H, W), floats in [0, 1]."""
    return read_image_tensor(bundled(name)).float() / 255


def cut_out_person(picture: Tensor, cutout: Cutout) -> Tensor:
    """Compute a person's alpha, (1, H, W), keeping only the largest connected component.

    The matting function sees the photograph, (3, H, W), as a clip of ``WARMUP_FRAMES`` frames.
    """
    still = picture.expand(1, WARMUP_FRAMES, -1, -1, -1)
    with torch.no_grad():
        alpha = cutout(still.contiguous())[0, -1].float().cpu()
    alpha = ((alpha - 0.03) / 0.94).clamp(0, 1)
    covered = (alpha[0] > 0.05).numpy().astype(np.uint8)
    _, labels, stats, _ = cv2.connectedComponentsWithStats(covered)
    if len(stats) < 2:
        return alpha
    person = 1 + int(np.argmax(stats[1:, cv2.CC_STAT_AREA]))
    return alpha * torch.from_numpy(labels == person)


def spread_colors(picture: Tensor, alpha: Tensor) -> Tensor:
    """Extend the colors of the opaque region outward, to remove background color from soft edges.

    A picture, (3, H, W), is unchanged if no pixel of alpha, (1, H, W), is above 0.95.
    """
    opaque = alpha[0] > 0.95
    if not opaque.any():
        return picture
    rows, columns = ndimage.distance_transform_edt(
        ~opaque.numpy(), return_distances=False, return_indices=True
    )
    spread = picture[:, torch.from_numpy(rows), torch.from_numpy(columns)]
    smooth = torch.from_numpy(ndimage.gaussian_filter(spread.numpy(), (0, 2, 2)))
    return torch.where(opaque, picture, smooth)


class Person:
    """Foreground of one clip: the portrait and its trajectory.

    The portrait's lower edge always stays below the bottom of the frame.
    """

    def __init__(
        self, fgr: Tensor, pha: Tensor, size: tuple[int, int], generator: Generator
    ) -> None:
        height, width = size
        # Downscale with antialiasing first: the trajectory then samples at a scale close to 1.
        person_height = round(height * uniform(generator, 0.85, 1.1))
        person_width = round(person_height * fgr.shape[-1] / fgr.shape[-2])
        self.size = (person_height, person_width)
        self.fgr = cover_crop_clip(fgr[None], self.size)[0]
        self.pha = cover_crop_clip(pha[None], self.size)[0]
        self.mirror = uniform(generator, 0, 1) < 0.5
        middle = width * uniform(generator, 0.42, 0.58)
        self.x = Wave(generator, middle, amplitude=0.07 * width)
        self.scale = Wave(generator, middle=1.0, amplitude=0.06)
        tilt = math.radians(uniform(generator, 2, 6))
        self.angle = Wave(generator, middle=0.0, amplitude=tilt)
        # Rotation raises a lower corner by up to `rise`; the offset keeps it below the frame.
        rise = math.sin(tilt) * 1.06 * person_width / 2
        self.y = Wave(generator, middle=height + rise + 0.03 * height, amplitude=0.03 * height)

    def matrix(self, frame: int) -> Tensor:
        """Return the 3×3 matrix from portrait pixels to frame pixels."""
        height, width = self.size
        return similarity(
            x=self.x(frame),
            y=self.y(frame),
            scale=self.scale(frame),
            angle=self.angle(frame),
            pivot=((width - 1) / 2, height - 1.0),
            mirror=self.mirror,
        )


class Scene:
    """Background of one clip: a photograph with pan and zoom."""

    def __init__(self, name: str, size: tuple[int, int], generator: Generator) -> None:
        height, width = size
        picture = read_bundled(name)
        if (picture[0] == picture[1]).all():
            # Tint the greyscale textures.
            tint = torch.tensor([uniform(generator, 0.5, 1.0) for _ in range(3)])
            picture = picture * tint[:, None, None]
        zoom = uniform(generator, 1.2, 1.5)
        picture_height = math.ceil(height * zoom)
        picture_width = math.ceil(width * zoom)
        picture = cover_crop_clip(picture[None], (picture_height, picture_width))[0]
        # Imitate a lens focused on the person.
        blur = uniform(generator, 0, 1.2)
        self.picture = torch.from_numpy(ndimage.gaussian_filter(picture.numpy(), (0, blur, blur)))
        self.mirror = uniform(generator, 0, 1) < 0.5
        self.middle = ((width - 1) / 2, (height - 1) / 2)
        self.scale = Wave(generator, middle=1.0, amplitude=0.04)
        # The picture must cover the frame at the smallest scale, 1 - 0.04.
        self.x = Wave(generator, picture_width / 2, amplitude=(picture_width - width / 0.96) / 2)
        self.y = Wave(generator, picture_height / 2, amplitude=(picture_height - height / 0.96) / 2)

    def matrix(self, frame: int) -> Tensor:
        """Return the 3×3 matrix from picture pixels to frame pixels."""
        x, y = self.middle
        return similarity(
            x,
            y,
            scale=self.scale(frame),
            angle=0.0,
            pivot=(self.x(frame) - 0.5, self.y(frame) - 0.5),
            mirror=self.mirror,
        )


@dataclass
class Builtin(LayeredSource):
    """People cut out of portraits, moved over photographs; needs no files."""

    def look(self, settings: DataSettings) -> None:  # noqa: D102
        if settings.scored:
            # Test clips ignore the seed, so that runs with different seeds are comparable.
            self.make("test", self.size, TEST_CLIPS, TEST_FRAMES)
        else:
            frames = max(2 * settings.seq_length, 32)
            self.make("train", self.size, settings.num_sequences, frames, settings.seed)

    def make(
        self,
        split: Literal["train", "test"],
        size: tuple[int, int] | None,
        num_clips: int,
        num_frames: int,
        seed: int = 0,
        cutout: Cutout | None = None,
        labels: bool = True,
    ) -> Self:
        """Configure the clips directly, instead of through the datamodule, and return self.

        Args:
            split: `train` and `test` differ in photographs and trajectories.
            size: Height and width.
            num_clips: Number of clips.
            num_frames: Frames per clip.
            seed: Seed of all clips.
            cutout: Function that computes the portrait's alpha. It is called once, on the first
                read; reading fails while it is None.
            labels: True if the alpha is a training target or evaluation reference. Test clips then
                issue a warning if the network finds no person.

        Raises:
            PTQ4VMError: A photograph is missing.
        """
        self.labels = labels
        self.cutout = cutout
        self.split = split
        self.size = size
        self.seed = seed
        self.names = [f"builtin_{split}/{clip:04d}" for clip in range(num_clips)]
        self._num_frames = num_frames
        self._people: dict[str, tuple[Tensor, Tensor]] = {}
        self._cut_by = ""
        for name in (*PORTRAITS[split], *background_pictures(split, self.framing)):
            bundled(name)
        return self

    def use(self, teacher: Teacher) -> None:
        """Set the float model that cuts people out on the next read. Its cutouts are reused."""
        if self._people and self._cut_by == teacher.key:
            return
        cache = self.cache
        self.cutout = lambda src: cached_cutout(teacher, src, cache)
        self._cut_by = teacher.key
        self._people = {}

    def contents(self) -> dict[object, str]:  # noqa: D102
        return dict.fromkeys(PORTRAITS[self.split], "built-in photograph")

    def origin(self, index: int) -> object:  # noqa: D102
        return self._photographs(index)[0]

    def prepare(self) -> None:  # noqa: D102
        self.people()

    def num_frames(self, index: int) -> int:
        """Return the number of frames, equal for all clips."""
        return self._num_frames

    def read_layers(self, index: int, start: int, stop: int) -> Layers:
        """Return the layers of frames [start, stop).

        Errors are as for :meth:`people`.
        """
        self.check_range(index, start, stop)
        size = self.size or _SIZE
        portrait, picture = self._photographs(index)
        portrait_fgr, portrait_pha = self.people()[portrait]
        seed = derive_seed(2 * self.seed + (self.split == "test"), index)
        generator = Generator().manual_seed(seed)
        person = Person(portrait_fgr, portrait_pha, size, generator)
        scene = Scene(picture, size, generator)

        person_matrices = [person.matrix(frame) for frame in range(start, stop)]
        scene_matrices = [scene.matrix(frame) for frame in range(start, stop)]
        fgr = [sample(person.fgr, matrix, size, "border") for matrix in person_matrices]
        pha = [sample(person.pha, matrix, size, "zeros") for matrix in person_matrices]
        bgr = [sample(scene.picture, matrix, size, "reflection") for matrix in scene_matrices]
        return Layers(fgr=torch.stack(fgr), pha=torch.stack(pha), bgr=torch.stack(bgr))

    def people(self) -> dict[str, tuple[Tensor, Tensor]]:
        """Return colors (3, h, w) and alpha (1, h, w) of each portrait of the split.

        Raises:
            PTQ4VMError: No cut-out function is set.
        """
        if not self._people:
            if self.cutout is None:
                raise PTQ4VMError(
                    "The built-in portraits need a float model that cuts out the people. Call "
                    "attach(teacher) on the datamodule first, or name an evaluation tree."
                )
            portraits = PORTRAITS[self.split]
            self._people = {name: self._cut_out(name, self.cutout) for name in portraits}
            self.cutout = None  # Don't carry the network into DataLoader workers.
        return self._people

    def _cut_out(self, name: str, cutout: Cutout) -> tuple[Tensor, Tensor]:
        # Some models only accept sizes that are multiples of 32 pixels.
        picture = read_bundled(name)[..., :512, :512]
        pha = cut_out_person(picture, cutout)
        if self.labels and self.split == "test" and pha.max() < 0.5:
            warnings.warn(
                f"The model finds no person in the built-in portrait {name}, so scores on the "
                "built-in clips say nothing about it. Use your own clips: --data.root in a fit, "
                "else --data.",
                stacklevel=2,
            )
        fgr = spread_colors(picture, pha)
        bust = PORTRAITS[self.split][name]
        return fgr[bust].contiguous(), pha[bust].contiguous()

    def files(self, index: int, start: int, stop: int) -> list[tuple[str, Path]]:
        """Return the portrait and the background photograph."""
        return [(name, bundled(name)) for name in self._photographs(index)]

    def fingerprint(self, positions: Iterable[tuple[int, int, int]] | None = None) -> str:
        """Hash the photographs and the settings that determine the clips."""
        settings = (self.split, self.size, len(self), self._num_frames, self.seed)
        pictures = super().fingerprint(positions)
        return short_hash({"settings": settings, "pictures": pictures, "version": 2})

    def _photographs(self, index: int) -> tuple[str, str]:
        """Return the names of a clip's portrait and background."""
        portraits = list(PORTRAITS[self.split])
        pictures = background_pictures(self.split, self.framing)
        # Switch to the next person every four clips.
        turn = index // 4
        portrait = portraits[turn % len(portraits)]
        picture = pictures[(index + self.seed) % len(pictures)]
        return portrait, picture


def cached_cutout(
    teacher: Teacher, src: Tensor, cache_dir: Path | None, version: int = FORMAT_VERSION
) -> Tensor:
    """Return the teacher's alpha of a portrait, (1, T, 1, H, W), computed once and cached.

    Args:
        teacher: Float network.
        src: Portrait as a static clip, (1, T, 3, H, W).
        cache_dir: Cache folder; None disables the cache.
        version: Cache format version.
    """
    if cache_dir is None:
        return teacher.forward(src).pha
    portrait = hashlib.sha256(src[:, 0].numpy().tobytes()).hexdigest()
    about = {"teacher": teacher.key, "portrait": portrait, "frames": src.shape[1]}
    key = short_hash({**about, "format": version})
    path = make_folder(cache_dir / "cutouts" / teacher.cache_folder) / f"{key}.safetensors"
    files = CheckedFiles()
    if not files.is_whole(path, ["pha"]):
        files.write(path, {"pha": teacher.forward(src).pha})
    return files.read(path)["pha"]

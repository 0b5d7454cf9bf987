"""Play held-out clips through the float model and exported files, for verdicts and reports."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from copy import copy
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import av
import cv2
import numpy as np
import torch
from torch import Tensor, nn

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.evaluation.chunks import Chunk
from ptq4vm.data.inputs import HELD_OUT_VIDEO_FRAMES
from ptq4vm.data.masks import frames_for
from ptq4vm.data.scan.files import cover_crop_clip
from ptq4vm.data.storage import MATTES_FORMAT
from ptq4vm.data.teacher_keys import with_cache_key
from ptq4vm.graph.teacher import folded_copy, make_teacher, scoring_copy
from ptq4vm.matting import MatteFunction, open_model
from ptq4vm.matting.runtimes.model import Backend, ExportedModel, Ratio
from ptq4vm.models.base import MattingModel, frame_channels, on_cpu
from ptq4vm.utils.digests import short_hash
from ptq4vm.video import Frame

_FULL_HD = 1080 * 1920
_MAX_VALUES = 2**26
"""Most values of one layer's input or output. A runtime needs about twice as many, in float32."""


class View(NamedTuple):
    """How a file sees a clip. Files with the same view share the float model's mattes."""

    size: tuple[int, int]
    ratio: float


class Mattes(NamedTuple):
    """Outputs of a model for one frame, as uint8."""

    foreground: Frame
    alpha: Frame

    def color_error(self, target: Mattes) -> np.ndarray:
        """Return the foreground's error in [0, 1], weighted by the target's alpha, (H, W)."""
        red, green, blue = cv2.split(cv2.absdiff(self.foreground, target.foreground))
        total = red.astype(np.uint16) + green + blue
        return cv2.multiply(total, target.alpha, scale=1 / (3 * 255 * 255), dtype=cv2.CV_32F)


class ClipPlayer:
    """The held-out clips at their own size, and the float model to compare files with.

    A file of one size gets the clips scaled and cropped to it. Large frames are scaled down for a
    network that doesn't downsample them itself.

    Args:
        teacher: float model. If it takes a mask, the evaluation clips are used: they have masks.
        data: datamodule with the clips, to which the teacher is attached.
        float_file: export of the teacher for the files' sizes and ratios; by default one is made.
        size: frame height and width for files that take every size.
        ratio: downsample ratio.
        threads: maximum number of threads for a frame.
        frames: most frames of each clip. By default 60, and as many more as a slowly growing state
            needs; a shorter clip is then repeated.
    """

    def __init__(
        self,
        teacher: MattingModel,
        data: VideoMattingDataModule,
        float_file: Path | None = None,
        size: tuple[int, int] | None = None,
        ratio: Ratio = "auto",
        threads: int | None = None,
        frames: int | None = None,
    ) -> None:
        self._teacher = on_cpu(teacher)
        self._size, self._ratio, self._threads = size, ratio, threads
        self.float_file = float_file
        self._cache_dir = data.cache_dir
        self._warmup = data.warmup if frames is None else 0
        frames = frames or HELD_OUT_VIDEO_FRAMES + self._warmup
        if teacher.mask is None:
            self._chunks = data.unscaled_clips(frames)
            self._chunks.find_people(make_teacher(scoring_copy(teacher)))
        else:
            data = data.with_eval_frames(frames)
            data.attach(make_teacher(teacher))
            if not data.evaluation_set.has_true_alpha:  # masks are stored with the float mattes
                data.add_references(make_teacher(teacher))
            self._chunks = data.evaluation_set
        self.clips = self._chunks.clips()
        self.all_clips = len(self._chunks.source)
        """Number of held-out clips, of which ``eval_clips`` may have left some out."""
        self._opened: dict[tuple[Backend | None, View], MatteFunction] = {}

    @cached_property
    def fingerprint(self) -> str:
        """Hash of all that files are compared with: the frames that play, and the float weights."""
        clips = [self._fingerprints[clip] for clip in self.clips]
        return short_hash({"clips": clips, "size": self._size, "ratio": self._ratio})

    @cached_property
    def _fingerprints(self) -> dict[Chunk, str]:
        # Folded, since a fit passes its teacher in that form, and a later release doesn't.
        folded = make_teacher(folded_copy(self._teacher))
        teacher = {"teacher": with_cache_key(folded, self._cache_dir).key}
        fingerprints = {}
        for clip in self.clips:
            frames = {"frames": self._chunks.fingerprint_of(clip), "plays": self._plays(clip)}
            fingerprints[clip] = short_hash(teacher | frames)
        return fingerprints

    def cache_path(self, clip: Chunk, view: View) -> Path:
        """Return the file that keeps the float model's mattes of a clip."""
        key: dict[str, object] = {"clip": self._fingerprints[clip], "view": view}
        key |= {"format": MATTES_FORMAT, "decoder": av.__version__}
        return self._cache_dir / "references" / "verdicts" / f"{short_hash(key)}.zip"

    def length_of(self, clip: Chunk) -> int:
        """Return the number of all frames of one of :attr:`clips`, played or not."""
        return self._chunks.source.num_frames(clip.clip)

    def name_of(self, clip: Chunk) -> str:
        """Return the name of one of :attr:`clips`."""
        return self._chunks.source.names[clip.clip]

    def group_by_view(
        self, files: Sequence[ExportedModel], clip: Chunk
    ) -> Iterator[tuple[View, list[ExportedModel]]]:
        """Yield the files that see a clip alike, and close the models that were open for others.

        On frames above full HD, each file is a group of its own, to bound the memory.
        """
        height, width = next(self._chunks.parts(clip)).src.shape[-2:]
        groups: dict[View, list[ExportedModel]] = {}
        for file in files:
            size = file.description["size"] or self._size or self._within_memory(height, width)
            view = View(size, file.choose_ratio(self._ratio, size))
            groups.setdefault(view, []).append(file)
        self._opened = {key: matte for key, matte in self._opened.items() if key[1] in groups}
        for view, group in groups.items():
            if math.prod(view.size) <= _FULL_HD:
                yield view, group
                continue
            for file in group:
                kept = (None, view), (file, view)
                self._opened = {key: matte for key, matte in self._opened.items() if key in kept}
                yield view, [file]

    def frames(self, clip: Chunk, view: View) -> Iterator[tuple[Frame, Tensor | None]]:
        """Yield each frame as the models take it, and its true alpha (1, H, W) if it has one.

        A clip that is shorter than the network's memory is repeated.
        """
        for _ in range(self._plays(clip)):
            for part in self._chunks.parts(clip):
                src = cover_crop_clip(frames_for(self._teacher, part), view.size)
                for number, frame in enumerate(to_bytes(src)):
                    yield frame, None if part.pha is None else part.pha[number]

    def _plays(self, clip: Chunk) -> int:
        return self._warmup // clip.stop + 1

    @cached_property
    def _float_model(self) -> Backend:
        return open_model(self.float_file or self._teacher)

    def start(self, model: Backend | None, view: View) -> Callable[[Frame], Mattes]:
        """Return a function that mattes the frames of one clip in order, and keeps the state.

        A ``model`` of None is the float model.
        """
        if (model, view) not in self._opened:
            backend = copy(model or self._float_model)
            if isinstance(backend, ExportedModel):
                backend.saves_memory = math.prod(view.size) > _FULL_HD
            self._opened[model, view] = backend.open(*view, "both", self._threads)
        matte, state = self._opened[model, view], None

        def matte_next(frame: Frame) -> Mattes:
            nonlocal state
            foreground, alpha, state = matte(frame, state)
            return Mattes(foreground, alpha)

        return matte_next

    def _within_memory(self, height: int, width: int) -> tuple[int, int]:
        """Return a frame size, scaled down to multiples of 16 if it has too many pixels."""
        if self._teacher.working_multiple is not None or height * width <= self._max_pixels:
            return height, width
        scale = math.sqrt(self._max_pixels / (height * width))
        return max(int(height * scale) // 16, 1) * 16, max(int(width * scale) // 16, 1) * 16

    @cached_property
    @torch.no_grad()
    def _max_pixels(self) -> int:
        """Number of pixels at which the float model's widest layer has ``_MAX_VALUES``."""
        network = self._teacher
        src = torch.zeros(1, frame_channels(network), *network.example_size)
        sizes = [src.numel()]

        def measure(layer: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
            sizes.extend(tensor.numel() for tensor in (*inputs[:1], output))

        with ExitStack() as contexts:
            contexts.enter_context(network.evaluating())
            for layer in network.modules():
                if isinstance(layer, nn.Conv2d | nn.ConvTranspose2d | nn.Linear):
                    contexts.enter_context(layer.register_forward_hook(measure))
            network.forward_frame(src, network.initial_state(src))
        pixels = math.prod(network.example_size)
        return max(pixels * _MAX_VALUES // max(sizes), pixels)


def to_bytes(src: Tensor) -> Frame:
    """Return frames, (T, C, H, W) in [0, 1], as (T, H, W, C) uint8."""
    return (src * 255).clamp_(0, 255).round_().byte().permute(0, 2, 3, 1).contiguous().numpy()

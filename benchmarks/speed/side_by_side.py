"""Models that matte the same frames in turn, so that a busy machine slows all alike."""

import time
from collections import defaultdict
from collections.abc import Hashable, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch

from benchmarks.common import measured
from ptq4vm.matting import MatteFunction
from ptq4vm.pipeline.clip_errors import ClipErrors, with_noise
from ptq4vm.results.camera_noise import noise_ratio
from ptq4vm.video import Frame, open_frames
from ptq4vm.video.folders import find_clips

Size = tuple[int, int]
_CALIBRATION_CLIPS, _CALIBRATION_FRAMES = 16, 2


class Score(NamedTuple):
    """Median CPU time of a frame, and errors in multiples of camera noise."""

    seconds: float
    difference: float
    worst: float
    flicker: float


def score(
    functions: Mapping[Any, MatteFunction], reference: Hashable, root: Path, size: Size, count: int
) -> dict[Any, Score]:
    """Compare models with the ``reference`` on the held-out clips that are large enough."""
    seconds: dict[Any, list[float]] = defaultdict(list)
    to_float: dict[Any, dict[str, dict[str, list[float]]]] = defaultdict(dict)
    noise = {}
    for path in find_clips(root / "held_out")[0]:
        if any(np.less(next(iter(open_frames(path))).shape[:2], size)):
            continue
        frames = read(path, size, count)
        alphas = matte(functions, frames, seconds)
        noisy_frames = np.stack([with_noise(frame, number) for number, frame in enumerate(frames)])
        noisy = matte({reference: functions[reference]}, noisy_frames, defaultdict(list))
        noise[path.name] = errors(noisy[reference], alphas[reference])
        for model, alpha in alphas.items():
            to_float[model][path.name] = errors(alpha, alphas[reference])
    if not noise:
        raise SystemExit(f"Expected videos of at least {size[1]}x{size[0]} in {root}/held_out.")

    scores = {}
    for model, curves in to_float.items():
        scores[model] = Score(
            seconds=float(np.median(seconds[model])),
            difference=measured(noise_ratio(curves, noise)),
            worst=max(noise_ratio(curves, {name: noise[name]}) or 0 for name in noise),
            flicker=measured(noise_ratio(curves, noise, "dtssd_to_float")),
        )
    return scores


def matte(
    functions: Mapping[Any, MatteFunction], frames: Frame, seconds: dict[Any, list[float]]
) -> dict[Any, Frame]:
    """Return each model's alpha, (T, H, W), and add the CPU time of each frame to ``seconds``."""
    alphas = defaultdict(list)
    states = dict.fromkeys(functions)
    for frame in frames:
        for model, function in functions.items():
            start = time.process_time()
            _, alpha, states[model] = function(frame, states[model])
            seconds[model].append(time.process_time() - start)
            alphas[model].append(alpha)
    return {model: np.stack(planes) for model, planes in alphas.items()}


def errors(alpha: Frame, reference: Frame) -> dict[str, list[float]]:
    """Return MAD and dtSSD in each frame of alpha, (T, H, W)."""
    clip = ClipErrors()
    for frame, target in zip(alpha, reference, strict=True):
        clip.compare(frame, target)
    return clip.curves


def calibration_clips(root: Path, size: Size) -> list[Frame]:
    """Return the clips on which the other tools calibrate."""
    paths = find_clips(root / "people", photographs=False)[0]
    chosen = paths[:: max(1, len(paths) // _CALIBRATION_CLIPS)]
    return [read(path, size, _CALIBRATION_FRAMES) for path in chosen]


def read(path: Path, size: Size, count: int) -> Frame:
    """Return the first frames of a clip at a size, with their proportions; edges fill the rest."""
    frames = []
    for frame in islice(open_frames(path), count):
        height, width = frame.shape[:2]
        scale = min(size[0] / height, size[1] / width)
        interpolation = cv2.INTER_AREA if scale < 0.5 else cv2.INTER_CUBIC
        scaled = cv2.resize(frame, None, fx=scale, fy=scale, interpolation=interpolation)
        above, beside = np.subtract(size, scaled.shape[:2])
        margins = ((above, 0), (beside // 2, beside - beside // 2), (0, 0))
        frames.append(np.pad(scaled, margins, "edge"))
    return np.stack(frames)


def as_tensor(frames: Frame) -> torch.Tensor:
    """Return (T, H, W, 3) bytes as (T, 3, H, W) in [0, 1]."""
    return torch.from_numpy(frames).permute(0, 3, 1, 2) / 255

"""Live matting, and what a smaller working size costs and gains; `speed.py` calls it."""

import re
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import cv2
import numpy as np
from clips import read_footage, write_clip
from common import CONSOLE, markdown

from ptq4vm.matting import MatteFunction, live, open_model
from ptq4vm.video import Frame, open_frames

SIZE = (720, 1280)
SIDES = (512, 384, 320, 256, 192)
BACKGROUNDS = ("blur", "green")


def time_live(args: Namespace) -> str:
    """Return the table of `matte --live`, with a video of 30 frames a second and no window."""
    with TemporaryDirectory() as folder:
        clip = write_clip(Path(folder, "camera.mp4"), read_footage(args.videos)[0], SIZE, 94, 30)
        body = [_play(clip, background, args) for background in BACKGROUNDS]
    headings = ["background", "frames a second", "in the slowest second", "delay of 95 %, ms"]
    return markdown([*headings, "working sizes"], body)


def _play(clip: Path, background: str, args: Namespace) -> list[str]:
    """Matte a video as a camera, print the status lines, and return a row of the table."""

    @contextmanager
    def no_window(size: tuple[int, int]) -> Iterator[Callable[[Frame], bool]]:
        end = time.monotonic() + args.seconds
        yield lambda frame: time.monotonic() < end

    lines: list[str] = []
    watching = patch.object(live._Meter, "add", autospec=True, side_effect=live._Meter.add)
    with patch.dict(live._SCREENS, window=no_window), watching as add:
        live.matte_live(
            args.model, str(clip), background=background, threads=args.threads, status=lines.append
        )
    CONSOLE.print(*lines, sep="\n")
    times, delays = np.transpose([call.args[1:] for call in add.call_args_list])
    rate = (len(times) - 1) / (times[-1] - times[0])
    slowest = min(int(line.split()[0]) for line in lines)
    sides = [side for side, _ in groupby(re.findall(r"working at (\d+)", " ".join(lines)))]
    delay = 1000 * np.percentile(delays, 95)
    return [background, f"{rate:.0f}", str(slowest), f"{delay:.0f}", ", ".join(sides)]


def time_working_sizes(args: Namespace) -> str:
    """Return the table of time and error of alpha by working size, at 1280x720 on one thread."""
    reference = f"float, {SIDES[0]}"
    functions = {reference: _open("rvm_mobilenetv3", SIDES[0])}
    functions |= {f"quantized, {side}": _open(args.model, side) for side in SIDES}
    seconds: dict[str, list[float]] = {name: [] for name in functions}

    def matte(frames: list[Frame]) -> dict[str, Frame]:
        """Return each model's alpha. The models take turns, so that noise affects all alike."""
        alphas: dict[str, list[Frame]] = {name: [] for name in functions}
        states = dict.fromkeys(functions)
        for frame in map(_fit, frames):
            for name, function in functions.items():
                start = time.thread_time()
                _, alpha, states[name] = function(frame, states[name])
                seconds[name].append(time.thread_time() - start)
                alphas[name].append(alpha)
        return {name: np.stack(planes) for name, planes in alphas.items()}

    to_float, to_truth = [], []
    for frames in read_footage(args.videos):
        alphas = matte(frames)
        to_float.append([_mad(alpha, alphas[reference]) for alpha in alphas.values()])
    for folder in sorted(args.truth.rglob("com")) if args.truth else ():
        truth = np.stack([_fit(frame)[..., 0] for frame in open_frames(folder.with_name("pha"))])
        to_truth.append([_mad(alpha, truth) for alpha in matte([*open_frames(folder)]).values()])

    milliseconds = np.array([1000 * np.median(times) for times in seconds.values()])
    columns = {
        "model, working size": [*functions],
        "ms per frame": [f"{value:.0f}" for value in milliseconds],
        "times as fast": [f"{value:.1f}" for value in milliseconds[0] / milliseconds],
        "MAD to float ×10³": [f"{value:.1f}" for value in np.mean(to_float, 0)],
    }
    if to_truth:
        columns["MAD to true alpha ×10³"] = [f"{value:.1f}" for value in np.mean(to_truth, 0)]
    return markdown([*columns], [*zip(*columns.values(), strict=True)])


def _open(model: str, side: int) -> MatteFunction:
    return open_model(model, device="cpu").open(SIZE, side / max(SIZE), "alpha", threads=1)


def _fit(frame: Frame) -> Frame:
    """Return the frame at 1280x720, with its proportions; its edges fill the rest."""
    height, width = frame.shape[:2]
    scale = min(SIZE[0] / height, SIZE[1] / width)
    scaled = cv2.resize(frame, None, fx=scale, fy=scale, interpolation=cv2.INTER_CUBIC)
    above, beside = np.subtract(SIZE, scaled.shape[:2])
    margins = ((above, 0), (beside // 2, beside - beside // 2), (0, 0))
    return np.pad(scaled, margins, "edge")


def _mad(alpha: Frame, reference: Frame) -> float:
    return float(1000 / 255 * np.abs(alpha.astype(np.int16) - reference).mean())

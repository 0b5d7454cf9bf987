"""Time and memory of commands on clips, in processes of their own; `speed.py` calls it."""

import json
import os
import shutil
import subprocess
import sys
from argparse import Namespace
from collections.abc import Sequence
from fractions import Fraction
from itertools import cycle, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import av
import cv2
import numpy as np
from common import CONSOLE, markdown, to_and_fro
from gpu_speed import make_frames

from ptq4vm.graph import load_model
from ptq4vm.models import fetch_weights
from ptq4vm.utils.files import cache_folder
from ptq4vm.video import open_frames, open_writer
from ptq4vm.video.frames import Frame

PROGRAM = (sys.executable, "-m", "ptq4vm")
MATTE = (*PROGRAM, "matte")
FOLDER_SIZE = (1080, 1920)
"""Height and width of the clips of a folder."""
MATTED = {
    "2 frames, 1280×720": (2, (720, 1280)),
    "40 frames, 1600×900": (40, (900, 1600)),
    "109 frames, 1920×1080": (109, (1080, 1920)),
}
"""Number, height and width of the frames that `ptq4vm matte` is timed with."""
ROUNDS = 3
"""Runs of each program, in turn; the one with the least time counts."""
FOOTAGE = {
    "two clips of 4 s": (2, 1, (720, 1280)),
    "two films of 20 min": (2, 300, (720, 1280)),
    "20 clips of 4 s": (20, 1, (128, 224)),
    "1,000 clips of 4 s": (1000, 1, (128, 224)),
}
"""Number of videos, how often each plays its 100 frames, and their height and width."""

# This process has used memory, which the system would count as that of its children.
_MEASURE = """\
import json, resource, subprocess, sys, time
begin = time.perf_counter()
status = subprocess.run(sys.argv[1:], stdout=sys.stderr).returncode
seconds, used = time.perf_counter() - begin, resource.getrusage(resource.RUSAGE_CHILDREN)
unit = 1 if sys.platform == "darwin" else 1024
print(json.dumps([used.ru_utime + used.ru_stime, seconds, used.ru_maxrss * unit / 1e9]))
sys.exit(status)
"""


class Cost(NamedTuple):
    """What a process has taken."""

    cpu_seconds: float
    seconds: float
    peak_gb: float


def measure_process(command: Sequence[str], cache: Path) -> Cost:
    """Run a command with a cache folder of its own, and return what it has taken.

    Raises:
        SystemExit: It failed; the message ends with its last line.
    """
    CONSOLE.print(*command[3:], soft_wrap=True, markup=False)
    done = subprocess.run(
        [sys.executable, "-c", _MEASURE, *command],
        env={**os.environ, "PTQ4VM_CACHE": str(cache)}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    if done.returncode:
        *_, last = done.stderr.strip().splitlines() or [""]
        raise SystemExit(f"{' '.join(command)} failed with status {done.returncode}: {last}")
    return Cost(*json.loads(done.stdout))


def time_folder(args: Namespace) -> str:
    """Return the table of a folder of clips: in PyTorch, one by one, and together."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        cache = fresh_cache(folder)
        clips = folder / "clips"
        paths = [clips / f"{number}.mp4" for number in range(2)]
        for path, frames in zip(paths, cycle(read_footage(args.videos)), strict=False):
            write_clip(path, frames, FOLDER_SIZE, args.frames)
        alone = [[str(path), "--alpha", f"{folder}/{path.name}"] for path in paths]
        together = [str(clips), "--alpha", f"{folder}/alphas/"]
        ours = ["--model", args.model]
        bits = getattr(load_model(args.model).qconfig, "bits", "float")
        ways = {
            "float in PyTorch, one by one": [[*words, "--runtime", "pytorch"] for words in alone],
            f"{bits} in OpenVINO, one by one": [[*words, *ours] for words in alone],
            f"{bits} in OpenVINO, together": [[*together, *ours]],
        }
        measure_process([*MATTE, *alone[0], *ours], cache)  # exports it
        count = len(paths) * args.frames
        body = []
        for title, jobs in ways.items():
            costs = [measure_process([*MATTE, *words], cache) for words in jobs]
            seconds = sum(cost.seconds for cost in costs)
            cpu_seconds = sum(cost.cpu_seconds for cost in costs)
            body.append([title, f"{seconds:.1f}", f"{cpu_seconds:.1f}", f"{count / seconds:.2f}"])
    return markdown(["two clips of 1920×1080", "seconds", "CPU seconds", "frames a second"], body)


def time_matting(args: Namespace) -> str:
    """Return the table of `ptq4vm matte` next to a script that does only what it must."""
    frames = read_footage(args.videos)[0]
    bits = getattr(load_model(args.model).qconfig, "bits", "float")
    body = []
    for title, (count, size) in MATTED.items():
        with TemporaryDirectory() as name:
            folder = Path(name)
            cache = fresh_cache(folder)
            clip = str(write_clip(folder / "clip.mp4", frames, size, count))
            alpha = f"{folder}/alpha.mp4"
            fixed = f"{folder}/fixed.onnx"
            options = ("--outputs", "alpha", "--frame_bits", "8", "--out", fixed)
            shape = f"{size[0]}x{size[1]}"
            measure_process([*PROGRAM, "export", args.model, "--size", shape, *options], cache)
            matte = [*MATTE, clip, "--alpha", alpha, "--model"]
            script = [sys.executable, str(Path(__file__).with_name("lean_matte.py"))]
            # Exported once for all sizes; the next clip is the first one of its own size.
            small = str(write_clip(folder / "small.mp4", frames, (144, 256), 2))
            for model in (args.model, "rvm_mobilenetv3"):
                measure_process([*MATTE, small, "--alpha", alpha, "--model", model], cache)
            unused = shutil.copytree(cache, folder / "unused")
            first = f"{bits}, first clip of the size"
            ways = {
                "script": [*script, fixed, clip, alpha],
                first: [*matte, args.model],
                bits: [*matte, args.model],
                "float": [*matte, "rvm_mobilenetv3"],
                "float in PyTorch": [*matte, "rvm_mobilenetv3", "--runtime", "pytorch"],
            }
            rounds: dict[str, list[Cost]] = {way: [] for way in ways}
            for number in range(ROUNDS):
                # No model in this cache was compiled for the size.
                new_cache = shutil.copytree(unused, folder / f"unused_{number}")
                for way, words in ways.items():
                    cost = measure_process(words, new_cache if way == first else cache)
                    rounds[way].append(cost)
        costs = {way: min(costs_of_way) for way, costs_of_way in rounds.items()}
        for way, cost in costs.items():
            seconds = f"{cost.cpu_seconds:.1f}"
            ratio = f"{cost.cpu_seconds / costs['script'].cpu_seconds:.2f}"
            megabytes = f"{1000 * cost.peak_gb:.0f}"
            body.append([title, way, seconds, ratio, megabytes])
    return markdown(["clip", "by", "CPU seconds", "to the script", "peak MB"], body, names=2)


def time_calibration(args: Namespace) -> str:
    """Return the table of `quantize` on little and on much footage, with one step a block."""
    frames = read_footage(args.videos)[0]
    body = []
    for title, (count, repeats, size) in FOOTAGE.items():
        with TemporaryDirectory() as name:
            folder = Path(name)
            for number in range(count):
                # Moved, so that the content of no video is in the cache already.
                moved = [np.roll(frame, number, 1) for frame in frames]
                clip = write_clip(folder / "clip.mp4", moved, size, 100)
                repeat_video(clip, folder / f"footage/{number:04d}.mp4", repeats)
            command = (*PROGRAM, "quantize", "rvm_mobilenetv3", "--data", f"{folder}/footage")
            options = ("--recipe", "quick", "--block_steps", "1", "--output", f"{folder}/run")
            cost = measure_process([*command, *options], fresh_cache(folder))
        body.append([title, f"{size[1]}×{size[0]}", f"{cost.seconds:.0f}", f"{cost.peak_gb:.1f}"])
    return markdown(["footage", "size", "seconds", "peak GB"], body, names=2)


def repeat_video(source: Path, path: Path, times: int) -> None:
    """Write a video that plays another one several times, without encoding it again."""
    path.parent.mkdir(exist_ok=True)
    with av.open(str(path), "w") as target:
        for round_number in range(times):
            with av.open(str(source)) as container:
                stream = container.streams.video[0]
                if round_number == 0:
                    output = target.add_stream_from_template(stream)
                earlier = round_number * (stream.duration or 0)
                for packet in container.demux(stream):
                    if packet.pts is not None and packet.dts is not None:
                        packet.pts += earlier
                        packet.dts += earlier
                        packet.stream = output
                        target.mux(packet)


def fresh_cache(folder: Path) -> Path:
    """Return a new cache that has the official weights, but no graphs."""
    weights = fetch_weights("rvm_mobilenetv3")
    path = folder / "cache" / weights.relative_to(cache_folder())
    path.parent.mkdir(parents=True)
    shutil.copy(weights, path)
    return folder / "cache"


def read_footage(videos: Sequence[Path]) -> list[list[Frame]]:
    """Return the first frames of each video, or built-in ones."""
    return [list(islice(open_frames(path), 48)) for path in videos] or [make_frames(270, 480)]


def write_clip(
    path: Path, frames: Sequence[Frame], size: tuple[int, int], count: int, rate: int = 25
) -> Path:
    """Write a video of so many frames, which are enlarged and played to and fro."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open_writer(path, size, Fraction(rate)) as writer:
        for frame in to_and_fro(frames, count):
            writer.write(cv2.resize(frame, size[::-1], interpolation=cv2.INTER_CUBIC))
    return path

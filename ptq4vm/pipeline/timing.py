"""Time the files of a run, and its float model on a GPU."""

import time
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from ptq4vm.data.sources.base import Progress
from ptq4vm.deploy import Speed, measure_speed
from ptq4vm.deploy.backends import PyTorchBackend
from ptq4vm.graph import network_cost
from ptq4vm.models.base import MattingModel, frame_channels
from ptq4vm.models.devices import find_gpu_problem
from ptq4vm.results.rows import read_speeds, write_speeds
from ptq4vm.results.verdict import Timing
from ptq4vm.utils.files import read_json
from ptq4vm.utils.overwrite import is_recorded, recorded_write, require_replaceable

_HD = (720, 1280)
_ROUNDS = 30
"""Timed frames per model."""
_WARM_UP = 5
"""Untimed warm-up frames, during which the GPU selects its kernels."""


def choose_size(model: MattingModel, calibrated: tuple[int, int]) -> tuple[int, int]:
    """Return the frame size for which speed is measured by default.

    Args:
        model: float model. If it doesn't downsample frames, HD frames may not fit in memory.
        calibrated: height and width of the calibration clips.
    """
    return model.fixed_size or (calibrated if model.working_multiple is None else _HD)


def time_files(
    runtimes: Mapping[Path, str], size: tuple[int, int], progress: Progress
) -> list[Speed]:
    """Time exported files in turns, each in its runtime."""
    paths = {f"{path}@{runtime}": str(path) for path, runtime in runtimes.items()}
    speeds = measure_speed(
        list(paths),
        *size,
        rounds=_ROUNDS,
        progress=lambda done, total: progress(done, total, "measuring speed"),
        bfloat16=True,
    )
    return [replace(speed, model=paths[speed.model]) for speed in speeds]


def add_speeds(path: Path, speeds: Sequence[Speed], size: tuple[int, int]) -> None:
    """Add speeds to the earlier ones at this size. A file that is timed again keeps its place."""
    meta = {"size": f"{size[0]}x{size[1]}", "rounds": _ROUNDS}
    earlier = read_speeds(path) if is_recorded(path) and read_json(path)["meta"] == meta else []
    # Named as in the run, BITS/FILE, since the file gets shared.
    earlier, speeds = ([_without_run(speed) for speed in each] for each in (earlier, speeds))
    names = {speed.model for speed in speeds}
    merged = [speed for speed in earlier if speed.model not in names] + [*speeds]
    order = [speed.model for speed in (*earlier, *speeds)]  # tables compare with the first
    merged.sort(key=lambda speed: order.index(speed.model))
    require_replaceable([path])
    with recorded_write(path) as part:
        write_speeds(part, merged, meta)


def _without_run(speed: Speed) -> Speed:
    return replace(speed, model=Path(*Path(speed.model).parts[-2:]).as_posix())


def time_on_gpu(model: MattingModel, name: Path, size: tuple[int, int]) -> list[Speed]:
    """Measure the speed of a float model on the GPU, as `ptq4vm matte` runs it there.

    Args:
        model: float model; it isn't moved.
        name: name of the result.
        size: height and width of the frames.

    Returns:
        A list with one result; empty if no GPU is usable or the GPU runs out of memory.
    """
    if not torch.cuda.is_available() or find_gpu_problem():
        return []
    device = torch.device("cuda", torch.cuda.current_device())
    torch.cuda.reset_peak_memory_stats(device)  # discard the peak of the last fit
    frame = np.random.default_rng(0).integers(0, 256, (*size, frame_channels(model)), np.uint8)
    seconds = []
    state = None
    try:
        backend = PyTorchBackend(deepcopy(model).to(device))
        matte = backend.open(size)
        for _ in range(_WARM_UP + _ROUNDS):
            start = time.perf_counter()
            _, _, state = matte(frame, state)  # returns arrays, so the GPU has finished
            seconds.append(time.perf_counter() - start)
    except torch.OutOfMemoryError:
        return []
    median, p90 = 1e3 * np.percentile(seconds[_WARM_UP:], [50, 90])
    speed = Speed(
        model=str(name),
        bits="W32A32",
        runtime=f"pytorch on {backend.device}",
        layers="",
        size_mb=network_cost(model, *size).size_mb,
        median_ms=float(median),
        p90_ms=float(p90),
        fps=1e3 / float(median),
        memory_mb=torch.cuda.max_memory_allocated(device) / 1e6,
    )
    return [speed]


def timing_of(
    speeds: Sequence[Speed], file: Path, twin: Path, size: tuple[int, int] | None
) -> Timing | None:
    """Return the time of a file next to its float twin's fastest; None if one wasn't measured."""
    own = [speed for speed in speeds if Path(speed.model) == file]
    of_twin = [speed for speed in speeds if Path(speed.model) == twin]
    if not own or not of_twin:
        return None
    fastest = min(of_twin, key=lambda speed: speed.median_ms)
    spread = None
    if own[0].rounds_ms and fastest.rounds_ms:
        # The two times of a round share the load that the machine had at that moment.
        low, high = np.percentile(np.divide(fastest.rounds_ms, own[0].rounds_ms), [25, 75])
        spread = float(low), float(high)
    return Timing(
        size=size,
        runtime=own[0].runtime,
        ms=own[0].median_ms,
        float_ms=fastest.median_ms,
        float_precision=fastest.precision,
        float_mb=fastest.size_mb,
        float32_ms=of_twin[0].median_ms,  # `measure_speed` lists bfloat16 last
        spread=spread,
    )

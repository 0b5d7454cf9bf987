"""`ptq4vm benchmark`. It imports PyTorch only when it runs, so that help appears at once."""

import platform
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

from ptq4vm.matting.runtimes.model import Ratio
from ptq4vm.parsing.options import command, console, parse_size
from ptq4vm.pipeline.report.run_files import run_files
from ptq4vm.utils.files import require_writable
from ptq4vm.utils.overwrite import check_output, recorded_write, require_not_inputs
from ptq4vm.utils.progress import WorkBar


@command
def run_benchmark(
    *models: str,
    size: str,
    downsample_ratio: Ratio = "auto",
    rounds: int = 30,
    threads: int | None = None,
    device: str = "cpu",
    network: str = "rvm_mobilenetv3",
    json: Path | None = None,
    overwrite: bool = False,
) -> None:
    """Measure the speed and memory of models on random frames.

    The models take turns, each in its own process, so that ratios are reliable on a busy machine.
    If the CPU has bfloat16, float models in OpenVINO are timed in that precision too.

    Args:
        models: names, run folders, checkpoints, weights files or exported models, each optionally
            with a runtime: model.onnx@onnxruntime, or runs/quick@pytorch for the simulation of
            quantization; ratios are relative to the first, at its faster precision
        size: height x width of the frames in pixels, e.g. 288x512
        downsample_ratio: fraction of the frame size at which the body of the model works, in
            (0, 1]; auto: its longer side becomes 512 pixels, as the authors of RVM advise
        rounds: number of measurements of each model
        threads: threads of each model; by default all cores
        device: device of models in PyTorch, e.g. cuda; exported models run on the CPU
        network: architecture of a file of float weights
        json: write the results to this file
        overwrite: replace that file even if ptq4vm didn't write it
    """
    settings: dict[str, Any] = {
        "downsample_ratio": downsample_ratio,
        "rounds": rounds,
        "threads": threads,
        "device": device,
    }
    height, width = parse_size(size)

    from ptq4vm.deploy import measure_speed
    from ptq4vm.pipeline.report.private_paths import PathShortener
    from ptq4vm.pipeline.report.tables import render_cells, speed_cells
    from ptq4vm.results.rows import write_speeds

    if json is not None:
        paths = [*models, *(model.rpartition("@")[0] or model for model in models)]
        require_not_inputs([json], chain.from_iterable(map(run_files, paths)))
        require_writable(json)
        check_output(json, overwrite)

    with WorkBar(console=console) as bar:
        bar(0, rounds, "loading")
        speeds = measure_speed(
            models,
            height,
            width,
            **settings,
            network=network,
            progress=lambda done, total: bar(done, total, "timing"),
            bfloat16=True,
        )
    render_cells(speed_cells(speeds), console)
    if json is not None:
        shorten = PathShortener([speed.model for speed in speeds])
        speeds = [replace(speed, model=shorten(speed.model)) for speed in speeds]
        with recorded_write(json, overwrite) as part:
            write_speeds(part, speeds, {"size": size, **settings, "machine": platform.machine()})

"""Command `ptq4vm matte`."""

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.clip import ClipResult
from ptq4vm.matting.jobs import MatteSettings, matte_clips, name_outputs
from ptq4vm.matting.live import Screen, matte_live
from ptq4vm.matting.opening import RuntimeName, open_model
from ptq4vm.matting.outputs import MatteOutputs
from ptq4vm.matting.runtimes.model import Backend, Precision, Ratio
from ptq4vm.parsing.options import command, console, parse_size
from ptq4vm.utils.progress import Bar
from ptq4vm.video.cuts import CutList
from ptq4vm.video.videos import open_frames


@command
def run_matte(
    *input: Path,
    live: bool = False,
    screen: Screen = "window",
    size: str | None = None,
    model: str = "rvm_mobilenetv3",
    network: str = "rvm_mobilenetv3",
    cuts: str = "auto",
    downsample_ratio: Ratio = "auto",
    strict: bool = False,
    device: str | None = None,
    runtime: RuntimeName | None = None,
    threads: int | None = None,
    streams: int | None = None,
    precision: Precision | None = None,
    mask: Path | None = None,
    working_size: int | None = None,
    overwrite: bool = False,
    **outputs: Any,
) -> None:
    """Compute the mattes of videos, folders of frames or images.

    For several clips, --alpha and the other outputs are folders. Rerun the same command to resume
    after an interruption.

    Args:
        input: video files, folders of videos or of frames, or images; a camera with --live
        live: matte a live camera, e.g. 0 or /dev/video0. Press Ctrl-C to stop
        screen: with --live: window, or camera for a virtual camera that other programs read
        size: with --live: height x width of the camera's frames, e.g. 480x640
        model: name, run folder, checkpoint, weights file or exported model
        network: architecture of a file of float weights
        cuts: cuts between shots, which reset the model's state: auto, off, a file with a frame
            number (from 0) or a time (12.5, 1:02.5) per line, or a PySceneDetect scene list
        downsample_ratio: fraction of the frame size at which the body of the model works, in
            (0, 1]; auto: its longer side becomes 512 pixels, as the authors of RVM advise
        strict: stop at a damaged frame instead of repeating the previous one
        device: cpu, cuda, ...; by default a GPU if there is one, and the CPU for a quantized model
        runtime: openvino, onnxruntime, or pytorch, which simulates quantization; by default the
            fastest
        threads: maximum number of threads; by default all cores
        streams: number of clips, or parts of long clips, to matte in parallel; by default one per
            thread, memory permitting. Each takes about 0.5 GB at 1920x1080, and 1.5 GB at 3840x2160
        precision: float32 or float16, for a float model in PyTorch; by default float16 on a GPU if
            the difference can't be seen
        mask: white-on-black mask of the people, for a model that tracks or refines a mask: an image
            for the first frame, or a video or image folder with one mask per frame
        working_size: longer side in pixels at which the body of the model works, in place of a
            ratio: 320 is faster than the usual 512, and less sharp
        overwrite: replace files that ptq4vm didn't write
    """
    files = MatteOutputs(overwrite=overwrite, **outputs)
    if Path(files.background).exists():
        files = replace(files, background=Path(files.background))
    if live:
        if files.paths or cuts != "auto" or strict or mask is not None or len(input) > 1:
            raise PTQ4VMError(
                "--live takes a single camera and can't be combined with output files, --cuts, "
                "--mask or --strict."
            )
        backend = open_model(model, network, runtime, device, precision)
        frame_size = None if size is None else parse_size(size)
        _matte_camera(
            backend,
            str(input[0]),
            screen,
            files,
            downsample_ratio,
            frame_size,
            threads,
            working_size,
        )
        return
    if size is not None:
        raise PTQ4VMError("--size is for --live. Mattes of a video have the size of its frames.")
    # Check the arguments first, since loading the model may take seconds.
    clips = name_outputs(input, files)
    first_source, first_outputs = clips[0]
    first_outputs.check(first_source)
    if cuts not in ("auto", "off"):
        CutList.read(Path(cuts))
    is_one = clips == [(input[0], files)]
    if is_one:
        open_frames(first_source, strict)
    settings = MatteSettings(
        downsample_ratio,
        cuts,
        strict,
        threads=threads,
        streams=streams,
        mask=mask,
        working_size=working_size,
    )
    with Bar(desc="matting", unit=" frames") as bar:

        def count(done: int, total: int | None) -> None:
            bar.total = total
            bar.update(done - bar.n)

        results = matte_clips(
            open_model(model, network, runtime, device, precision),
            clips,
            settings,
            count,
            _print_backend,
            keep=not is_one,
        )
        if all(result.error is None for result in results):
            # Complete the bar: the frame count of some videos was only an estimate.
            bar.total = bar.n
    if is_one and results[0].error is not None:
        raise results[0].error
    for result in results:
        _print_result(result, cuts if mask is None else "off", named=not is_one)
    if is_one:
        console.print(f"written     {', '.join(map(str, files.paths.values()))}", soft_wrap=True)
    if failed := sum(result.error is not None for result in results):
        raise PTQ4VMError(
            f"{failed} of {len(results)} clips failed (see above). Rerun the command to retry."
        )


def _print_backend(backend: Backend) -> None:
    console.print(f"device      {backend.device}, {backend.why}", soft_wrap=True)


def _print_result(result: ClipResult, cuts: str, named: bool) -> None:
    """Print a line for a clip, and its notes."""
    name = f"{result.source}: " if named else ""
    if result.error is not None:
        message = getattr(result.error, "details", result.error)
        console.print(f"{name}{message}", style="red", soft_wrap=True)
    elif result.report is None:
        console.print(f"{name}finished already", soft_wrap=True)
    else:
        count = len(result.report.cuts)
        shots = f", {count} cut{'s' * (count != 1)}" if cuts != "off" else ""
        detected = " found" if cuts == "auto" else ""
        console.print(f"{name}{result.report.frames} frames{shots}{detected}", soft_wrap=True)
    for note in result.notes:
        console.print(note, style="yellow", soft_wrap=True)


def _matte_camera(
    backend: Backend,
    camera: str,
    screen: Screen,
    files: MatteOutputs,
    ratio: Ratio,
    size: tuple[int, int] | None,
    threads: int | None,
    working_size: int | None,
) -> None:
    """Matte a camera until Ctrl-C, and print the number of frames per second."""
    done, start = 0, 0.0
    with Bar(desc="Starting", bar_format="{desc}. Press Ctrl-C to stop") as bar:

        def count(frames: int) -> None:
            nonlocal done, start
            done, start = frames, start or time.perf_counter()
            bar.n = frames

        with suppress(KeyboardInterrupt):
            matte_live(
                backend,
                camera,
                screen,
                background=files.background,
                downsample_ratio=ratio,
                progress=count,
                size=size,
                threads=threads,
                report=lambda _: _print_backend(backend),
                status=bar.set_description_str,
                working_size=working_size,
            )
        speed = (done - 1) / (time.perf_counter() - start) if done > 1 else 0.0
    console.print(f"{done} frames, {speed:.1f} frames per second")

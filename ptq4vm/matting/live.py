"""Matting of a live camera, to a window or a virtual camera."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from fractions import Fraction
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

from PIL import Image

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.opening import open_model
from ptq4vm.matting.outputs import BLUR, Matte, compositor
from ptq4vm.matting.prefetch import prefetch
from ptq4vm.matting.runtimes.model import ExportedModel, MatteFunction, Precision, Ratio, ratio_for
from ptq4vm.matting.steady import SteadyModel
from ptq4vm.video.camera import Camera
from ptq4vm.video.frames import Frame

Screen = Literal["window", "camera"]
"""Destination of live frames: a window, or a virtual camera for other programs."""
RATE = Fraction(30)
"""Frame rate of a virtual camera, and the highest rate that a model tries to keep up with."""


def matte_live(
    model: Any,
    device: str,
    screen: Screen = "window",
    background: str | Path = "green",
    downsample_ratio: Ratio = "auto",
    progress: Callable[[int], None] | None = None,
    size: tuple[int, int] | None = None,
    runtime: str | None = None,
    threads: int | None = None,
    report: Callable[[str], None] | None = None,
    precision: Precision | None = None,
    status: Callable[[str], None] | None = None,
    working_size: int | None = None,
) -> None:
    """Composite the frames of a camera over a background, until the window is closed.

    While the model computes, only the newest frame is kept, so that the delay doesn't grow. An
    exported model works at the largest size that keeps up with the camera, and at another one when
    the machine becomes busy or idle.

    Args:
        model: as for :func:`ptq4vm.matte_video`.
        device: camera as for :class:`~ptq4vm.video.camera.Camera`.
        screen: where the frames are shown.
        background: as in :class:`~ptq4vm.matting.MatteOutputs`.
        downsample_ratio: fixed fraction of the frame size at which the body of the model works;
            ``auto`` for the largest that keeps up.
        progress: callback, called with the number of frames shown after each frame.
        size: (height, width) of the frames; by default the model's fixed size, or else the camera's
            best size up to 720x1280.
        runtime: as in :class:`~ptq4vm.matting.MatteSettings`.
        threads: maximum number of threads; None for all cores.
        report: callback that receives a one-line description of the backend.
        precision: as in :class:`~ptq4vm.matting.MatteSettings`.
        status: callback that receives the rate, the delay and the working size, once a second.
        working_size: fixed longer side in pixels at which the body of the model works, in place of
            a ratio.

    Raises:
        PTQ4VMError: the camera gives no frames, or none of this size, the background can't be read,
            or there is no such screen.
    """
    backend = open_model(model, runtime=runtime, precision=precision)
    if backend.mask is not None:
        raise PTQ4VMError("This model takes a mask, which a camera doesn't have. Matte a video.")
    only_size = backend.description["size"] if isinstance(backend, ExportedModel) else None
    with closing(Camera(device, size or only_size)) as camera, ExitStack() as stack:
        if size is not None and size != (camera.height, camera.width):
            raise PTQ4VMError(
                f"{device} has no frames of {size[0]}x{size[1]}. The nearest are "
                f"{camera.height}x{camera.width}."
            )
        size = camera.height, camera.width
        show = stack.enter_context(_SCREENS[screen](size))
        composite = compositor(background, size, RATE)
        ratio = ratio_for(size, downsample_ratio, working_size)
        if hasattr(backend, "prepare"):  # a network that is exported on first use
            backend = backend.prepare(ratio, size)
        function: MatteFunction
        if ratio == "auto" and isinstance(backend, ExportedModel) and backend.takes_any_ratio:
            steady = SteadyModel(backend, size, threads, 1 / min(camera.rate, float(RATE)))
            function = stack.enter_context(closing(steady))
        else:
            # Over their own background, blurred, people can keep the colors of the frame.
            function = backend.open(size, ratio, "alpha" if background == BLUR else "both", threads)
        if report is not None:
            report(backend.why)
        # Camera, model and screen have a thread each, and pass on only their newest frame.
        mattes = prefetch(_matte_newest(function, camera), 1, drop=True)
        meter = _Meter()
        for done, (taken, matte) in enumerate(stack.enter_context(closing(mattes)), 1):
            if not show(composite(matte)):
                return
            now = time.perf_counter()
            if progress is not None:
                progress(done)
            if status is not None and (line := meter.add(now, now - taken)):
                if isinstance(function, SteadyModel):
                    line += f", working at {function.side} pixels"
                status(line)


def _matte_newest(function: MatteFunction, camera: Camera) -> Iterator[tuple[float, Matte]]:
    """Yield mattes of the newest frames, with each frame's arrival time."""
    start, state = time.perf_counter(), None
    timed = ((time.perf_counter(), frame) for frame in camera)
    with closing(prefetch(timed, 1, drop=True)) as frames:
        for taken, frame in frames:
            fgr, pha, state = function(frame, state)
            yield taken, Matte(frame, fgr, pha, time=Fraction(taken - start))


class _Meter:
    """Measures the frame rate and the 95th percentile of the delay, once a second."""

    def __init__(self) -> None:
        self._start: float | None = None
        self._delays: list[float] = []

    def add(self, now: float, delay: float) -> str:
        """Record a displayed frame. Return a status line once a second, else an empty string."""
        if self._start is None:
            self._start = now
            return ""
        self._delays.append(delay)
        if now - self._start < 1:
            return ""
        rate = len(self._delays) / (now - self._start)
        delay = sorted(self._delays)[int(0.95 * len(self._delays))]
        line = f"{rate:.0f} frames per second, {1000 * delay:.0f} ms delay"
        self._start, self._delays = now, []
        return line


@contextmanager
def _window(size: tuple[int, int]) -> Iterator[Callable[[Frame], bool]]:
    """Open a window; the function shows a frame and returns False once the window is closed."""
    tkinter = _imported("tkinter", "your system's package python3-tk")
    image_tk = import_module("PIL.ImageTk")
    try:
        root = tkinter.Tk()
    except tkinter.TclError as error:
        raise PTQ4VMError(
            f"There is no display for a window ({error}). Choose --screen camera."
        ) from error
    root.title("ptq4vm")
    picture = image_tk.PhotoImage("RGB", size[::-1])
    tkinter.Label(root, image=picture, borderwidth=0).pack()
    opened = [True]
    root.protocol("WM_DELETE_WINDOW", opened.clear)

    def show(frame: Frame) -> bool:
        picture.paste(Image.fromarray(frame))
        root.update()
        return bool(opened)

    try:
        yield show
    finally:
        root.destroy()


@contextmanager
def _virtual_camera(size: tuple[int, int]) -> Iterator[Callable[[Frame], bool]]:
    package = _imported("pyvirtualcam", 'pip install "ptq4vm[live]"')
    try:
        camera = package.Camera(size[1], size[0], float(RATE))
    except RuntimeError as error:
        raise PTQ4VMError(
            f"There is no virtual camera ({error}). Install v4l2loopback on Linux, OBS "
            "elsewhere, or choose --screen window."
        ) from error

    def show(frame: Frame) -> bool:
        camera.send(frame)
        return True

    with camera:
        yield show


_SCREENS = {"window": _window, "camera": _virtual_camera}


def _imported(name: str, remedy: str) -> Any:
    try:
        return import_module(name)
    except ImportError as error:
        raise PTQ4VMError(f"{name} isn't installed. Install {remedy}.") from error

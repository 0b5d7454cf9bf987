"""Rate and delay of live matting; `speed.py` calls it."""

import re
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np
from clips import read_footage, write_clip
from common import CONSOLE, markdown

from ptq4vm.matting import live
from ptq4vm.video import Frame

SIZE = (720, 1280)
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
    lines: list[str] = []

    @contextmanager
    def no_window(size: tuple[int, int]) -> Iterator[Callable[[Frame], bool]]:
        end = time.monotonic() + args.seconds
        # On a busy machine, the time may be up before a whole second is measured.
        yield lambda frame: time.monotonic() < end or not lines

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

"""Commands that are stopped by signals at random moments and restarted."""

import contextlib
import os
import random
import signal
import sys
import time
from collections import Counter
from fractions import Fraction

import numpy as np
import tiny
import torch
from jobs import SMALL, flags, write_recipe

import ptq4vm.cli.commands.matte
import ptq4vm.cli.commands.quantize  # noqa: F401  (imported before forking)
from ptq4vm import cli
from ptq4vm.matting import clip
from ptq4vm.utils import files
from ptq4vm.video.videos import open_writer

PARTS = ".alpha.mp4.parts"
STATUS = {signal.SIGINT: 130, signal.SIGTERM: 143, signal.SIGKILL: None}
RESULTS = {
    "quantize": ("w4a8/quantized.safetensors",),
    "matte": ("alpha.mp4", "frames/0000.png", "frames/0119.png"),
}  # fmt: skip


def arguments(command, folder, workers):
    root = folder.parent
    if command == "matte":
        line = f"matte {root}/clip --model {root}/tiny.safetensors --network tiny --device cpu"
        return f"{line} --alpha {folder}/alpha.mp4 --foreground {folder}/frames".split()
    job = {"network": "tiny", "model.weights": root / "tiny.safetensors", "output": folder,
           "bits": "W4A8", "recipe": root / "recipe.yaml", "data": "builtin",
           "data.steps_per_epoch": 50, "trainer.accelerator": "cpu",
           "model.keep_better_start": False}  # fmt: skip
    data = {**SMALL, "num_sequences": 3, "seq_length": 3, "eval_frames": 3, "num_workers": workers}
    data["cache_dir"] = folder.with_name(folder.name + "-cache")
    return ["quantize", *flags(**job), *flags("data.", **data)]


def start(command, folder, log, workers=0):
    """Start a command in a forked process, which avoids importing again."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            os.dup2(log, 1)
            os.dup2(log, 2)
            try:
                sys.argv[1:] = arguments(command, folder, workers)
                status = cli.main()
            except KeyboardInterrupt:  # outside of cli.main's handler
                status = 130
            with contextlib.suppress(KeyboardInterrupt):
                files._remove_made()  # as at the end of an interpreter
        finally:
            os._exit(status)
    return child


def wait(child, seconds):
    """Return the exit status in shell convention, or None if the child still runs."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        done, status = os.waitpid(child, os.WNOHANG)
        if done:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
        time.sleep(0.01)
    return None


def left_behind(folder, stopped=True):
    """Return names of temporary files; the finished parts of a film stay where it was stopped."""
    cache = folder.with_name(folder.name + "-cache")
    names = [path.name for path in (*folder.rglob("*"), *cache.rglob("*"))]
    names = [name for name in names if name != ".ptq4vm.sha256"]  # the record of written files
    if stopped:
        names = [name for name in names if name != PARTS]
    return [name for name in names if ".part" in name or name.startswith((".", "activations"))]


def results(command, folder):
    return {name: (folder / name).read_bytes() for name in RESULTS[command]}


def stop_often(command, root, stops, draw, log):
    """Run the command until it was stopped `stops` times; return the counts of outcomes.

    Each start uses a random number of loader processes; the undisturbed one uses none.
    """
    began = time.monotonic()
    if wait(start(command, root / "whole", log), 300) != 0:
        sys.exit(f"the undisturbed {command} failed")
    span = time.monotonic() - began
    expected = results(command, root / "whole")
    counts = Counter()
    number = 0
    while True:
        folder = root / f"stopped{number}"
        last = counts.total() >= stops
        killed = left_behind(folder)  # which the next process that writes removes
        child = start(command, folder, log, draw.randrange(3))
        status = wait(child, 300 if last else draw.uniform(0.0, 0.9 * span))
        if status is None and last:
            sys.exit(f"the last {command} takes too long")
        if status is None:
            sent = draw.choice(list(STATUS))
            os.kill(child, sent)
            status = wait(child, 60)
            if status is None:
                os.kill(child, signal.SIGKILL)
                sys.exit(f"{command} in {folder} did not end by {sent.name}")
            counts[f"{sent.name}-{status}"] += 1
            left = [name for name in left_behind(folder) if name not in killed]
            if sent != signal.SIGKILL and left:
                sys.exit(f"{command} in {folder} left {left} behind after {sent.name}")
            if status not in (0, 128 + sent):
                sys.exit(f"{command} in {folder} ended with status {status} by {sent.name}")
        if status == 0:
            if results(command, folder) != expected:
                sys.exit(f"{folder} differs from the undisturbed {command}")
            if left := left_behind(folder, stopped=False):
                sys.exit(f"{command} in {folder} left {left} behind at its end")
            number += 1
            if last:
                return {"finished": number, **counts}
        elif last:
            sys.exit(f"the last {command} ended with status {status}")


def main(folder, stops, seed):
    torch.set_num_threads(1)
    clip.PART = 25  # a fifth of the frames
    draw = random.Random(seed)
    for command in RESULTS:
        root = folder / command
        root.mkdir()
        tiny.save_weights(root / "tiny.safetensors")
        write_recipe(root / "recipe.yaml")
        if command == "matte":
            frames = np.random.default_rng(0).integers(0, 255, (120, 96, 128, 3), np.uint8)
            with open_writer(root / "clip", (96, 128), Fraction(25)) as writer:
                for frame in frames:
                    writer.write(frame)
        log = os.open(root / "log.txt", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
        print(command, stop_often(command, root, stops, draw, log), flush=True)  # noqa: T201

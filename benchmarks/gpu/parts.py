"""Parts of `make gpu`: commands of ptq4vm as users type them, shortened, and how they are run."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import lightning.pytorch as L
import torch

from benchmarks.common import QUANTIZE
from ptq4vm.models import weights_checksum
from ptq4vm.recipes import list_recipes
from ptq4vm.utils import distributed

CONFIGS = Path(__file__).parents[2] / "lightning_configs"
PTQ4VM = ("-m", "ptq4vm")
SHORT = (
    "--data.num_sequences=2",
    "--data.steps_per_epoch=1",
    "--data.batch_size=1",
    "--data.eval_clips=1",
    "--data.eval_frames=4",
)
"""Settings of a run in which each epoch takes one step."""


ROWS = "rows.json"
"""File in a part's folder with its rows of the table."""
FAILURE = "This process fails on purpose at "
"""Message of :class:`Failing`; the time follows."""


class Part(NamedTuple):
    """Commands that run one after the other, also after one that was killed."""

    commands: Sequence[Sequence[str]]
    """Arguments of Python."""
    gpus: int = 1
    """Number of GPUs that it needs."""
    limit: float = 240
    """Seconds after which it is taken to hang."""


class EqualRanks(L.Callback):
    """Callback that compares the networks with which the processes of a fit end, bit for bit."""

    def on_fit_end(self, trainer: L.Trainer, pl_module: Any) -> None:  # noqa: D102
        checksums = distributed.gather(weights_checksum(pl_module.network))
        if len(checksums) < 2 or len({*checksums}) > 1:
            raise RuntimeError(f"Expected several processes with one network, got {checksums}")


class FullCard(L.Callback):
    """Callback that occupies half of a GPU's memory, so that all activations go to disk."""

    def setup(self, trainer: L.Trainer, pl_module: L.LightningModule, stage: str) -> None:  # noqa: D102
        device = trainer.strategy.root_device
        free, total = torch.cuda.mem_get_info(device)
        if free > total // 2:
            self.ballast = torch.empty(free - total // 2, dtype=torch.uint8, device=device)


class Failing(L.Callback):
    """Callback that lets the second process of a run fail in its first step."""

    def on_train_batch_start(self, trainer: L.Trainer, *_: Any) -> None:  # noqa: D102
        if trainer.global_rank == 1:
            raise RuntimeError(f"{FAILURE}{time.time()} s")


class KilledOnce(L.Callback):
    """Callback that kills the first start of a run in the second block."""

    def on_train_epoch_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:  # noqa: D102
        mark = Path(trainer.default_root_dir, "killed")
        if trainer.current_epoch == 1 and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def callbacks(*kinds: type[L.Callback]) -> str:
    """Return the option that gives a command these callbacks."""
    paths = ", ".join(f"{kind.__module__}.{kind.__name__}" for kind in kinds)
    return f"--trainer.callbacks=[{paths}]"


def list_parts(
    output: Path, sizes: Sequence[str], network: str, weights: str, of_fits: Sequence[str] = ()
) -> dict[str, Part]:
    """Return all parts by name, in order.

    Each writes to a folder of its name in ``output``, where `clip.mp4` has to be. ``of_fits``
    are options of `benchmarks.gpu.fits`.
    """
    named = (f"--network={network}", f"--weights={weights}")

    def speed(size: str) -> Part:
        results = output / f"speed-{size}" / ROWS
        return Part(
            [("-m", "benchmarks.gpu.speed", f"--size={size}", f"--output={results}", *named)]
        )

    def quantize(recipe: str, folder: str, *options: str) -> tuple[str, ...]:
        model = (network, f"--model.weights={weights}", f"--recipe={recipe}")
        device = ("--trainer.accelerator=gpu", "--trainer.devices=1")
        return (*QUANTIZE, *model, f"--output={output / folder}", *device, *options)

    recipes = sorted(list_recipes().keys() - {"paper"})  # which takes 55 epochs for each GAC
    short = {recipe: Part([quantize(recipe, recipe, *SHORT)]) for recipe in recipes}
    killed = quantize("w8a8", "resume", *SHORT, callbacks(KilledOnce))
    ranks = ("--trainer.devices=2", callbacks(EqualRanks))
    full = callbacks(FullCard)
    both_full = ("--trainer.devices=2", callbacks(FullCard, EqualRanks))
    fails = ("--trainer.devices=2", callbacks(Failing))
    failure = ("-m", "benchmarks.gpu.failure", f"--output={output / 'one-fails' / ROWS}", "--")
    sums = ("-m", "benchmarks.gpu.sums", str(output / "w8a8"), f"--output={output / 'w8a8' / ROWS}")
    adapt = ("adapt", str(output / "adapt/run"), str(output / "clip.mp4"), "--steps=1")
    options = ("--accelerator=gpu", f"--weights={weights}", f"--output={output / 'adapt/clip'}")
    fits = ("-m", "benchmarks.gpu.fits", f"--output={output / 'whole-fits' / ROWS}", *of_fits)
    shared = []
    for command in list_fits(output / "two-processes", network, weights):
        shared.append(("-m", "benchmarks.gpu.shared", "--", *command, callbacks(EqualRanks)))
    return {
        **{f"speed-{size}": speed(size) for size in sizes},
        "w8a8": Part([*short.pop("w8a8").commands, sums]),
        "whole-fits": Part([fits], limit=inf),
        "two-processes": Part(shared),
        "two-gpus": Part([quantize("w4a4", "two-gpus", *SHORT, *ranks)], gpus=2),
        "on-disk": Part([quantize("w8a8", "on-disk", *SHORT, full)]),
        "two-on-disk": Part([quantize("w8a8", "two-on-disk", *SHORT, *both_full)], gpus=2),
        "one-fails": Part([(*failure, *quantize("w4a4", "one-fails/run", *SHORT, *fails))], gpus=2),
        "resume": Part([killed, killed]),
        "fit": Part(list_fits(output / "fit", network, weights)),
        "adapt": Part([quantize("w4a4", "adapt/run", *SHORT), (*PTQ4VM, *adapt, *options)]),
        **short,
    }


def list_fits(folder: Path, network: str, weights: str) -> list[tuple[str, ...]]:
    """Return the commands of block reconstruction, and of global calibration behind it."""
    blocks, whole = folder / "blocks.safetensors", folder / "whole.safetensors"

    def fit(name: str, output: Path, start: str) -> tuple[str, ...]:
        config = f"--config={CONFIGS / 'demo' / name}.yaml"
        model = {"output": output, "weights": weights}
        data = ("--data.num_sequences=2", "--data.steps_per_epoch=2")
        trainer = {"accelerator": "gpu", "logger": "false", "default_root_dir": folder}
        options = (
            f"--model.init_args.{start}",
            *(f"--model.init_args.{key}={value}" for key, value in model.items()),
            *(f"--trainer.{key}={value}" for key, value in trainer.items()),
        )
        return (*PTQ4VM, "fit", config, *data, *options)

    last = fit("gac", whole, f"checkpoint={blocks}")
    return [fit("biq", blocks, f"network={network}"), (*last, "--trainer.max_epochs=1")]


def run_process(arguments: Sequence[str], log: Path, seconds: float) -> int | None:
    """Run Python, and end all processes that it leaves; return its status, None if time was up.

    Args:
        arguments: Arguments of Python.
        log: File to which the output is appended.
        seconds: Time after which it is killed.
    """
    with log.open("a") as out:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            stdout=out, stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip
    try:
        return process.wait(seconds)
    except subprocess.TimeoutExpired:
        return None
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

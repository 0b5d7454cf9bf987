"""The fits of the study: their commands, their finished models and their CPU time."""

import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from filelock import FileLock

from benchmarks.common import CONSOLE, PROGRAM
from benchmarks.study import true_alpha
from ptq4vm.model_files import FINAL_CHECKPOINT, find_checkpoint
from ptq4vm.utils.files import read_json, write_json


class Fit(NamedTuple):
    """A row of the study."""

    title: str
    options: str
    seeds: int
    """Number of seeds, unless the command line names them."""
    start: str | None = None
    """Name of the fit whose model it starts from."""
    start_seed: int | None = None
    """Seed of that model; None for the fit's own seed."""


NNCF = "nncf"
W4A8 = "--config=fit/biq_w4a8.yaml"
# As in the baselines, every layer is quantized, and neither gates nor foreground are corrected.
PLAIN = "--model.float_layers=null --model.pooled_headroom=null --model.center_foreground=null"
PURE_W4A8 = f"{W4A8} {PLAIN} --model.qconfig.small_layers=0"
QDROP = "--config=fit/qdrop_w4a4.yaml"
GAC_OFA = "--config=fit/gac_ofa_w4a4.yaml --model.keep_better_start=false"
# The grids of published/biq.yaml, except that its min-max ranges need far more than 40 steps.
PUBLISHED_GRIDS = (
    "--model.target=null --model.qconfig.placement=paper --model.qconfig.weight_grid=symmetric "
    "--model.qconfig.weight_range=auto --model.qconfig.activation_grid=symmetric "
    "--model.qconfig.depthwise_granularity=per_tensor --model.qconfig.small_layers=0.0 "
    "--model.qconfig.range_method=mse"
)
# It scores as few frames as the other fits, so that their CPU times compare.
FULL_GAC = f"{GAC_OFA} --config=published/gac.yaml --data.eval_frames=8"
# 896 steps on one pair of frames each, instead of 880 steps on 16 frames.
SHORT_GAC = (
    f"{FULL_GAC} --data.batch_size=1 --data.seq_length=2 --data.width=384 --trainer.max_epochs=14"
)
# NNCF sees the people of the other fits. Exact sums keep its score independent of the CPU.
NNCF_OPTIONS = (
    "--peers=[nncf] --exact_sums=true --data.source=Auto --data.source.photographs=true "
    "--data.num_sequences=48 --data.seq_length=2 --data.colored_light=0.3 "
    "--data.eval_clips=1 --data.eval_frames=2"
)
FITS = {
    NNCF: Fit("NNCF", NNCF_OPTIONS, 1),
    "biq_w8a8": Fit("Our BIQ, W8A8", "--config=fit/biq_w8a8.yaml", 2),
    "biq_w4a8": Fit("Our BIQ, mixed W4A8", W4A8, 2),
    "biq_w4a8_pure": Fit("Our BIQ, pure W4A8", PURE_W4A8, 2),
    "biq_w4a4": Fit("Our BIQ, W4A4", "--config=fit/biq_w4a4.yaml", 2),
    "qdrop": Fit("QDrop", QDROP, 2),
    "qdrop_gac": Fit("QDrop + GAC", f"{GAC_OFA} --model.flow_weight=0", 2, "qdrop"),
    "qdrop_ofa": Fit("QDrop + GAC + OFA", GAC_OFA, 2, "qdrop"),
    "qdrop_short_gac": Fit("QDrop + short published GAC + OFA", SHORT_GAC, 3, "qdrop", 0),
    "qdrop_10x": Fit("QDrop, ten times the steps", f"{QDROP} --data.steps_per_epoch=400", 1),
    "brecq": Fit("BRECQ", "--config=fit/brecq_w4a4.yaml", 1),
    "brecq_ofa": Fit("BRECQ + GAC + OFA", GAC_OFA, 1, "brecq"),
    "grids": Fit("QDrop on published grids", f"{QDROP} {PUBLISHED_GRIDS}", 1),
    "grids_short_gac": Fit(
        "QDrop on published grids + short published GAC + OFA", SHORT_GAC, 3, "grids", 0
    ),
    "grids_full_gac": Fit("QDrop on published grids + published GAC + OFA", FULL_GAC, 1, "grids"),
}


class Run(NamedTuple):
    """A fit with one seed. Its text, such as ``qdrop-0``, names its folder."""

    fit: str
    seed: int

    def __str__(self) -> str:
        return f"{self.fit}-{self.seed}"

    @property
    def start(self) -> Run | None:
        """The run whose model this one starts from."""
        fit = FITS[self.fit]
        if fit.start is None:
            return None
        return Run(fit.start, self.seed if fit.start_seed is None else fit.start_seed)


def plan_runs(fits: Sequence[str], seeds: Sequence[int] | None) -> list[Run]:
    """Return the runs of these fits and the runs that they start from, in the order of FITS."""
    runs = set()
    for name in fits:
        count = FITS[name].seeds
        for seed in seeds or range(count):
            run = Run(name, seed)
            runs |= {run, run.start or run}
            if count == 1:  # among them are the longest fits
                break
    return sorted(runs, key=lambda run: (list(FITS).index(run.fit), run.seed))


def finished_model(run: Run, output: Path) -> Path | None:
    """Return the model of a run; None if the run isn't finished."""
    folder = output / str(run)
    if run.fit == NNCF:  # peers.py writes its scores last
        return folder / "nncf.onnx" if (folder / "peers.json").is_file() else None
    return find_checkpoint(folder) if any(folder.rglob(FINAL_CHECKPOINT)) else None


def finish(run: Run, root: Path, output: Path, options: Sequence[str]) -> Path:
    """Run or resume a fit, after the fit that it starts from; return its model."""
    folder = output / str(run)
    if run.fit == NNCF:
        height, width = true_alpha.SIZE
        command = [sys.executable, "-m", "benchmarks.peers", *NNCF_OPTIONS.split()]
        command += [f"--data.root={root}", f"--data.seed={run.seed}", f"--output={folder}"]
        command += [f"--data.height={height}", f"--data.width={width}"]
    else:
        command = [*PROGRAM, "fit", *FITS[run.fit].options.split(), f"--data.root={root}"]
        command += [f"--seed_everything={run.seed}", f"--trainer.default_root_dir={folder}"]
        if run.start is not None:
            command.append(f"--model.checkpoint={finish(run.start, root, output, options)}")
        command += options

    output.mkdir(parents=True, exist_ok=True)
    with FileLock(folder.with_suffix(".lock")):  # a process with --only may be running this fit
        if model := finished_model(run, output):
            CONSOLE.print(f"{run}: using the finished fit in {folder}", soft_wrap=True)
            return model
        resumes = any(folder.rglob("last.ckpt"))
        if resumes:
            command.append("--ckpt_path=last")
        CONSOLE.print(f"{run}: {shlex.join(command)}", soft_wrap=True, markup=False)
        status = _run_timed(command, _time_file(run, output), resumes)
    model = finished_model(run, output)
    if status or model is None:
        raise SystemExit(f"{run} did not finish (see above). Rerun the command to resume it.")
    return model


def cpu_minutes(run: Run, output: Path) -> float | None:
    """Return the CPU time of a run without its start; None if a part of it wasn't measured."""
    seconds = _read_seconds(_time_file(run, output))
    return None if seconds is None else seconds / 60


def _time_file(run: Run, output: Path) -> Path:
    return output / f"{run}.time.json"


def _read_seconds(path: Path) -> float | None:
    return read_json(path)["cpu_seconds"] if path.is_file() else None


def _run_timed(command: Sequence[str], path: Path, resumes: bool) -> int:
    """Run a command, add its CPU time to the file of its run, and return its exit status."""
    earlier = _read_seconds(path) if resumes else 0.0
    path.unlink(missing_ok=True)  # if this process is killed, no time is better than a short one
    before = _child_seconds()
    try:
        return subprocess.run(command, check=False).returncode
    finally:
        used = _child_seconds() - before
        if earlier is not None and used > 0:  # 0 on Windows, and for a child that still runs
            write_json(path, {"cpu_seconds": earlier + used})


def _child_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system

"""The whole job of `quantize`: its CPU time by part, and its exported model on the held-out clips.

With --recipes, each is run with one thread and an empty cache, by this version and by the one in
--against. --nncf times NNCF on our float export, which neither scores nor reports.
With --score, the exported models of finished runs matte the same frames of each clip.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

import psutil

from benchmarks.common import CONSOLE, make_parser, markdown, measured
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.deploy import ExportOptions, export_onnx
from ptq4vm.graph import load_model
from ptq4vm.matting import open_model
from ptq4vm.pipeline.clip_errors import ClipErrors, with_noise
from ptq4vm.pipeline.clip_player import to_bytes
from ptq4vm.results.camera_noise import noise_ratio
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.utils.files import cache_folder

PARTS = {
    "row ": "start of a fit",
    "calibrating on": "data",
    "layers ": "steps",
    "scoring the result": "scoring in PyTorch",
    "timing and scoring": "speed, verdict, report",
}
"""Parts of a job, by the first of these texts in a line that it prints."""
FRAMES, SHORT = 60, (6, 8)
"""Frames of each clip that are scored, and beginnings that are scored alone too."""


def main() -> None:
    """Time jobs, or score their models."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="folder of `ptq4vm data`")
    parser.add_argument("--recipes", nargs="*", default=[], help="recipes to run")
    parser.add_argument("--seeds", nargs="+", default=["0", "1", "2"], help="seeds of each")
    parser.add_argument("--against", type=Path, help="checkout of another version")
    parser.add_argument("--output", type=Path, default=Path("runs/job"), help="folder of the runs")
    parser.add_argument("--score", type=Path, nargs="*", default=[], help="run folders to score")
    parser.add_argument("--nncf", action="store_true", help="time NNCF; needs the extra peers")
    args = parser.parse_args()
    versions = {"": Path(__file__).parents[2]} | ({"other_": args.against} if args.against else {})
    for recipe in args.recipes:
        for seed in args.seeds:
            for prefix, checkout in versions.items():
                options = ["--recipe", recipe, "--data", args.root.resolve()]
                options += ["--seed_everything", seed]
                time_job(checkout, options, args.output.resolve() / f"{prefix}{recipe}_{seed}")
    if args.nncf:
        time_nncf(args.root)
    if args.score:
        score(args.score, args.root)


def time_job(checkout: Path, options: Sequence[str | Path], output: Path) -> float:
    """Run one job, print its cost by part and its peak memory, and return its CPU seconds."""
    if output.exists():
        raise SystemExit(f"{output} exists, so the job would only resume. Remove it.")
    command = [sys.executable, "-u", "-m", "ptq4vm", "quantize", "--trainer.devices", "1"]
    seconds = Counter[str]()
    part = "start"
    with tempfile.TemporaryDirectory() as cache:
        Path(cache, "weights").symlink_to(cache_folder() / "weights")
        variables = os.environ | {"PTQ4VM_CACHE": cache, "OMP_NUM_THREADS": "1"}
        words = [*command, *options, "--output", output]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        job = psutil.Popen(words, cwd=checkout, env=variables, text=True, **pipes)
        for line in job.stdout:
            seconds[part] += round(sum(job.cpu_times()[:4])) - seconds.total()
            part = next((name for text, name in PARTS.items() if text in line), part)
        _, status, usage = os.wait4(job.pid, 0)
    if status:
        raise SystemExit(f"The job in {output} failed.")
    parts = ", ".join(f"{name} {time}" for name, time in seconds.items())
    total = f"{usage.ru_utime + usage.ru_stime:.0f} s, {usage.ru_maxrss / 1e6:.1f} GB"
    CONSOLE.print(f"{output.name}: {total} ({parts})", soft_wrap=True)
    return usage.ru_utime + usage.ru_stime


def time_nncf(root: Path) -> None:
    """Print the CPU seconds of reading frames, exporting, and quantizing with NNCF."""
    from benchmarks import peers
    from benchmarks.speed.side_by_side import as_tensor, calibration_clips

    start, size = time.process_time(), (720, 1280)
    network = load_model("rvm_mobilenetv3")
    network.downsample_ratio = auto_downsample_ratio(*size)
    clips = map(as_tensor, calibration_clips(root, size))
    feeds = list(peers.make_feeds(network, clips, settled=True))
    with tempfile.TemporaryDirectory() as folder:
        options = ExportOptions("openvino", outputs="alpha")
        peers.quantize("nncf", export_onnx(network, *size, Path(folder, "a.onnx"), options), feeds)
    CONSOLE.print(f"NNCF: {time.process_time() - start:.0f} s")


def score(runs: Sequence[Path], root: Path) -> None:
    """Print the errors of each run's W8A8 model, in multiples of camera noise, and its time."""
    chunks = VideoMattingDataModule(root, eval_frames=FRAMES).unscaled_clips()
    files = {run.name: run / "w8a8/model.onnx" for run in runs}
    files["noise"] = runs[0] / "w32a32/model.onnx"
    curves: dict[str, dict[str, dict[str, list[float]]]] = defaultdict(dict)
    seconds = dict.fromkeys(files, 0.0)
    for clip in chunks.clips():
        height, width = next(chunks.parts(clip)).src.shape[-2:]
        errors = {name: ClipErrors() for name in files}
        models = {
            name: open_model(file).open((height, width), "auto", "alpha", threads=1)
            for name, file in files.items()
        }
        state = None
        for part in chunks.parts(clip):
            (frame,) = to_bytes(part.src)
            noisy = with_noise(frame, part.start)
            _, target, state = models["noise"](frame, state)
            for name, model in models.items():
                start = time.process_time()
                errors[name].update(model, noisy if name == "noise" else frame, target)
                seconds[name] += time.process_time() - start
                curves[name][part.name] = errors[name].curves
    noise = curves.pop("noise")
    body = []
    for name, own in curves.items():
        ratios = [noise_ratio(own, noise), noise_ratio(own, noise, "dtssd_to_float")]
        ratios.append(max(noise_ratio(own, {clip: noise[clip]}) or 0 for clip in noise))
        ratios += [noise_ratio(own, noise, frames=slice(count)) for count in SHORT]
        ratios.append(seconds[name] / seconds["noise"])
        body.append([name, *(f"{measured(ratio):.3f}" for ratio in ratios)])
    headings = ["run", "difference", "flicker", "worst clip", *(f"{n} frames" for n in SHORT)]
    CONSOLE.print(markdown([*headings, "time to float"], body), soft_wrap=True)


if __name__ == "__main__":
    main()

"""Commands, and small settings for fits and recipes."""

from pathlib import Path

import cv2
import numpy as np
import pytest
import yaml
from forked import program

from ptq4vm import cli
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.phases.retraining import rvm, stage
from ptq4vm.pipeline import release_job
from ptq4vm.pipeline.recipes import run as recipe_run
from ptq4vm.quantizers import observers

SMALL = {
    "num_sequences": 2, "seq_length": 2, "height": 32, "width": 48, "eval_clips": 1,
    "eval_frames": 2,
}  # fmt: skip
"""Settings of the smallest data."""
PLAIN = {
    "enlarge": 1.0, "settle": 0, "colored_light": 0.0, "seed": 0, "global_batch_size": None,
    "steps_per_epoch": None, "val_clips": None, "val_frames": None,
}  # fmt: skip
"""Settings of data that are the same for every phase: one pass over the sequences in an epoch."""
PLAIN_GAC = {
    "truth_weight": 0.5, "teacher_weight": 0.5, "l1_weight": 1.0, "mse_weight": 5.0,
    "log_weight": None, "feature_weight": 0.0, "flow_weight": 0.05, "flow_of": None,
    "scale_bias": False, "lr": 1e-3, "scale_lr": None, "warmup_steps": None, "max_grad_norm": 1.0,
    "average": 0.0, "vary": None, "fixed_blocks": None,
}  # fmt: skip
"""Settings of GAC with one rate, on the stored clips, whose result is its last step."""
QUIET = {
    "accelerator": "cpu", "devices": 1, "logger": False, "enable_progress_bar": False,
    "enable_model_summary": False, "enable_checkpointing": False, "limit_val_batches": 0,
}  # fmt: skip
"""Settings of a trainer that only trains."""
NEAREST = Path(__file__).parent / "data" / "trials" / "nearest.yaml"
"""Configuration of a fit that rounds to nearest, in runs/nearest."""
ROWS = {
    "biq": {"config": "fit/biq_w8a8.yaml", "options": {"trainer.check_val_every_n_epoch": 1000}},
    "gac": {
        "config": "fit/gac_ofa_w4a4.yaml",
        "start": "biq",
        "options": {"trainer.max_epochs": 1, "data.steps_per_epoch": 2},
    },
}
"""Rows of a short recipe."""


def stress(*values):
    """Return a case of a parametrized test that only `make stress` runs."""
    return pytest.param(*values, marks=pytest.mark.stress)


def make_data(cache, **settings):
    """Return small data with a cache."""
    return VideoMattingDataModule(**{**SMALL, **PLAIN, "cache_dir": cache, **settings})


def write_recipe(path, rows=ROWS):
    """Write a recipe with these rows, and return its path."""
    path.write_text(yaml.safe_dump({"rows": rows}, sort_keys=False))
    return path


def quantize(data, output, network, weights=None, rows=None, options=None, **arguments):
    """Call `ptq4vm.quantize` on a CPU, by default with the row ``biq`` and without an export.

    ``rows`` are written as a recipe next to ``output``. A network object needs no ``weights``.
    """
    if rows is not None:
        arguments["recipe"] = write_recipe(Path(f"{output}.yaml"), rows)
    options = {"trainer.accelerator": "cpu", **(options or {})}
    if weights is not None:
        options["model.weights"] = weights
    return recipe_run.quantize(
        network, data, output=output, options=options, **{"export": False, **arguments}
    )


def use_small_samples(replace=setattr):
    """Shrink what a retrained part of RVM does before and after its steps: most of a short fit."""
    replace(observers, "_STEPS", 5)
    replace(rvm, "_MEASURED_CROPS", 8)
    replace(rvm.DeepPart, "_MEASURED_VIEWS", 4)
    replace(rvm.LastPart, "_CROPS", 32)
    replace(stage, "_SAMPLES", 1000)
    replace(stage, "_WEIGHT_SCALES", 3)
    replace(stage, "_FEW_SCALES", 1)


def skip_report(replace=setattr):
    """Let `quantize` end without exported models and a report: most of a short run's time."""
    skip_export(replace)
    replace(release_job, "write_report", lambda *_: None)
    replace(release_job, "log_run", lambda *_: None)


def skip_export(replace=setattr):
    """Let `quantize` end without exported models and their speed."""
    replace(release_job, "release_models", lambda *_: [])


def program_without_report(*args):
    """Run the command line in a process of its own, without the report of a run."""
    skip_report()
    return program(*args)


def flags(group="", **settings):
    """Return settings, below a group such as ``data.``, as options of a command."""
    values = {name: "null" if value is None else value for name, value in settings.items()}
    return [f"--{group}{name}={value}" for name, value in values.items()]


def execute(line, *more):
    """Run a command line, split at spaces, with more words behind it; return its exit status."""
    return cli.main([*line.split(), *map(str, more)])


def refused(capsys, line, *more):
    """Run a command line that has a mistake; return what is said about it, in one line."""
    capsys.readouterr()
    assert execute(line, *more) == 2
    message = " ".join(capsys.readouterr().err.split())
    assert "Traceback" not in message
    return message


def end_wandb():
    """End the run of W&B, and its service, which resolves later relative paths in this folder."""
    import wandb  # takes a second

    wandb.finish()
    wandb.teardown()


def contents(folder):
    """Return what a folder has, by path."""
    paths = sorted(folder.rglob("*"))
    return {str(path.relative_to(folder)): path.is_file() and path.read_bytes() for path in paths}


def write_clips(root):
    """Write a clip of noise to calibrate on, `clips`, and one to judge by, `judged`."""
    generator = np.random.default_rng(0)
    for place in (root / "clips" / "set" / "one", root / "judged" / "set" / "two"):
        for part, channels in (("com", (3,)), ("pha", ())):
            (place / part).mkdir(parents=True)
            for t in range(3):
                image = generator.integers(0, 256, (32, 48, *channels), np.uint8)
                cv2.imwrite(str(place / part / f"{t:04d}.png"), image)

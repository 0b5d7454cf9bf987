"""For any shipped file, option and earlier job, a stated value is used or refused.

A warning that the value has no effect counts as a refusal.

A job runs until it has chosen its folder and checked its checkpoint. The values are then read from
the objects that Lightning would train with.
"""

import json
import shutil
import warnings
from dataclasses import asdict
from functools import wraps
from pathlib import Path
from random import Random

import lightning.pytorch as L
import pytest
import tiny
import yaml
from jobs import NEAREST, SMALL, execute, flags, stress

from ptq4vm.fitting.base import PTQPhase
from ptq4vm.recipes import recipes_folder
from ptq4vm.settings.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.settings.slim import SlimSettings

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
CONFIGS = recipes_folder().parent
FILES = [
    f"{folder}/{path.name}"
    for folder in ("fit", "demo")
    for path in sorted(CONFIGS.glob(f"{folder}/*.yaml"))
]
MAIN_FILES = ["fit/biq_w8a8.yaml", "fit/gac_ofa_w4a4.yaml"]
DATA = {
    "num_sequences": [3], "seq_length": [3], "enlarge": [1.0], "settle": [0], "augment": [False],
    "colored_light": [0.0, 0.5], "seed": [0, 1],
}  # fmt: skip
QCONFIG = {
    "weight_grid": ["symmetric", "affine"], "depthwise_granularity": ["per_tensor", "per_channel"],
    "range_method": ["minmax"], "small_layers": [0.0], "first_last_bits": [6],
}  # fmt: skip


def below(prefix, options):
    return {f"{prefix}{name}": values for name, values in options.items()}


def numbers_of(settings):
    """Return the present and one other value of each flag and float in settings."""
    options = {}
    for name, default in asdict(settings).items():
        if isinstance(default, bool):
            options[name] = [True, False]
        elif isinstance(default, float):
            options[name] = [default, default / 2 or 0.25]
    return options


BATCH = {"batch_size": [1, 2], "global_batch_size": [1, 2, None]}
BIQ = numbers_of(BlockReconstructionSettings().chosen("W8A8"))
BIQ |= {"rounding": ["codes", "solved"], "retrain_factor": [None, 2], "retrain_scale_lr": [None]}
GAC = numbers_of(GACSettings(lr=1e-3)) | {"scale_lr": [None, 0.1], "window": [None]}


class Reached(Exception):
    """Ends a job before its first step, with the values that it would use."""


class Fit:
    batch_size = "data.batch_size"

    def __init__(self, file):
        self.argv = ["fit", f"--config={file}", "--trainer.limit_val_batches=0"]
        self.argv += flags("trainer.", val_check_interval=1.0)
        self.resume = ["--ckpt_path=last"]
        self.options = below("data.", DATA | BATCH | {"steps_per_epoch": [3, None]})
        self.options["trainer.accumulate_grad_batches"] = [1, 2]
        if not str(file).endswith("a8.yaml") and file != NEAREST:  # the others take many steps
            self.argv.append("--data.steps_per_epoch=2")
        if "gac" in Path(file).name:
            assert start(Fit(NEAREST), "--trainer.default_root_dir=start") == 0
            self.argv += ["--model.checkpoint=start", "--trainer.max_epochs=2"]
            self.options |= below("model.", GAC) | {"trainer.max_epochs": [3]}
        elif "slim" in Path(file).name:
            self.argv.append("--trainer.max_epochs=2")
            self.options |= below("model.", numbers_of(SlimSettings()))
        else:
            self.argv += flags("model.", network="tiny", weights="tiny.pth")
            self.options |= below("model.", BIQ | below("qconfig.", QCONFIG | {"bits": ["W6A6"]}))

    def watch(self, patch):
        @wraps(L.Trainer.fit)
        def stop(trainer, model, datamodule, **_):
            values = below("model.", asdict(model.settings))
            values |= below("model.qconfig.", asdict(model.qconfig) if model.qconfig else {})
            values |= below("data.", datamodule.settings())
            values["data.batch_size"] = datamodule.local_batch_size
            for name in ("global_batch_size", "steps_per_epoch"):
                values[f"data.{name}"] = getattr(datamodule, name)
            for name in ("accumulate_grad_batches", "max_epochs"):
                values[f"trainer.{name}"] = getattr(trainer, name)
            raise Reached(values)

        patch.setattr(L.Trainer, "fit", stop)


def start(job, *more):
    small = flags("data.", **SMALL, num_workers=0) + flags("trainer.", accelerator="cpu", devices=1)
    return execute("", *job.argv, *small, *more)


def interrupt(phase, loss):
    if phase.current_epoch == 1:
        raise KeyboardInterrupt


def as_argument(job, path, value, random):
    """State a value as an option or, unless the job's options would override that, in a file."""
    is_option = path.removeprefix("data.") in SMALL or any(path in arg for arg in job.argv)
    if is_option or random.random() < 0.5:
        return f"--{path}={json.dumps(value)}".replace('"', "")
    for key in reversed(path.replace("model.", "model.init_args.").split(".")):
        value = {key: value}
    Path("mine.yaml").write_text(yaml.safe_dump(value))
    return "--config=mine.yaml"


def find_outcome(job, path, value, argv, capsys):
    """Return used or refused; else a description of what happened to the value."""
    capsys.readouterr()
    name = path.rpartition(".")[2]
    recording = warnings.catch_warnings(record=True, action="always")
    with pytest.MonkeyPatch.context() as patch, recording as caught:
        job.watch(patch)
        try:
            status = start(job, *argv)
        except Reached as reached:
            if any(f"{name} {value} has no effect" in str(each.message) for each in caught):
                return "refused"
            used = ({"data.colored_light": 0.0} | reached.args[0]).get(path)  # stored only if set
            return "used" if used == value else f"ignored for {used}"
    error = capsys.readouterr().err.rpartition("ptq4vm: ")[2]
    return "refused" if status == 2 and name in error else f"failed: {error}"


@pytest.mark.parametrize(
    ("file", "draws"),
    [
        *((file, 2) for file in MAIN_FILES),
        *(stress(file, 3) for file in FILES),
        *(stress(file, "all") for file in MAIN_FILES),
    ],
)
def test_a_stated_value_is_used_or_refused(file, draws, cache, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    tiny.save_weights(Path("tiny.pth"))
    job = Fit(file)
    cases = [(path, value) for path, values in job.options.items() for value in values]
    random = Random(f"{file} {draws}")
    outcomes = {}
    for state in ("none", "stopped", "finished"):
        shutil.rmtree("runs", ignore_errors=True)
        with pytest.MonkeyPatch.context() as patch:
            if state == "stopped":
                patch.setattr(PTQPhase, "on_before_backward", interrupt)
            if state != "none":
                assert start(job) == (130 if state == "stopped" else 0)
        # A batch size of 1 is always tried: it is the default, and yet replaces the total batch.
        chosen = cases if draws == "all" else [(job.batch_size, 1), *random.sample(cases, draws)]
        for path, value in chosen:
            argv = [as_argument(job, path, value, random), *([] if state == "none" else job.resume)]
            outcomes[f"{state}: {path}={value}"] = find_outcome(job, path, value, argv, capsys)
    wrong = [f"{case} {x}" for case, x in outcomes.items() if x not in ("used", "refused")]
    assert not wrong, "\n".join(wrong)
    assert "used" in outcomes.values()

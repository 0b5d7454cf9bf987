"""Settings and execution of `ptq4vm quantize`."""

import json
import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from lightning.fabric.plugins.environments import SLURMEnvironment, TorchElasticEnvironment

from ptq4vm.cli.commands.row_options import join_row_options
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.custom_network import open_network, with_any_weights
from ptq4vm.models.registry import origin_of
from ptq4vm.parsing.devices import print_device, trainer_device
from ptq4vm.parsing.errors import ArgumentParser
from ptq4vm.parsing.options import TRUST, console, parse_settings, split_print_config
from ptq4vm.parsing.short_help import GROUPS
from ptq4vm.phases import BlockReconstructionSettings, GACSettings, SlimSettings
from ptq4vm.phases.fitting.trainer_checks import usable_options
from ptq4vm.pipeline import QuantizeResult, quantize
from ptq4vm.pipeline.recipe import Recipe, add_data_settings, add_trainer_settings, read_job
from ptq4vm.pipeline.run.resume import describe_run, find_interrupted
from ptq4vm.pipeline.run.settings import decide_run
from ptq4vm.quantizers import QConfig
from ptq4vm.reporting import render_table
from ptq4vm.reporting.run_folder import SETTINGS, count_processes, read_record
from ptq4vm.settings.batches import BATCH_ARGUMENTS
from ptq4vm.settings.defaults import PLAIN_DATA
from ptq4vm.settings.resolve import add_job_settings
from ptq4vm.utils import distributed


def print_settings(group: str, configurations: Sequence[str] = ()) -> None:
    """Print the help of all settings, or of one group of them.

    Args:
        group: ``all``, or the name of a group.
        configurations: ``--config=FILE`` arguments. Their values are shown as defaults.
    """
    parser = _settings()
    defaults = parser.parse_args([*configurations]).as_dict()
    del defaults["config"]
    groups = {
        name: {f"{name}.{key}": value for key, value in defaults.pop(name).items()}
        for name in GROUPS
    }
    del groups["qconfig"]["qconfig.bits"]  # a run uses the top-level --bits instead
    if group != "all":
        parser = ArgumentParser(prog="ptq4vm quantize", usage="", add_help=False)
        _add_group(parser, group)
        parser.set_defaults(groups[group])
        parser.print_help()
        return
    for values in (defaults, *groups.values()):
        parser.set_defaults(values)
    parser.print_help()


def run_job(args: list[str], stated: Collection[str], verbose: bool = False) -> None:
    """Quantize a model and print the summary of the run.

    Args:
        args: command line arguments. Without ``--output``, a run with different settings gets a new
            folder.
        stated: dotted names of the settings that the user gave.
        verbose: also print the table and the paths of all files.
    """
    parser = _settings()
    argv, printing = split_print_config(args)
    numbered = not any(arg.partition("=")[0] == "--output" for arg in argv)
    job = read_job(parse_settings(parser, join_row_options(parser, argv)), argv, stated)
    job, interrupted = _decide(job, numbered)
    if printing:
        parser.parse_args([*join_row_options(parser, argv), *_as_options(job), *printing])

    trainer = usable_options(job.trainer)
    device = trainer_device(trainer["accelerator"])
    if distributed.is_main_process():
        print_device(device)
    is_open = trainer["devices"] in (None, "auto") and trainer["num_nodes"] == 1
    if device.type == "cpu" and is_open:
        trainer["devices"] = _cpu_processes(interrupted)
    elif trainer["devices"] is None:
        trainer["devices"] = _devices(interrupted)
        _note_unused_gpus(device, trainer["devices"])

    options: dict[str, Any] = {"output": job.output, "numbered": numbered, "trainer": trainer}
    result = quantize(str(job.network), job.data, job.settings, recipe=job, **options)
    if distributed.is_main_process():
        # Without an export, the table is the only result.
        print_result(result, verbose or not job.export)


def _decide(job: Recipe, numbered: bool) -> tuple[Recipe, Path | None]:
    """Return the job with its final settings, and the run folder that it will probably resume."""
    name, ratio = open_network(job.network), job.downsample_ratio
    job = decide_run(replace(job, network=name), with_any_weights(name, ratio))
    # The job reports missing clips later, and --print_config works without clips.
    with suppress(PTQ4VMError):
        if (job.output / SETTINGS).is_file():
            described = describe_run(name, job.weights, ratio, job.settings, job.data, job.trainer)
            return job, find_interrupted(job.output, numbered, described)
    return job, None


def _as_options(job: Recipe) -> list[str]:
    """Return a ``--config`` argument with the values of the settings that were left out."""
    # Each phase sets its own batch arguments.
    names = (PLAIN_DATA.keys() & job.data.hparams.keys()) - set(BATCH_ARGUMENTS)
    values = job.settings.plain() | {"data": {name: job.data.hparams[name] for name in names}}
    values["network"] = origin_of(str(job.network)) or job.network
    del values["qconfig"]  # as given, so that the file takes another target
    if not any(row.config for row in job.settings.methods.values()):
        del values["rows"]  # they stay as they are given
    return [f"--config={json.dumps(values, default=str)}"]


def _devices(folder: Path | None) -> Any:
    """Return the default for ``trainer.devices``: one GPU, since others may need the rest.

    Under torchrun or SLURM, each launched process gets one GPU.

    Args:
        folder: run folder of the interrupted run, if it is resumed.
    """
    if TorchElasticEnvironment.detect():  # check torchrun first: it can run inside SLURM
        return int(os.environ["LOCAL_WORLD_SIZE"])
    if SLURMEnvironment.detect():
        return int(os.environ.get("SLURM_NTASKS_PER_NODE", 1))
    if folder is not None:  # resume with the same number of devices
        return read_record(folder).get("trainer", {}).get("devices") or 1
    return 1


def _note_unused_gpus(device: torch.device, devices: Any) -> None:
    count = torch.cuda.device_count() if device.type == "cuda" else 0
    if devices == 1 and count > 1 and distributed.is_main_process():
        console.print(f"GPUs        1 of {count}; --trainer.devices N takes more")


def _cpu_processes(folder: Path | None) -> int:
    """Return the number of processes on a CPU: one, as in a fit, or those of an interrupted run."""
    is_launched = SLURMEnvironment.detect() or TorchElasticEnvironment.detect()
    return 1 if folder is None or is_launched else count_processes(folder)


def print_result(result: QuantizeResult, verbose: bool = False) -> None:
    """Print the summary of a run.

    Args:
        result: finished run.
        verbose: also print the table and the paths of all files.
    """
    if verbose:
        render_table(result.rows, console, noise=result.noise)
        for name in ("table", "pictures", "metrics"):
            console.print(f"{name:12}{getattr(result, name)}", soft_wrap=True)
        for bits, path in result.checkpoints.items():
            console.print(f"checkpoint  {path} ({bits})", soft_wrap=True)
        for bits, path in result.models.items():
            console.print(f"exported    {path} ({bits})", soft_wrap=True)
    console.print(str(result), soft_wrap=True)


def _settings() -> ArgumentParser:
    text = "Quantize a model, compare it with the float model and measure its speed."
    parser = ArgumentParser(prog="ptq4vm quantize", epilog=TRUST, description=text)
    parser.allow_abbrev = False  # reject --block_step as a typo of --block_steps
    add_job_settings(parser)
    for group in ("data", "trainer"):
        _add_group(parser, group)
    return parser


def _add_group(parser: ArgumentParser, group: str) -> None:
    if group == "data":
        add_data_settings(parser)
    elif group == "trainer":
        add_trainer_settings(parser)
    else:
        kinds = {
            "qconfig": QConfig,
            "slim": SlimSettings,
            "block_reconstruction": BlockReconstructionSettings,
            "gac": GACSettings,
        }
        # A run uses the top-level --bits instead of qconfig.bits.
        skip = {"bits"} if group == "qconfig" else set()
        parser.add_class_arguments(kinds[group], group, skip=skip)

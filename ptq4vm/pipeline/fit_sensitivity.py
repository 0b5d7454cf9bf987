"""`ptq4vm sensitivity RUN`: ranks the layers of a fit, and finds the options for the next fit."""

import csv
import json
from collections.abc import Sequence
from copy import copy
from pathlib import Path

import torch

from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.data.evaluation.loader import collate_chunk
from ptq4vm.data.sources.base import Progress
from ptq4vm.errors import PTQ4VMError
from ptq4vm.fitting.initial_model import retrained_blocks
from ptq4vm.graph import block_layers, load_model, quantized_layers
from ptq4vm.graph.blocks import named_blocks, slim_layers
from ptq4vm.graph.convert import layer_bits
from ptq4vm.graph.teacher import find_people, make_teacher
from ptq4vm.models.base import MattingModel
from ptq4vm.pipeline.layer_errors import FitErrors, LayerErrors, measure_layer_errors
from ptq4vm.pipeline.run_inputs import open_teacher_and_data
from ptq4vm.results.judged_on import read_judged_on
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.settings.qconfig import matches_layer
from ptq4vm.types import MattingClip
from ptq4vm.utils.files import atomic_write

_FRAMES = 2
"""Frames of each clip. The second is the first that has a recurrent state."""
_MOST_ADVISED, _LEAST_SHARE = 5, 1 / 3
"""The advice names at most so many layers, each with this share of the largest error."""


def measure_fit(
    run: RunFolder, bits: str, count: int, device: torch.device, progress: Progress
) -> tuple[MattingModel, FitErrors]:
    """Return the model of a finished fit or run, and the errors of its layers.

    Args:
        run: the fit or run.
        bits: one of the run's bits.
        count: number of clips to measure on, in each light. They are held-out clips, or those
            that the last release has judged.
        device: device to measure on.
        progress: callback, called with work done, total work and a description.

    Raises:
        PTQ4VMError: The model isn't quantized, or its float weights or its clips are gone.
    """
    path = run.checkpoint(bits)
    network = load_model(path)
    if network.qconfig is None:
        raise PTQ4VMError(f"{path} has no quantized layers. Give the fit that quantizes it.")
    teacher, data = open_teacher_and_data(run, {bits: network}, read_judged_on(run.folder))
    network.to(device)
    teacher.to(device)
    retrained = set(slim_layers(network, teacher))
    for block in named_blocks(network, retrained_blocks(path, network)):
        retrained.update(block_layers(network, block))
    clips = _held_out_clips(data, teacher)
    return network, measure_layer_errors(network, teacher, clips, count, retrained, progress)


def _held_out_clips(data: VideoMattingDataModule, teacher: MattingModel) -> list[MattingClip]:
    """Return the first frames with people of each held-out clip, at the working size."""
    chunks = data.unscaled_clips()
    chunks.find_people(make_teacher(teacher))
    chunks = chunks.first_frames(_FRAMES)
    if isinstance(chunks.source, Videos):
        chunks.source = copy(chunks.source)
        chunks.source.own_sizes = True
    clips = []
    for first, *_ in chunks.by_clip():
        clip = collate_chunk([chunks[first]])
        if teacher.mask is not None and clip.pha is None and clip.mask is None:
            clip = clip._replace(mask=find_people(teacher.runs_on, clip.src).pha.cpu())
        clips.append(clip)
    return clips


def write_errors(path: Path, errors: FitErrors) -> None:
    """Write the ranking as CSV, with a row for each layer."""
    rows = []
    for layer in errors.ranked():
        row = {"layer": layer.name, "macs_share": layer.macs_share, "cause": layer.cause}
        for light, effect in layer.lights.items():
            prefix = light.replace(" ", "_")
            row |= {f"{prefix}_{name}": value for name, value in effect._asdict().items()}
        rows.append(row)
    with atomic_write(path) as part, part.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)


def is_ranking(path: Path) -> bool:
    """Return whether a file was written by :func:`write_errors`."""
    return path.read_bytes().startswith(b"layer,macs_share,cause,")


def choose_layers(errors: FitErrors) -> list[LayerErrors]:
    """Return the layers to change in the next fit. At least one layer stays quantized."""
    ranked = errors.ranked()
    candidates = ranked[: min(_MOST_ADVISED, len(ranked) - 1)]
    least = _LEAST_SHARE * ranked[0].worst.error
    return [layer for layer in candidates if layer.worst.error > least]


def next_options(network: MattingModel, names: Sequence[str]) -> list[str]:
    """Return the options that give these layers 8 bits, or float if they have 8 bits already."""
    layers = quantized_layers(network)
    stated = network.qconfig.layer_bits
    to_float = [name for name in names if layer_bits(layers[name]) == "W8A8"]
    bits = {**stated, **{name: "W8A8" for name in names if name not in to_float}}
    # A key that matches only float layers would be refused.
    left = [name for name in layers if name not in to_float]
    bits = {key: value for key, value in bits.items() if any(matches_layer(x, key) for x in left)}
    options = []
    if bits != stated:
        options += ["--model.qconfig.layer_bits", json.dumps(bits)]
    if to_float:
        options += ["--model.qconfig.ignored_modules+", json.dumps(to_float)]
    return options

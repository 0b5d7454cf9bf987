"""Execution of `ptq4vm evaluate`."""

from pathlib import Path
from typing import Any, NamedTuple

from jsonargparse import Namespace
from lightning.pytorch.callbacks import LambdaCallback

from ptq4vm._compat.warning import other_ratio
from ptq4vm.calibration import make_teacher
from ptq4vm.cli.devices import print_device, trainer_device
from ptq4vm.cli.parsing.options import console
from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.data.scan.inventory import WITH_ALPHA, WITHOUT_ALPHA, Inventory
from ptq4vm.data.sources.image_folders import SUITES, find_suite, is_in_tree
from ptq4vm.deploy import ExportedNetwork, as_network, is_exported
from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import create_flow
from ptq4vm.graph import load_model, network_facts
from ptq4vm.graph.float_model import find_weights
from ptq4vm.graph.probe import require_alpha, take_probe
from ptq4vm.graph.teacher import scoring_copy
from ptq4vm.matting import Backend, open_model
from ptq4vm.metrics import choose_protocol
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.callbacks import AlphaWriter
from ptq4vm.pipeline import evaluate
from ptq4vm.pipeline.evaluation import cache_noise
from ptq4vm.reporting import Cost, ResultRow, WorkBar, render_table, write_metrics
from ptq4vm.reporting.camera_noise import noise_ratio
from ptq4vm.reporting.results import Scores, fidelity_of, read_scores, row_values, truth_metrics
from ptq4vm.reporting.run_folder import (
    SETTINGS,
    describe_start,
    now,
    read_run_settings,
    values_by_frame,
)
from ptq4vm.types import FrameModel
from ptq4vm.utils.digests import digest_file


def run_job(config: Namespace) -> None:
    """Score a model on an image folder dataset, on videos, or on the datasets of a suite."""
    places: dict[str, Path] = {str(config.model): Path(config.data)}
    missing: list[str] = []
    if config.suite is not None:
        places, missing = find_suite(Path(config.data), config.suite)
    device = None if config.accelerator == "auto" else str(trainer_device(config.accelerator))
    # Always score a float model in float32, even if `matte` would use float16 on this GPU.
    backend = open_model(config.model, config.network, config.runtime, device, "float32")
    described = _describe(config)
    if isinstance(described, MattingModel):
        require_alpha(take_probe(described), described.name)
    scored = [_score(backend, described, name, folder, config) for name, folder in places.items()]
    rows = [scores.row for scores in scored]
    render_table(rows, console, noise=scored[0].noise)
    if missing:
        console.print(f"not found   {', '.join(missing)}")
    if config.json is not None:
        meta = {
            "data": config.data,
            "scoring": config.scoring,
            "weights_checksum": _checksum(described),
            "start": describe_start(now()),
        }
        if config.suite is None:
            noise = scored[0].noise
            meta |= {**scored[0].conditions, "noise": noise and row_values(noise)}
            meta["noise_ratio"] = rows[0].noise_ratio
        else:
            conditions = {scores.row.name: scores.conditions for scores in scored}
            meta |= {"suite": config.suite, "conditions": conditions, "not_found": missing}
        write_metrics(config.json, rows, meta)


class _Scored(NamedTuple):
    row: ResultRow
    conditions: dict[str, Any]
    noise: Scores | None
    """Noise floor: how much camera noise changes the float model's alpha; None if unknown."""


def _score(
    backend: Backend, described: FrameModel, name: str, folder: Path, config: Namespace
) -> _Scored:
    data = open_clips(folder, {"eval_clips": config.clips, "eval_frames": config.frames})
    data.setup("test")
    if config.suite is not None:
        console.print(f"data set    {name}")
    clips = data.evaluation_set
    if isinstance(described, ExportedNetwork) and isinstance(clips.source, Videos):
        clips.source.kept_size = described.description["size"]
    sizes = {
        clips.source.read(clip, 0, 1).src.shape[-2:]
        for clip in {chunk.clip for chunk in clips.chunks}
    }
    height, width = max(sizes)
    ratio = config.downsample_ratio
    if ratio == "auto" and config.suite is not None and described.fixed_ratio is None:
        ratio = SUITES[config.suite].downsample_ratio or ratio
    network = as_network(backend, ratio, (height, width), config.threads)
    if ratio == "auto" and described.fixed_ratio is None and network.downsample_ratio < 1:
        console.print(other_ratio(network.downsample_ratio), style="yellow", soft_wrap=True)
    described.downsample_ratio = network.downsample_ratio
    print_device(network.runs_on, backend.why)
    protocol = config.protocol or choose_protocol(height, width)
    per_frame: dict[str, Any] = {}
    keep = LambdaCallback(on_test_end=lambda _, module: per_frame.update(module.per_frame))
    callbacks: list[Any] = [keep]
    if config.alpha is not None:
        # AlphaWriter names its folders <set>/<clip>, so a suite needs a subfolder per dataset.
        place = config.alpha if config.suite is None else config.alpha / folder.parent.name
        callbacks.append(AlphaWriter(place))
    # Skip the float model for a suite, which is slow and is compared with published figures.
    reference = None if config.suite is not None else _float_network(described, config)
    if reference is not None:
        teacher = make_teacher(reference)
        with WorkBar(console=console) as bar:
            data.attach(teacher, progress=bar)
            mattes = make_teacher(scoring_copy(reference), teacher.key)
            data.add_references(mattes, create_flow("dis"), bar)
    metrics = evaluate(network, data, config.scoring, config.accelerator, callbacks, protocol)
    row = _row(name, described, metrics, height, width)
    noise = None
    if reference is not None:
        path = cache_noise(reference, data, config.scoring, config.accelerator)
        noise = read_scores(path)
        row = row._replace(noise_ratio=noise_ratio(per_frame, values_by_frame(path)))
    conditions = {
        "protocol": protocol,
        "downsample_ratio": network.downsample_ratio,
        "settings": data.settings(),
        "content": data.content(),
    }
    return _Scored(row, conditions, noise)


def _describe(config: Namespace) -> FrameModel:
    """Load the model that provides the table's metadata. A checkpoint is loaded in PyTorch."""
    path = Path(config.model)
    return ExportedNetwork(path) if is_exported(path) else load_model(path, config.network)


def _checksum(described: FrameModel) -> str:
    """Return the weights checksum used in run.json, or the file digest for an exported model."""
    if isinstance(described, ExportedNetwork):
        return digest_file(described.path)
    return weights_checksum(described)  # type: ignore[arg-type]


def open_clips(place: Path, limits: dict[str, Any]) -> VideoMattingDataModule:
    """Return a datamodule to evaluate on an image folder dataset, a video folder or one video."""
    inventory = Inventory()
    composites = inventory.entries(place, "composite")
    is_tree = inventory.entries(place, *WITH_ALPHA) or any(map(is_in_tree, composites))
    has_clips = place.is_file() or inventory.entries(place, *WITHOUT_ALPHA)
    if is_tree or not has_clips:
        return VideoMattingDataModule(evaluation=str(place), **limits)
    return VideoMattingDataModule(
        root=place, source=Videos("."), held_out=["*"], score_held_out=True, **limits
    )


def _float_network(network: FrameModel, config: Namespace) -> MattingModel | None:
    """Return the float network behind a quantized or slim network; None if it is unavailable."""
    if isinstance(network, MattingModel) and network.qconfig is None and not network.relearned:
        return None
    model = Path(config.model)
    runs = [folder for folder in (model, *model.parents[:2]) if (folder / SETTINGS).is_file()]
    recorded = getattr(network, "float_model", None)
    try:
        weights = config.weights
        if weights is None and runs and not (recorded and recorded.get("weights")):
            weights = read_run_settings(runs[0])["weights"]
            if weights is None and recorded is None:
                raise PTQ4VMError("its run was given one in memory. Name a file with --weights.")
        weights = find_weights(network.name, recorded, weights)
        reference = float_network(network.name, weights, network.downsample_ratio)
    except PTQ4VMError as error:
        console.print(f"not compared with the float network: {error}", style="yellow")
        return None
    return reference.to(trainer_device(config.accelerator))


def _row(
    name: str, network: FrameModel, metrics: dict[str, float], height: int, width: int
) -> ResultRow:
    facts = network_facts(network, height, width)
    placement = facts.placement if facts.runtime == "torch" else facts.runtime
    return ResultRow(
        name=name,
        bits=facts.bits,
        placement=placement,
        metrics=truth_metrics(metrics),
        cost=Cost.of(facts),
        fidelity=fidelity_of(metrics),
    )

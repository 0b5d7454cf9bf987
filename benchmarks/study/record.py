"""The record of a run of the study: all that the tables need to know about its model.

Records are small, and hold no weights. So they can be published, and several machines can share
the study.
"""

from pathlib import Path
from typing import NamedTuple

from benchmarks.study import true_alpha
from benchmarks.study.fits import NNCF, Run, cpu_minutes
from benchmarks.study.scores import (
    DIFFERENCE,
    FLICKER,
    NETWORK,
    NoiseScorer,
    SceneScores,
    TruthScorer,
    open_network,
    scene_means,
)
from ptq4vm import load_model
from ptq4vm.graph.convert import network_facts
from ptq4vm.model_files import megabytes
from ptq4vm.models import fetch_weights
from ptq4vm.utils.files import read_json, write_json

METRICS = {"MAD": "mad", "MSE": "mse", "Grad": "grad", "Conn": "conn", "dtSSD": "dtssd"}
FLOAT = "float"
"""Name of the float model's record."""


class Record(NamedTuple):
    """Costs and scores of one model."""

    bits: str
    gflops: float | None
    """Effective GFLOPs for a frame of the benchmark."""
    size_mb: float
    """Size of the model's file."""
    cpu_minutes: float | None
    """Time of the fit, without the fit that it starts from."""
    scores: dict[str, dict[str, SceneScores]]
    """By set and metric."""


class Scorers(NamedTuple):
    """The scorers against true alpha and against float, by the name of their set."""

    to_truth: dict[str, TruthScorer]
    to_float: dict[str, NoiseScorer]


def measure_float(scorers: Scorers) -> Record:
    """Return the record of the float model."""
    scores = {
        name: {metric: scene_means(scorer.float_errors, metric) for metric in METRICS.values()}
        for name, scorer in scorers.to_truth.items()
    }
    facts = network_facts(load_model(NETWORK), *true_alpha.SIZE)
    size = megabytes(fetch_weights(NETWORK))
    return Record(facts.bits, facts.effective_flops, size, None, scores)


def measure(run: Run, model: Path, scorers: Scorers, output: Path) -> Record:
    """Score the model of a finished run, and return its record."""
    scores = {}
    for name, scorer in scorers.to_truth.items():
        scores[name] = {key: scorer.score(str(run), model, key) for key in METRICS.values()}
    if run.fit != NNCF:  # its exported model takes only the benchmark's frame size
        for name, noise in scorers.to_float.items():
            scores[name] = {key: noise.score(str(run), model, key) for key in (DIFFERENCE, FLICKER)}
    facts = network_facts(open_network(model), *true_alpha.SIZE)
    minutes = cpu_minutes(run, output)
    return Record(facts.bits, facts.effective_flops, megabytes(model), minutes, scores)


def read_records(folder: Path) -> dict[str, Record]:
    """Return the records in a folder, by name."""
    return {path.stem: Record(**read_json(path)) for path in folder.glob("*.json")}


def write_record(folder: Path, name: str, record: Record) -> None:
    """Add a record to a folder."""
    folder.mkdir(parents=True, exist_ok=True)
    write_json(folder / f"{name}.json", record._asdict())

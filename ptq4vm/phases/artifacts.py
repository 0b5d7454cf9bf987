"""Models and exported files as artifacts of Weights & Biases, which is an optional dependency."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lightning.pytorch.loggers import WandbLogger

from ptq4vm.graph.lineage import Lineage, read_lineage
from ptq4vm.model_files import FINAL_CHECKPOINT, REPORT, SLIM_CHECKPOINT
from ptq4vm.phases.loggers import wants_pictures
from ptq4vm.phases.recording.run_folder import RunFolder
from ptq4vm.phases.recording.verdict import leading_verdict, verdict_row


def log_model(logger: WandbLogger, path: Path) -> None:
    """Upload a model. The seeds of a network, phase and bits are versions of one artifact."""
    if lineage := read_lineage(path):
        logger.experiment.log_artifact(_model_artifact(path, lineage), aliases=[lineage["model"]])


def use_start(logger: WandbLogger, path: Path) -> None:
    """Declare a fit's start as its input. W&B refuses that offline, where the hashes must serve."""
    if not logger.experiment.offline and (lineage := read_lineage(path)):
        # By content: W&B finds the version that has this file, and uploads it only if none has.
        logger.experiment.use_artifact(_model_artifact(path, lineage))


def log_release(logger: WandbLogger, run: RunFolder) -> None:
    """Upload the exported files of a run, their verdicts, and the report."""
    import wandb

    verdicts = run.all_verdicts()
    for verdict in verdicts:
        values = {key: x for key, x in verdict.values().items() if "clip" not in key}  # no names
        artifact = _artifact([run.settings["network"], verdict.file], "export", values)
        artifact.add_file(str(run.folder / verdict.file), name=Path(verdict.file).name)
        logger.experiment.log_artifact(artifact)
    if rows := [verdict_row(verdict) for verdict in verdicts]:
        logger.log_table("verdicts", [*rows[0]], [[*row.values()] for row in rows])
    if leading := leading_verdict(run.named_verdicts(run.best_bits)):
        summary = verdict_row(leading) | {"passed": run.passed}
        summary["failed_rules"] = leading.values()["failed_rules"]
        for name, value in summary.items():
            logger.experiment.summary[f"verdict/{name.replace(' ', '_')}"] = value
    if wants_pictures(logger):  # the report shows the user's footage
        page = (run.folder / REPORT).read_text(encoding="utf-8")
        logger.experiment.log({"report": wandb.Html(page, inject=False, data_is_not_path=True)})


def _model_artifact(path: Path, lineage: Lineage) -> Any:
    artifact = _artifact([lineage["network"], lineage["phase"], lineage["bits"]], "model", lineage)
    name = SLIM_CHECKPOINT if lineage["bits"] == "W32A32" else FINAL_CHECKPOINT
    artifact.add_file(str(path), name=name)
    return artifact


def _artifact(words: Sequence[str], kind: str, metadata: Any) -> Any:
    import wandb

    name = re.sub(r"[^\w.]+", "-", "-".join(words), flags=re.ASCII)
    return wandb.Artifact(name, type=kind, metadata=dict(metadata))

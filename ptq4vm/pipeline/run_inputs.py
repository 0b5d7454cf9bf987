"""The models and the held-out clips of a finished run, also after it has moved."""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

from ptq4vm.data import Builtin, Composites, VideoMattingDataModule, Videos
from ptq4vm.data.coverage import describe_clips
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model
from ptq4vm.graph.float_model import find_weights
from ptq4vm.graph.probe import PROBE, require_same_network
from ptq4vm.graph.teacher import make_teacher
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.models.registry import origin_of
from ptq4vm.pipeline.evaluation import open_judged_clips
from ptq4vm.results.judged_on import JudgedOn
from ptq4vm.results.run_folder import RunFolder, read_calibration_files


def load_networks(run: RunFolder) -> dict[str, MattingModel]:
    """Load the final models of a run or fit, keyed by bits."""
    return {bits: load_model(run.checkpoint(bits)) for bits in run.bits}


def open_teacher_and_data(
    run: RunFolder,
    networks: Mapping[str, MattingModel],
    judged: JudgedOn,
    in_memory: MattingModel | None = None,
) -> tuple[MattingModel, VideoMattingDataModule]:
    """Return the float model of a finished run, and a datamodule with the clips to judge on.

    ``in_memory`` is the float model itself, which replaces the file of its weights.

    Raises:
        PTQ4VMError: The float weights or the clips are gone, the clips aren't held out, or
            ``in_memory`` isn't the float model of the run.
    """
    *_, last = networks.values()
    if in_memory is None:
        weights = _find_weights(run, last, judged.weights)
        teacher = float_network(last.name, weights, run.settings["downsample_ratio"])
    else:
        teacher = _copy_float_model(run, last, in_memory)
    data = _open_data(run, judged.data)
    data.attach(make_teacher(teacher))
    return teacher, data


def _copy_float_model(run: RunFolder, model: MattingModel, given: MattingModel) -> MattingModel:
    """Return a CPU copy of the float model of a run. The caller's model stays as it is."""
    teacher = deepcopy(float_network(given)).cpu().eval().requires_grad_(False)
    recorded = model.float_model or {}
    checksum = weights_checksum(teacher)
    if teacher.name != model.name or recorded.get("checksum", checksum) != checksum:
        raise PTQ4VMError(
            f"The model in {run.folder} was quantized from another network or other weights. Pass "
            "the float model of its fit as weights."
        )
    teacher.downsample_ratio = run.settings["downsample_ratio"]
    if PROBE in recorded:
        require_same_network(teacher, recorded[PROBE], "This model")
    return teacher


def _find_weights(run: RunFolder, model: MattingModel, given: Path | None) -> str:
    if given is not None:
        return find_weights(model.name, model.float_model, str(given))
    stored, recorded = run.settings["weights"], model.float_model
    if stored is None and not (recorded or {}).get("weights") and not origin_of(model.name):
        raise PTQ4VMError(
            "The float model was given in memory, so it can't be loaded again. Save its weights, "
            "and name the file: `ptq4vm release --weights FILE`. In Python, pass the model itself: "
            "release_run(folder, weights=network)."
        )
    if stored in (None, "official"):
        return stored or find_weights(model.name, recorded)
    path = str(run.locate(stored))
    return path if recorded is None else find_weights(model.name, {**recorded, "weights": path})


def _open_data(run: RunFolder, place: Path | None) -> VideoMattingDataModule:
    if place is None:
        if not run.data_root.exists() and _held_out_sources(run.settings["data"]["sources"]):
            raise PTQ4VMError(
                f"The clips of this run were in {run.data_root}, which is gone. Name held-out "
                "clips: `ptq4vm release --data CLIPS`."
            )
        return _open_own_data(run, run.data_root)

    fit = run.fit_of(run.rows[-1]).folder
    if not place.exists():
        raise PTQ4VMError(f"{place} doesn't exist. Give --data a video or a folder of clips.")
    in_place = read_calibration_files(fit, place.resolve()) if place.is_dir() else set()
    if in_place and all(path.exists() for path in in_place):  # the run's own folder, moved
        return _open_own_data(run, place)
    data = open_judged_clips(place, {"settle": run.settings["data"].get("settle", 0)})
    calibration = read_calibration_files(fit, run.data_root)
    if count := describe_clips(data.unscaled_clips(1), None, calibration).calibrated:
        raise PTQ4VMError(
            f"The model was calibrated on {count} of the clips in {place}. Judge it on clips that "
            "it hasn't seen."
        )
    return data


def _open_own_data(run: RunFolder, root: Path) -> VideoMattingDataModule:
    """Return a datamodule with the run's evaluation clips, without calibration data."""
    settings = run.settings["data"]
    height, width = settings["size"]
    options = {name: settings[name] for name in ("evaluation", "eval_clips", "eval_frames")}
    options |= {"settle": settings.get("settle", 0), "framing": settings.get("framing", "center")}
    options["source"] = Builtin()
    if sources := _held_out_sources(settings["sources"]):
        options |= {name: settings.get(name) for name in ("held_out", "score_held_out")}
        options["source"] = sources
    return VideoMattingDataModule(root=root, height=height, width=width, **options)


def _held_out_sources(sources: Sequence[Any]) -> list[Videos | Composites]:
    """Rebuild the data sources that contain a run's held-out clips."""
    described = [source for source in sources if isinstance(source, Mapping)]
    videos = [Videos(source["videos"]) for source in described if "videos" in source]
    return [*videos[:1], *(Composites(x["foregrounds"]) for x in described if "foregrounds" in x)]

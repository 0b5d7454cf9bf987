"""What `ptq4vm evaluate` scores: a model in its runtime, or a folder of mattes."""

from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from jsonargparse import Namespace

from ptq4vm.calibration import make_teacher
from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.data.coverage import describe_clips
from ptq4vm.data.sources.image_folders import advise_on_cutouts
from ptq4vm.deploy import ExportedNetwork, as_network
from ptq4vm.errors import OutputError, PTQ4VMError
from ptq4vm.fitting.callbacks import AlphaWriter
from ptq4vm.fitting.matting_module import MattingModule
from ptq4vm.fitting.recording.score_cache import mean_scores
from ptq4vm.graph import load_model, network_facts
from ptq4vm.graph.checkpoint import is_quantized_checkpoint, read_header
from ptq4vm.graph.float_model import FLOAT_MODEL, find_weights
from ptq4vm.graph.probe import require_alpha, take_probe
from ptq4vm.graph.teacher import scoring_copy
from ptq4vm.matting import open_model
from ptq4vm.matting.runtimes.exported_files import is_exported
from ptq4vm.matting.runtimes.model import ExportedModel
from ptq4vm.model_files import find_fitted, original_model
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import MattingModel, at_scoring_ratio, scoring_ratio
from ptq4vm.parsing.devices import print_device, trainer_device
from ptq4vm.parsing.options import console
from ptq4vm.pipeline.evaluation import cache_noise, score_frames
from ptq4vm.pipeline.stored_mattes import StoredMattes
from ptq4vm.results.camera_noise import PerFrameScores, noise_ratio
from ptq4vm.results.repetitions import without_seed
from ptq4vm.results.rows import Cost, Fidelity, ResultRow, Scores, read_scores
from ptq4vm.results.run_folder import RunFolder, read_calibration_files, read_run, values_by_frame
from ptq4vm.results.verdict import Limits, Verdict
from ptq4vm.settings.scoring import Coverage
from ptq4vm.types import FrameModel, MattingClip, MattingOutput
from ptq4vm.utils.digests import digest_file, short_hash
from ptq4vm.utils.overwrite import require_not_inputs
from ptq4vm.utils.progress import WorkBar

_MODEL_OPTIONS = {"alpha": None, "downsample_ratio": "auto", "runtime": None, "weights": None}
"""Options that have no effect on a folder of mattes, with their defaults."""


class Scored(NamedTuple):
    """The scores of a model or of mattes on a set of clips."""

    row: ResultRow
    per_frame: PerFrameScores
    coverage: Coverage
    conditions: dict[str, Any]
    noise: Scores | None = None
    """Noise floor: how much camera noise changes the float model's alpha; None if unknown."""


def limits_of(config: Namespace) -> Limits:
    """Return the limits of a verdict that the options set."""
    return Limits(config.max_difference, config.max_worst_clip)


def alpha_folder(config: Namespace, name: str) -> Path:
    """Return the folder for the mattes of a data set. Each set of a suite has its own."""
    return Path(config.alpha, "" if config.suite is None else name.partition("/")[0])


def _from_verdict(
    row: ResultRow, verdict: Verdict, coverage: Coverage, data: VideoMattingDataModule
) -> Scored:
    """Return the scores of a verdict in the form that `compare` reads."""
    clips = verdict.clips
    moving = [clip for clip in clips if clip.dtssd is not None]
    mad = fmean([clip.mad or 0.0 for clip in clips], [clip.frames for clip in clips])
    changes = [clip.dtssd or 0.0 for clip in moving], [clip.frames - 1 for clip in moving]
    fidelity = Fidelity(mad, fmean(*changes) if moving else None)
    content = {
        "clips": data.unscaled_clips().fingerprint(),
        "sizes": [(x.name, x.size) for x in clips],
    }
    conditions = {
        "protocol": None,
        "scoring": None,
        "downsample_ratio": min(coverage.ratios, default=None),
        "settings": data.settings(),
        "scored_clips": short_hash(content),
    }
    row = row._replace(fidelity=fidelity, noise_ratio=verdict.difference)
    return Scored(row, {}, coverage, conditions)


def _summarize(
    row: ResultRow, per_frame: PerFrameScores, coverage: Coverage, data: VideoMattingDataModule
) -> Scored:
    means = mean_scores(per_frame, {})
    conditions = {
        "protocol": coverage.protocol or data.evaluation_set.protocol,
        "downsample_ratio": min(coverage.ratios, default=None),
        "settings": data.settings(),
        "scored_clips": data.evaluation_set.fingerprint(),
    }
    row = row._replace(metrics=means.metrics, fidelity=means.fidelity)
    return Scored(row, per_frame, coverage, conditions)


def _require_true_alpha(data: VideoMattingDataModule, reason: str) -> None:
    source = data.evaluation_set.source
    if not data.evaluation_set.has_true_alpha:
        advice = advise_on_cutouts(source.used_entries) or "Choose evaluation clips that have it."
        raise PTQ4VMError(f"{source.names[0]} has no true alpha to score {reason}against. {advice}")


class EvaluatedMattes:
    """A folder of mattes to score."""

    def __init__(self, name: str, config: Namespace) -> None:
        self.config, self.folder = config, Path(name)
        for option, default in _MODEL_OPTIONS.items():
            if config[option] != default:
                raise PTQ4VMError(f"{self.folder} has mattes, not a model. Leave --{option} out.")

    def describe(self) -> dict[str, Any]:
        """Return the facts for a JSON file."""
        return {"weights_checksum": None}

    def score(self, name: str, data: VideoMattingDataModule, verdict: Verdict | None) -> Scored:
        """Return the scores against true alpha."""
        config, clips = self.config, data.evaluation_set
        _require_true_alpha(data, "the mattes ")
        # With --suite, --alpha writes a subfolder for each data set.
        of_data_set = self.folder / getattr(clips.source, "data_set", "")
        protocol = config.protocol or clips.protocol
        folder = of_data_set if of_data_set.is_dir() else self.folder
        module = StoredMattes(folder, config.scoring, protocol)
        per_frame = score_frames(module, data, config.accelerator)
        coverage = describe_clips(clips, None, protocol=protocol)
        return _summarize(ResultRow(name, "", "", {}), per_frame, coverage, data)


class EvaluatedModel:
    """A model to score, in the runtime that the options choose."""

    def __init__(self, name: str, config: Namespace) -> None:
        self.name, self.config = name, config
        device = None if config.accelerator == "auto" else str(trainer_device(config.accelerator))
        model = find_fitted(name)  # also if an old fit calls its start better
        # Always score a float model in float32, even if `matte` would use float16 on this GPU.
        self.backend = open_model(str(model), config.network, config.runtime, device, "float32")
        self.described = _describe(model, config.network)
        if isinstance(self.described, MattingModel):
            require_alpha(take_probe(self.described), self.described.name)
        self.ratio: float | None = None
        """Downsample ratio of all clips, if the user or the exported file sets one."""
        if config.downsample_ratio != "auto":
            self.ratio = config.downsample_ratio
        elif isinstance(self.backend, ExportedModel) and not self.backend.takes_any_ratio:
            self.ratio = self.backend.choose_ratio("auto")
        if self.ratio is not None:
            self.described.downsample_ratio = self.ratio
        self.file = model.resolve()
        self.run = _find_run(self.file)
        self.reference: MattingModel | None = None

    def describe(self) -> dict[str, Any]:
        """Return the facts for a JSON file. By ``origin``, `compare` finds the seeds of a fit."""
        facts = {"weights_checksum": _checksum(self.described), "runtime": self.config.runtime}
        if self.run is None:
            return facts
        model = original_model(self.file).relative_to(self.run.folder).as_posix()
        experiment = short_hash({"model": model, **without_seed(self.run)})
        origin = {"seed": self.run.record.get("seed"), "experiment": experiment}
        return facts | {"origin": origin}

    def load_reference(self, has_true_alpha: bool) -> None:
        """Load the float model. Only scores against true alpha can do without it."""
        config = self.config
        try:
            self.reference = _float_network(self.described, self.run, config)
        except PTQ4VMError as error:
            is_asked_for = limits_of(config).option is not None or config.weights is not None
            if is_asked_for or not has_true_alpha or isinstance(error, OutputError):
                raise
            console.print(f"not compared with the float network: {error}", style="yellow")

    def score(self, name: str, data: VideoMattingDataModule, verdict: Verdict | None) -> Scored:
        """Return the scores against true alpha if possible, and else against the float model."""
        clips = data.evaluation_set
        size = self.backend.description["size"] if isinstance(self.backend, ExportedModel) else None
        has_truth = clips.has_true_alpha and (size is None or set(clips.sizes) == {size})
        if verdict is None or has_truth:
            return self._test(name, data)
        if self.config.alpha is not None:
            self._test(name, data)
        if clips.has_true_alpha:
            console.print(f"{name} isn't scored against true alpha, which has another frame size.")
        row = _row(name, self.described, self.file, *clips.largest_size)
        calibrated = describe_clips(clips, None, self._calibration_files()).calibrated
        return _from_verdict(row, verdict, verdict.coverage._replace(calibrated=calibrated), data)

    def _calibration_files(self) -> set[Path]:
        return (
            set()
            if self.run is None
            else read_calibration_files(self.run.folder, self.run.data_root)
        )

    def _test(self, name: str, data: VideoMattingDataModule) -> Scored:
        config, described, source = self.config, self.described, data.evaluation_set.source
        if isinstance(described, ExportedNetwork) and isinstance(source, Videos):
            source.kept_size = described.description["size"]
        source.downsample_ratio = self.ratio or source.downsample_ratio
        reference = self.reference
        if reference is None:
            _require_true_alpha(data, "")
        else:
            teacher = make_teacher(reference)
            with WorkBar(console=console) as bar:
                data.attach(teacher, progress=bar)
                mattes = make_teacher(scoring_copy(reference), teacher.key)
                data.add_references(mattes, progress=bar)

        clips = data.evaluation_set
        module = _InRuntime(self, data)
        print_device(module.network.runs_on, self.backend.why)
        callbacks = [] if config.alpha is None else [AlphaWriter(alpha_folder(config, name))]
        per_frame = score_frames(module, data, config.accelerator, callbacks)

        coverage = describe_clips(clips, described, self._calibration_files(), config.protocol)
        with at_scoring_ratio(described, clips.downsample_ratio(*clips.largest_size)):
            row = _row(name, described, self.file, *clips.largest_size)
        scores = _summarize(row, per_frame, coverage, data)
        if reference is None:
            return scores
        path = cache_noise(reference, data, config.scoring, config.accelerator)
        times_noise = noise_ratio(per_frame, values_by_frame(path))
        row = scores.row._replace(noise_ratio=times_noise)
        return scores._replace(row=row, noise=read_scores(path))


class _InRuntime(MattingModule):
    """Scores a model in its runtime. A network of the user's own is exported for each ratio."""

    def __init__(self, model: EvaluatedModel, data: VideoMattingDataModule) -> None:
        clips, config = data.evaluation_set, model.config
        self._described = [model.described]  # in a list, so that Lightning doesn't move it
        self._backend, self._threads = model.backend, config.threads
        network = self._open(clips.downsample_ratio(*clips.sizes[0]))
        super().__init__(network, config.scoring, config.protocol or clips.protocol)

    def _open(self, of_clip: float | None) -> FrameModel:
        own = self._described[0]
        network = as_network(self._backend, scoring_ratio(own, of_clip), threads=self._threads)
        if network.fixed_ratio is None:
            network.downsample_ratio = own.downsample_ratio
        return network

    def test_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]
        ratio = scoring_ratio(self._described[0], batch.downsample_ratio)
        if self.network.fixed_ratio not in (None, ratio):
            self.network = self._open(batch.downsample_ratio)
        return super().test_step(batch, batch_idx)


def _find_run(model: Path) -> RunFolder | None:
    """Return the fit or the run that has written a model file, if it is still around it."""
    for folder in original_model(model).parents[:2] if model.is_file() else ():
        with suppress(PTQ4VMError):  # no run folder
            return read_run(folder)
    return None


def _describe(path: Path, network: str) -> FrameModel:
    """Load the model that provides the table's metadata. A checkpoint is loaded in PyTorch."""
    return ExportedNetwork(path) if is_exported(path) else load_model(path, network)


def _checksum(described: FrameModel) -> str:
    """Return the weights checksum used in run.json, or the file digest for an exported model."""
    if isinstance(described, ExportedNetwork):
        return digest_file(described.path)
    return weights_checksum(described)  # type: ignore[arg-type]


def _float_network(
    network: FrameModel, run: RunFolder | None, config: Namespace
) -> MattingModel | None:
    """Return the float network behind a quantized or slim network; None for a float network."""
    if isinstance(network, MattingModel) and network.qconfig is None and not network.relearned:
        return None
    recorded = getattr(network, "float_model", None)
    weights = config.weights
    if weights is None and run is not None and not (recorded and recorded.get("weights")):
        weights, recorded = run.settings["weights"], _with_path(recorded, run)
        if weights is None and recorded is None:
            raise PTQ4VMError("Its run was given one in memory. Name a file with --weights.")
    weights = find_weights(network.name, recorded, weights)
    require_not_inputs([config.json], [weights])
    reference = float_network(network.name, weights, network.downsample_ratio)
    return reference.to(trainer_device(config.accelerator))


def _with_path(recorded: Any, run: RunFolder) -> Any:
    """Add the path of the float weights, which exported files lack, from the run's own model."""
    checkpoint = run.checkpoint(run.bits[0])
    if recorded is None or not checkpoint.is_file() or not is_quantized_checkpoint(checkpoint):
        return recorded
    of_run = read_header(checkpoint).get(FLOAT_MODEL) or {}
    return of_run if of_run.get("checksum") == recorded.get("checksum") else recorded


def _row(name: str, network: FrameModel, file: Path, height: int, width: int) -> ResultRow:
    facts = network_facts(network, height, width)
    placement = facts.placement if facts.runtime == "torch" else facts.runtime
    cost = Cost.of(facts, file if file.is_file() else None)
    if isinstance(network, ExportedNetwork) and network.description["size"] is None:
        cost = Cost(cost.size_mb)  # it stores the operations of a size that isn't the scored one
    return ResultRow(name, facts.bits, placement, metrics={}, cost=cost)

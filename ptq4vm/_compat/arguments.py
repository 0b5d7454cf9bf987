"""Earlier arguments and attributes of functions and classes that are still there.

Each function here is called in place of the one that is named above it, with that one first.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import NoneType
from typing import TYPE_CHECKING, Any

from ptq4vm._compat import settings
from ptq4vm._compat.changes import accept
from ptq4vm._compat.names import import_current
from ptq4vm._compat.warning import other_budget, warn, warn_once

if TYPE_CHECKING:
    import torch  # which takes seconds


def _is(*kinds: type) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, kinds)


def _taken(names: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Take the arguments of these names out of all."""
    return {name: arguments.pop(name) for name in names.split() if name in arguments}


# ---- arguments in another order, and attributes --------------------------------------------------

accept(
    "deploy.exported.ExportedNetwork",
    forward="unroll",
    __call__="unroll",
    arguments=property(lambda _: {}),
    state_bound=property(lambda _: None),
    relu_links=lambda _: (),
)
accept("graph.trace.TracedLayer", "batch_norm activation source pooled", 2, _is(str, NoneType))
accept("models.base.MattingModel", relu_links=lambda _: ())
accept("models.download.WeightSource", "member", 4, lambda value: "." in value)
accept(
    "phases.biq.module.BlockReconstructionModule",
    "granularity learn_rounding learn_scales drop_prob rounding_lr scale_lr rounding_weight warmup "
    "output flow flow_weights scoring",
    4,
    ("block", "layer").__contains__,
    store="walk.store",
)
accept(
    "phases.gac.module.GACModule",
    "affine lr weight_lr max_grad_norm window truth_weight teacher_weight l1_weight mse_weight "
    "fgr_weight state_weight feature_weight coherence_weight flow_weight average output flow "
    "flow_weights scoring",
    2,
    ("per_channel", "per_layer").__contains__,
)
accept("settings.quantize.QuantizeSettings", share="auto_budget")
accept("quantizers.layers.QuantizedLayer", sum_step="accumulator_scale")


def _start_rounding(self: Any, weight: "torch.Tensor", *, straight: bool = False) -> None:
    warn("WeightQuantizer.start_rounding()", "quantizer.rounding = AdaRound(weight, grid)")
    kind = import_current("quantizers").ROUNDINGS["codes" if straight else "adaround"]
    self.rounding = kind.from_float(weight, self.grid)


accept(
    "quantizers.weight_quantizer.WeightQuantizer",
    mode=property(
        lambda quantizer: import_current("_compat.weight_rounding").get_mode(quantizer),
        lambda quantizer, mode: import_current("_compat.weight_rounding").set_mode(quantizer, mode),
    ),
    start_rounding=_start_rounding,
)


def _read_frames(self: Any, start: int, stop: int, num_frames: int | None = None) -> list[Any]:
    warn("VideoReader.read()", "VideoReader.sample()")
    return list(self.sample(start, stop))


@accept("video.reader.VideoReader", "whole", read=_read_frames)
def _video_reader(today: Any, *args: Any, whole: bool = True, **kwargs: Any) -> Any:
    """Ignore whether a file must be whole, which ``strict`` decides."""
    return today(*args, **kwargs)


# ---- jobs and phases -----------------------------------------------------------------------------

_QUANTIZE = (
    "data output network weights downsample_ratio bits budget rows qconfig target "
    "block_reconstruction gac block_steps block_batch_size gac_epochs gac_batch_size scoring "
    "trainer"
)
"""Arguments of `quantize` in their earlier order."""
_TODAY = "network data settings output weights downsample_ratio trainer"


@accept("pipeline.quantize.quantize", _QUANTIZE)
def _quantize(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Take the data first, and the fields of QuantizeSettings as arguments."""
    job, phases = import_current("pipeline").QuantizeSettings, import_current("phases")
    data_first = bool(args) and isinstance(args[0], import_current("data").VideoMattingDataModule)
    order = (_QUANTIZE if data_first else _TODAY).split()
    arguments = {**dict(zip(order, args, strict=False)), **kwargs}
    options = _taken(" ".join(job.__dataclass_fields__), arguments)
    if "network" in arguments and not (data_first or options):
        return today(*args, **kwargs)
    arguments.setdefault("network", "rvm_mobilenetv3")
    warn(
        "quantize(data, output, network, bits=...)",
        "quantize(network, data, QuantizeSettings(bits=...), output)",
    )
    phase_settings = {
        "block_reconstruction": phases.BlockReconstructionSettings,
        "gac": phases.GACSettings,
    }
    for name in phase_settings.keys() & options.keys():
        if not isinstance(options[name], phase_settings[name]):
            options[name] = phase_settings[name](**(options[name] or {}))
    if "auto" not in options.get("bits", ()):
        options.pop("budget", None)  # it decided nothing
    elif options.get("budget"):
        warn_once(other_budget(options["budget"]))
    arguments["settings"] = replace(arguments.get("settings", job()), **options)
    return today(**arguments)


@accept("phases.base.PTQPhase", "output flow flow_weights scoring", 3, _is(str, Path, NoneType))
def _phase(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Take the flow's settings one by one."""
    flow = _taken("flow flow_weights", kwargs)
    if len(args) < 5 and "settings" not in kwargs:  # the phase itself comes first
        warn("PTQPhase(flow=..., flow_weights=...)", "settings=FlowSettings(...)")
        kwargs["settings"] = import_current("phases.base").FlowSettings(**flow)
        kwargs.setdefault("output", None)
    return today(*args, **kwargs)


@accept("phases.callbacks.WorkProgress", "macs", 1, lambda macs: sum(macs.values()) > 2)
def _work_progress(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Take the layers' multiply-accumulates in place of their shares."""
    if "macs" in kwargs:
        warn("WorkProgress(macs=...)", "shares=...")
        macs = kwargs.pop("macs")
        total = max(1, sum(macs.values()))
        kwargs["shares"] = {name: count / total for name, count in macs.items()}
    return today(*args, **kwargs)


_EXPORT = "target opset dynamic_size pack simulate state_bits"


@accept("deploy.onnx.export.export_onnx", _EXPORT, 4, _is(str))
@accept("deploy.checked_export.export", f"{_EXPORT} clip frames tolerance progress", 4, _is(str))
def _export(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Take the fields of ExportOptions as arguments."""
    options = _taken(_EXPORT, kwargs)
    if options:
        warn("export(target=...)", "export(..., ExportOptions(target=...))")
        if options.get("pack"):
            options.pop("opset", None)  # which had no effect on it
        kwargs["options"] = import_current("deploy").ExportOptions(**options)
    return today(*args, **kwargs)


# ---- quantizers and metrics ----------------------------------------------------------------------


@accept("reporting.page.LayerReport", "float_modules", float_modules="ignored_modules")
@accept(
    "settings.qconfig.QConfig",
    "activation_grid depthwise_granularity equalize range_method float_modules layer_bits "
    "edge_bits",
    5,
    ("affine", "symmetric", "unsigned").__contains__,
    edge_bits="first_last_bits",
    float_modules="ignored_modules",
    equalize=property(lambda _: False),
)
def _qconfig(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Take renamed settings; ignore ``equalize``."""
    for name in settings.RENAMED.keys() & kwargs.keys():
        warn(f"{name}=...", f"{settings.RENAMED[name]}=...")
    if "equalize" in kwargs:
        warn_once(settings.NOT_EQUALIZED)
    return today(*args, **settings.current_qconfig(kwargs))


@accept("metrics.classes.matting_metrics", "conn normalize_grad", 2, _is(bool))
def _matting_metrics(
    today: Any, scoring: Any = "float", prefix: str = "", *args: Any, **kwargs: Any
) -> Any:
    """Take ``conn`` and ``normalize_grad`` in place of a protocol."""
    from torchmetrics import MetricCollection

    if not {"conn", "normalize_grad"} & kwargs.keys():
        return today(scoring, prefix, *args, **kwargs)
    warn("matting_metrics(conn=..., normalize_grad=...)", "protocol='hr' for neither of them")
    metrics = dict(today(scoring).items())
    metrics["grad"].normalize = kwargs.get("normalize_grad", True)
    if not kwargs.get("conn", True):
        del metrics["conn"]
    return MetricCollection(metrics, prefix=prefix or None, compute_groups=False)


# ---- clips ---------------------------------------------------------------------------------------


@accept(
    "data.datamodule.VideoMattingDataModule",
    "foregrounds backgrounds photographs composites videos held_out labels evaluation "
    "num_sequences seq_length height width enlarge augment seed batch_size steps_per_epoch "
    "eval_chunk eval_clips eval_frames num_workers cache_dir",
    2,
    _is(str),
)
def _data_module(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Take sources by name, and their settings beside them."""
    if len(args) == 3:
        *args, kwargs["source"] = args  # type: ignore[assignment]
    if len(args) > 2 or not settings.has_earlier_source(kwargs):
        return today(*args, **kwargs)
    beside = _taken(" ".join(settings.BESIDE_SOURCE), kwargs)
    source = settings.source_settings(kwargs.pop("source", "builtin"), beside)
    sources = [*map(_open, source if isinstance(source, list) else [source])]
    warn(", ".join(["source by name", *beside]), f"source={sources}")
    return today(*args, source=sources, **kwargs)


def _open(source: Any) -> Any:
    if isinstance(source, str):
        source = {"class_path": source, "init_args": {}}
    return getattr(import_current("data"), source["class_path"])(**source["init_args"])


def _build(
    kind: type,
    sequences: Any,
    teacher: Any,
    flow: Any,
    cache: Path,
    progress: Any = None,
    *,
    files: Any = None,
    num_workers: int = 0,
    what: str = "calibration sequences",
) -> Any:
    settings = replace(sequences.settings, num_workers=num_workers)
    return import_current("data.calibration.dataset").build_sequences(
        sequences.places, settings, sequences.key, teacher, flow, cache, progress, files, what
    )


@accept(
    "data.calibration.dataset.CalibrationSet",
    "teacher flow count",
    1,
    _is(str, Path),
    build=classmethod(_build),
)
def _calibration_set(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Read teacher and flow from folders of their own."""
    if not {"teacher", "flow"} <= kwargs.keys():
        return today(*args, **kwargs)
    warn("CalibrationSet(folder, teacher, flow, count)", "build_sequences, of data.calibration")
    teacher, flow = Path(kwargs.pop("teacher")), Path(kwargs.pop("flow"))

    class Joined(import_current("data.storage").CheckedFiles):  # type: ignore[misc, name-defined]
        def read(self, path: Path) -> dict[str, Any]:
            targets = super().read(teacher / path.name)
            alpha, _ = targets.pop("pha"), targets.pop("fgr")
            tensors = {**super().read(path), **targets, "teacher_pha": alpha}
            return {**tensors, **super().read(flow / path.name)}

    return today(*args, files=Joined(), **kwargs)


@accept(
    "types.CalibrationClip",
    "teacher_fgr teacher_state flow visible",
    5,
    lambda value: not isinstance(value, tuple | list),
)
def _calibration_clip(today: Any, kind: Any, *args: Any, **kwargs: Any) -> Any:
    """Drop the float network's foreground, and begin with a zero state."""
    if kwargs.pop("teacher_fgr", None) is not None:
        warn("CalibrationClip(teacher_fgr=...)", "nothing: it isn't kept")
    fields = {**dict(zip(kind._fields, args, strict=False)), **kwargs}
    if "first_state" not in fields and "teacher_state" in fields:
        frames = fields["index"].dim()
        first_states = [states.select(frames, 0) for states in fields["teacher_state"]]
        fields["first_state"] = tuple(state.new_zeros(state.shape) for state in first_states)
    return today(kind, **fields)


# ---- reports -------------------------------------------------------------------------------------


def _extra(row: Any) -> dict[str, float]:
    """Return the numbers of a row beside its metrics against the truth, size and operations."""
    numbers = {name: getattr(row.cost, name) for name in ("minutes", "peak_gb")}
    if row.fidelity is not None:
        numbers |= {f"{name}_to_float": getattr(row.fidelity, name) for name in ("mad", "dtssd")}
    return {name: value for name, value in numbers.items() if value is not None}


@accept(
    "reporting.results.ResultRow",
    "size_mb bit_operations extra",
    4,
    _is(int, float, NoneType),
    size_mb="cost.size_mb",
    bit_operations="cost.bit_operations",
    extra=property(_extra),
)
def _result_row(today: Any, *args: Any, **kwargs: Any) -> Any:
    """Take the fields of Cost and Fidelity as arguments."""
    fields = _taken("size_mb bit_operations extra", kwargs)
    if not fields:
        return today(*args, **kwargs)
    warn("ResultRow(size_mb=..., bit_operations=..., extra=...)", "cost=Cost(...), fidelity=...")
    reporting, extra = import_current("reporting"), fields.get("extra") or {}
    usage = {name: extra.get(name) for name in ("peak_gb", "minutes")}
    kwargs["cost"] = reporting.Cost(fields.get("size_mb"), fields.get("bit_operations"), **usage)
    mad, dtssd = extra.get("mad_to_float"), extra.get("dtssd_to_float")
    kwargs["fidelity"] = None if None in (mad, dtssd) else reporting.Fidelity(mad, dtssd)
    return today(*args, **kwargs)


@accept("reporting.tables.format_number", "unit")
def _format_number(today: Any, value: float | None, unit: float = 1.0) -> str:
    """Divide by a unit first."""
    return str(today(None if value is None else value / unit))


@accept("reporting.row_files.row_files", "names", 1, _is(Mapping))
@accept("reporting.page.write_page", "names shots inside path problem", 1, _is(Mapping))
def _without_names(today: Any, *args: Any, names: Any = None, **kwargs: Any) -> Any:
    """Ignore the names of the rows' files, which a run tells itself."""
    return today(*args, **kwargs)


@accept("models.tracing.frame_graph.FrameGraph", "program", 3, given="placeholders")
def _without_program(today: Any, *args: Any, program: Any = None, **kwargs: Any) -> Any:
    """Ignore the exported program, of which the graph was made."""
    return today(*args[:4], **kwargs)


def _take_videos(self: Any, names: list[str], paths: list[Path], settings: Any) -> None:
    """Use these clips, by these names."""
    clips = []
    for name, path in zip(names, paths, strict=True):
        frames = import_current("video.images").list_frames(path)
        kind = (
            "photograph"
            if import_current("video.folders").is_image(path) and not frames
            else "video"
        )
        clips.append(import_current("data.scan.inventory").Entry(kind, path, frames, name))
    self.use_entries(getattr(self, "root", settings.root), clips, settings)


def _find_root(root: Path) -> Path:
    """Return the folder that holds the sets: `root`, also if it is one, or its only subfolder."""
    data = import_current("data")
    found = data.EvaluationTree(str(root)).open(data.DataSettings(labels=False)).root
    return root if found == root.parent else Path(found)


accept("data.sources.videos.Videos", take=_take_videos)
accept("data.sources.image_folders.EvaluationTree", find_root=staticmethod(_find_root))

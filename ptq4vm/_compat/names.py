"""Modules, functions and classes of earlier versions, and where each is today."""

from importlib import import_module
from types import ModuleType
from typing import Any

from ptq4vm._compat.renamed import MEMBERS, MODULES

_CAME_FROM = {
    # Replacements come first: they do what the functions and classes of today do otherwise.
    "_compat.clips": (
        "data.building data.cutouts data.datasets data.references "
        "data:BuiltinSource,EvaluationSource,VideoMatteSource,VideoSource "
        "data.builtin:BuiltinSource data.calibration:CalibrationBuilder,DrawnSequences "
        "data.videos:VideoSource"
    ),
    "_compat.functions": (
        "export export.onnx former_names graph.equalize inference inference.runner "
        "mixed_precision cli.common:add_size_option cli.quantize_job:run=run_quantize_job "
        "cli.fit:find_checkpoint,newest_checkpoint "
        "cli.setting_names:list_settings,require_settings "
        "data.builtin:cut_out_portrait data.files:files_fingerprint data.storage:is_whole "
        "_compat.stored:numbered "
        "graph:float_twin_ graph.convert:float_twin_ models.module_network:as_traced "
        "phases.base:make_float_network calibration.global_calibration:end_global_calibration "
        "phases.global_calibration:end_global_calibration pipeline.evaluation:measure_noise "
        "settings.published:published_qconfig phases.augmentation:vary_clips "
        "settings.notices:batch_notices"
    ),
    "_compat.opening": (
        "deploy:MatteFrame,Way,composite_over,find_fastest,matte,open_network,write_mattes "
        "deploy.frames deploy.opening deploy.outputs deploy.runner inference inference.runner "
        "cli.devices:open_model matting.cache:model_cache"
    ),
    "_compat.stored": (
        "_compat.stored:present=upgrade deploy.exported:network_of "
        "matting.pytorch:state_shapes_by_network"
    ),
    "_compat.names": (
        "deploy.encodings:ENCODINGS_VERSION deploy.layout:Matte deploy.options:BITS_OUTSIDE"
    ),
    # ---- today's modules ----
    "calibration": "phases:make_teacher phases.base:make_teacher,teacher_key",
    "calibration.sensitivity": (
        "calibration.layer_errors sensitivity "
        "calibration.sensitivity:list_layers=quantizable_layers"
    ),
    "cli.commands.export": "cli.benchmark cli.web cli.weights",
    "cli.fit.recipe": "cli.fit_options:recipe_words",
    "pipeline.fit.recipe": "settings.fit_recipe",
    "cli.fit.summary": "cli.fit:saved_checkpoints",
    "cli.commands.runs": "cli.adapt",
    "data.calibration.loader": (
        "data.calibration:ShuffledPasses,clip_loader,collate_calibration "
        "data.loading:ShuffledPasses,collate_calibration"
    ),
    "data.sources.builtin": "data.builtin:spread_colours=spread_colors",
    "data.calibration.dataset": "data.calibration:in_floats=to_float32",
    "data.sources.composites": (
        "data.background_clips data.backgrounds data.cutouts "
        "data.backgrounds:Backgrounds=BackgroundClips data.datasets:FOREGROUND_LAYOUT"
    ),
    "data.calibration.sampling": "data.calibration:SequencePlace,draw_from_all,draw_sequences",
    "data.evaluation": "data.loading data.references",
    "data.scan.files": "data.files:cover_crop=cover_crop_clip,read_image=read_image_tensor",
    "data.inputs": "data.discovery data.inputs:Layout=DataFolders",
    "data.sources.base": "data.settings",
    "data.storage": "data.calibration:file_name",
    "data.sources.image_folders": "data.datasets data.suites",
    "data.sources.videos": "data.shots",
    "deploy": (
        "export export.onnx inference inference.benchmark inference.runner inference.runtimes"
    ),
    "deploy.checked_export": "deploy:MIN_FRAMES,export_checked=export",
    "deploy.parity": (
        "inference.parity deploy.checked_export:INVISIBLE,TOLERANCE,WAVERING,ParityError"
    ),
    "deploy.onnx.compilers": "deploy.encodings deploy.quant_nodes",
    "deploy.backends": (
        "deploy.frames deploy.opening deploy.outputs deploy.ratio inference.runner"
    ),
    "deploy.executorch": "deploy.runtimes deploy.description deploy.exported:is_exported",
    "deploy.exported": "deploy.description deploy.kernels deploy.runtimes inference.runtimes",
    "deploy.onnx.qdq": "export.integer",
    "deploy.onnx.layout": "deploy.pixels deploy.states export.states",
    "deploy.executorch_export": "deploy.decomposed",
    "deploy.passes.simplify": (
        "deploy.packing export.packing export.simplify "
        "export.simplify:unshare_zero_points=unshare_constants"
    ),
    "deploy.targets": "deploy.options export.targets",
    "deploy.web": "deploy.web_runtime",
    "utils.digests": "data.files:content_digest data.storage:short_hash",
    "utils.distributed": (
        "processes:count,first_alone,gather,once=run_on_main,rank,share,together "
        "distributed:leads=is_main_process,once=run_on_main"
    ),
    "utils.files": (
        "atomic_io cache ownership reading writing models.download:cache_folder "
        "models.weights:cache_folder reading:typed=validate "
        "files:typed=validate,written_whole=atomic_write"
    ),
    "flow.providers": "flow.raft",
    "graph": "graph:Cost=NetworkCost graph.convert:Cost=NetworkCost",
    "graph.blocks": "graph.capture graph.partition",
    "graph.checkpoint": "graph.tensor_checks",
    "graph.convert": "graph.fold_bn",
    "graph.teacher": "calibration.teacher",
    "matting.cpu": "deploy.kernels deploy.runtimes",
    "matting.description": (
        "deploy.description deploy.exported:read_description inference.runtimes"
    ),
    "matting.jobs": "deploy.jobs deploy.runner",
    "matting.model": "deploy.opening deploy.ratio",
    "matting.outputs": "deploy.frames deploy.outputs",
    "matting.prefetch": (
        "deploy.ahead:ahead=prefetch deploy.runner:ahead=prefetch inference.ahead:ahead=prefetch"
    ),
    "matting.runner": "deploy.runner",
    "matting.runtimes": (
        "deploy.runtimes deploy.runtimes:RUNTIMES,import_runtime,checking_runtime=choose_runtime "
        "settings.export:require_runtime"
    ),
    "metrics.functional": "metrics.gradient",
    "models.download": "models.weights:WEIGHTS,WeightSource,fetch_weights",
    "models.modnet": "models.modnet_modules",
    "models.registry": "graph.described",
    "models.rvm_layers": "models.guided_filter models.rvm_encoders models.rvm_modules",
    "models.tracing.export": "models.frame_graph:trace_frame",
    "models.weights": "models.onnx_weights",
    "phases": "phases.settings",
    "phases.base": "phases.settings",
    "phases.callbacks": "callbacks",
    "phases.edge_crops": "phases.slim.slimming:draw_crop",
    "phases.fitting.checkpoints": "phases.checkpoints",
    "phases.fitting.resume_fingerprint": "phases.contract",
    "phases.fitting.folding": "phases.finishing",
    "phases.fitting.custom_loader": "phases.plain_clips",
    "phases.fitting.progress_lines": "phases.progress_lines",
    "phases.fitting.interruptions": "phases.fitting.interruptions:RecentState=LastGoodCheckpoint",
    "phases.fitting.requeue": "phases.fitting.interruptions:DeferredRequeue",
    "phases.fitting.matting_module": "phases.scoring phases.base:FloatMattes,MattingModule",
    "phases.fitting.resume_checks": (
        "phases.fitting.checkpoints:describe_resumption,require_contract,require_shapes "
        "phases.fitting.checkpoints:has_earlier_framing=has_legacy_framing"
    ),
    "phases.fitting.seeds": "phases.seeds",
    "phases.fitting.snapshot": "phases.snapshot",
    "phases.fitting.initial_model": "phases.starts phases.gac:find_start",
    "phases.fitting.stops": "phases.stops",
    "phases.fitting.teacher_student": "phases.taught",
    "phases.fitting.trainer_checks": "phases.trainer_checks",
    "phases.gac.method": "calibration.global_calibration calibration.windows",
    "phases.losses": "calibration.layerwise calibration.losses",
    "phases.optimizers": "calibration.block_steps calibration.optimizers phases.muon",
    "phases.biq.method": "calibration.block_steps calibration.reconstruction",
    "phases.biq.stages": "phases.biq.plan:Stage phases.plan:Stage",
    "phases.slim.channels": "phases.slim_channels",
    "phases.slim.slimming": "phases.slimming",
    "phases.solver.input_scales": "calibration.input_scales phases.input_scales",
    "phases.solver.layer_samples": "phases.layer_samples",
    "phases.solver.gptq": "phases.least_squares",
    "pipeline": "pipeline:Row=Method pipeline.rows:Row=Method",
    "pipeline.fit.resume": "cli.fit:version_folder=claim_folder",
    "pipeline.run.steps": "pipeline.folder:ClaimedFolder=Run",
    "utils.processes": "programs ownership:is_running,process_id,this_process",
    "quantizers": (
        "quantizers.adaround "
        "quantizers:LatentRounding=LearnedCodes,LearnedRounding=AdaRound "
        "quantizers:left_float=disable_quantization,weights_prepared=cached_weights "
        "quantizers.layers:left_float=disable_quantization,weights_prepared=cached_weights "
        "quantizers.rounding:LatentRounding=LearnedCodes,LearnedRounding=AdaRound"
    ),
    "utils.progress": "reporting.progress reporting.usage",
    "quantizers.convolution": (
        "quantizers.fast:ConvGeometry,affine_conv2d,conv2d,pad_and_shift,plain_affine_conv2d"
    ),
    "quantizers.fast": ("quantizers.functional:centred_codes,fake_quantize,random_mask"),
    "quantizers.functional": (
        "quantizers.adaround "
        "quantizers:dequantize=dequantize_tensor,quantize=quantize_tensor "
        "quantizers.functional:dequantize=dequantize_tensor,quantize=quantize_tensor"
    ),
    "quantizers.layers": "quantizers.affine",
    "quantizers.weights": "quantizers.rounding quantizers.weight_quantizer",
    "reporting": "reporting.runs reporting.speeds reporting.tables:ResultRow,write_metrics",
    "reporting.charts": "reporting.page_charts",
    "reporting.comparison": "reporting.tables:compare_runs,list_runs",
    "reporting.pictures": "reporting.bars",
    "reporting.results": "pipeline.scores reporting.runs reporting.speeds",
    "reporting.row_files": "reporting.run_folder:RowFiles,row_files",
    "reporting.run_folder": (
        "pipeline.record reporting.evidence reporting.run_artifacts reporting.runs "
        "reporting.run_folder:read_settings=read_run_settings"
    ),
    "settings.export": "export_options",
    "settings.qconfig": "quantizers.qconfig",
    "settings.quantize": "pipeline.rows pipeline.settings",
    "settings.explicit": "settings.resolve:list_stated",
    "settings.targets": "deploy.options export.targets deploy.targets:TARGETS,find_target",
    "utils.torch_files": "reading:load_safetensors",
    "video": "inference inference.video_io video:COLOURS=COLORS",
    "video.alpha": "matting.alpha data.true_alpha:find_white,read_levels",
    "video.backgrounds": (
        "inference.backgrounds video.backgrounds:COLOURS=COLORS,parse_colour=parse_color"
    ),
    "video.folders": "data.videos:VIDEO_SUFFIXES video.reader:VIDEO_SUFFIXES",
    "reporting.camera_noise": "reporting.verdict:mean_ratio",
    "video.frames": "inference.frames",
    "video.images": "inference.image_io data.files:IMAGE_SUFFIXES,list_frames,natural_key",
    "video.reader": (
        "inference.video_io video.deinterlacing video.films video.films:FilmReader=VideoReader"
    ),
    "video.videos": "inference.video_io",
}
"""By today's module, below ``ptq4vm``: modules that are gone, whose names it has, and single names.

Where several modules have the names of one that is gone, the first one counts. Single names are
written ``module:name,earlier=today's``.
"""

RELOCATED = {f"ptq4vm.{old}": f"ptq4vm.{new}" for old, new in MODULES.items()}
NAMES: dict[str, dict[str, tuple[str, str]]] = {}
"""Today's module and name, by earlier module and name."""
MOVED: dict[str, list[str]] = {}
"""Today's modules by one that is gone."""

for _place, _sources in _CAME_FROM.items():
    for _module, _, _names in (source.partition(":") for source in _sources.split()):
        if not _names:
            MOVED.setdefault(f"ptq4vm.{_module}", []).append(f"ptq4vm.{_place}")
        for _earlier, _, _today in (name.partition("=") for name in _names.split(",") if name):
            _current = NAMES.setdefault(f"ptq4vm.{MODULES.get(_module, _module)}", {})
            _current[_earlier] = f"ptq4vm.{_place}", _today or _earlier

for _module, _names in MEMBERS.items():
    for _old, _new in (name.split("=") for name in _names.split()):
        NAMES.setdefault(f"ptq4vm.{_module}", {})[_old] = f"ptq4vm.{_module}", _new


BITS_OUTSIDE = 8, 32
ENCODINGS_VERSION = "1.0.0"


class Matte(str):
    """Deprecated: use Literal["fgr", "pha"], of typing."""


def import_current(module: str) -> Any:
    """Import one of today's modules, named below ``ptq4vm``.

    They build on this layer, which therefore imports them only when it is asked for them.
    """
    return import_module(f"ptq4vm.{module}")


def public_names(module: ModuleType) -> list[str]:
    """Return the names that ``from module import *`` takes."""
    return getattr(module, "__all__", [name for name in vars(module) if name[0] != "_"])


def current_place(module: str, name: str) -> tuple[str, str]:
    """Return today's module and name of an earlier one, which may have moved several times.

    Names that aren't earlier ones are returned as they are.
    """
    module = RELOCATED.get(module, module)
    if name in NAMES.get(module, {}):
        return current_place(*NAMES[module][name])
    if module not in MOVED:
        return module, name
    *others, last = MOVED[module]
    for place in others:
        if name in public_names(import_module(place)) or name in NAMES.get(place, {}):
            return current_place(place, name)
    return current_place(last, name)


def relocated_path(path: str) -> str:
    """Return a class path with its module's current path. This imports nothing."""
    module, dot, name = path.rpartition(".")
    return f"{RELOCATED.get(module, module)}{dot}{name}"


def stored_path(kind: type) -> str:
    """Return the class path to write into files. It stays the same when the module moves."""
    original = {new: old for old, new in RELOCATED.items()}
    return f"{original.get(kind.__module__, kind.__module__)}.{kind.__qualname__}"


def current_path(path: str) -> str:
    """Return a class path such as ``ptq4vm.callbacks.AlphaStrips`` by today's names."""
    module, dot, name = path.rpartition(".")
    return dot.join(current_place(module, name)) if dot else path

"""Modules, functions and classes of earlier versions, and where each is today."""

from importlib import import_module
from types import ModuleType
from typing import Any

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
        "settings.published:published_qconfig"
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
        "deploy.encodings:ENCODINGS_VERSION deploy.layout:Matte deploy.options:BITS_OUTSIDE "
        "_compat.names:todays=import_current _compat.names:todays_place=current_place "
        "_compat.names:todays_path=current_path"
    ),
    # ---- today's modules ----
    "_compat.settings": "_compat.settings:todays_qconfig=current_qconfig",
    "calibration": "phases:make_teacher phases.base:make_teacher,teacher_key",
    "calibration.sensitivity": (
        "calibration.layer_errors sensitivity "
        "calibration.sensitivity:list_layers=quantizable_layers"
    ),
    "cli.__init__": "cli.__init__:by_todays_names=translate_legacy_options",
    "cli.commands.export": "cli.benchmark cli.web cli.weights",
    "cli.fit.recipe": "cli.fit_options:recipe_words cli.fit.recipe:recipe_words=recipe_argv",
    "data.prepared": "data.prepared:SharedResults=PreparedData",
    "data.scan.alpha_folders": "data.scan.alpha_folders:split_words=split_argv",
    "data.teacher_keys": "data.teacher_keys:identified=with_cache_key",
    "deploy.dry_run": "deploy.dry_run:require_expressible=check_exportable",
    "deploy.onnx.dead_channels": (
        "deploy.onnx.dead_channels:drop_idle_channels_=drop_dead_channels_"
    ),
    "models.dead_channels": "models.dead_channels:fill_idle_channels_=fill_dead_channels_",
    "phases.fitting.resume_checks": (
        "phases.fitting.checkpoints:describe_resumption,require_contract,require_shapes "
        "phases.fitting.checkpoints:has_earlier_framing=has_legacy_framing"
    ),
    "phases.solver.headroom": (
        "phases.solver.headroom:ROOMS=HEADROOM_FACTORS "
        "phases.solver.headroom:leave_room_=add_headroom_"
    ),
    "phases.solver.outliers": "phases.solver.outliers:find_loud_sequences=find_outlier_sequences",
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
        "inference.parity deploy.checked_export:INVISIBLE,TOLERANCE,WAVERING,ParityError "
        "deploy.parity:WAVERING=NOISE_FLOOR_FACTOR "
        "deploy.parity:measure_wavering=measure_noise_floor"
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
    "deploy.targets": "deploy.options export.targets deploy.targets:misfits=target_violations",
    "deploy.web": "deploy.web_runtime",
    "pipeline.run.checkpoint_rows": "pipeline.run.checkpoint_rows:copy_whole=atomic_copy",
    "pipeline.run.export": "pipeline.run.export:deliver=export_and_benchmark",
    "pipeline.run.report": "pipeline.run.report:look_inside=analyze_layers",
    "pipeline.scoring.exported": "pipeline.scoring.exported:judge_models=evaluate_exports",
    "reporting.page": "reporting.page:Inside=LayerReport",
    "reporting.verdict": "reporting.verdict:JudgedClip=ClipScore",
    "utils.digests": "data.files:content_digest data.storage:short_hash",
    "utils.distributed": (
        "processes:count,first_alone,gather,once=run_on_main,rank,share,together "
        "distributed:leads=is_main_process,once=run_on_main utils.distributed:count=world_size "
        "utils.distributed:share=shard utils.distributed:gather_shares=gather_shards "
        "utils.distributed:ask_main=broadcast_from_main "
        "utils.distributed:first_alone=main_process_first"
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
    "phases.fitting.checkpoints": ("phases.checkpoints"),
    "phases.fitting.resume_fingerprint": (
        "phases.contract phases.fitting.resume_fingerprint:plain=to_jsonable"
    ),
    "phases.fitting.folding": (
        "phases.finishing phases.fitting.folding:FinishingModule=FoldingModule"
    ),
    "phases.fitting.custom_loader": "phases.plain_clips",
    "phases.fitting.progress_lines": "phases.progress_lines",
    "phases.fitting.interruptions": "phases.fitting.interruptions:RecentState=LastGoodCheckpoint",
    "phases.fitting.requeue": "phases.fitting.interruptions:DeferredRequeue",
    "phases.fitting.matting_module": "phases.scoring phases.base:FloatMattes,MattingModule",
    "phases.fitting.seeds": "phases.seeds phases.fitting.seeds:seeded_inside=isolated_seed",
    "phases.fitting.snapshot": "phases.snapshot",
    "phases.fitting.initial_model": (
        "phases.starts phases.gac:find_start "
        "phases.fitting.initial_model:load_start=load_initial_model "
        "phases.fitting.initial_model:bits_of_start=initial_bits"
    ),
    "phases.fitting.stops": "phases.stops",
    "phases.fitting.teacher_student": (
        "phases.taught phases.fitting.teacher_student:TaughtModule=TeacherStudentModule"
    ),
    "phases.fitting.trainer_checks": (
        "phases.trainer_checks phases.fitting.trainer_checks:is_trial=is_fast_dev_run"
    ),
    "phases.gac.method": "calibration.global_calibration calibration.windows",
    "phases.losses": "calibration.layerwise calibration.losses",
    "phases.optimizers": "calibration.block_steps calibration.optimizers phases.muon",
    "phases.biq.method": "calibration.block_steps calibration.reconstruction",
    "phases.slim.channels": "phases.slim_channels",
    "phases.slim.slimming": "phases.slimming",
    "phases.solver.input_scales": "calibration.input_scales phases.input_scales",
    "phases.solver.layer_samples": "phases.layer_samples",
    "phases.solver.gptq": "phases.least_squares phases.solver.gptq:round_with_feedback=gptq_round",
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
    "settings.explicit": (
        "settings.resolve:list_stated settings.explicit:list_stated=explicit_keys "
        "settings.explicit:is_stated=is_explicit"
    ),
    "settings.targets": "deploy.options export.targets deploy.targets:TARGETS,find_target",
    "utils.torch_files": "reading:load_safetensors",
    "video": "inference inference.video_io video:COLOURS=COLORS",
    "video.alpha": "matting.alpha data.true_alpha:find_white,read_levels",
    "video.backgrounds": (
        "inference.backgrounds video.backgrounds:COLOURS=COLORS,parse_colour=parse_color"
    ),
    "video.folders": "data.videos:VIDEO_SUFFIXES video.reader:VIDEO_SUFFIXES",
    "reporting.camera_noise": (
        "reporting.verdict:mean_ratio reporting.camera_noise:Curves=PerFrameScores"
    ),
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

_RELOCATED: dict[str, str] = {
    "calibration.walk": "calibration.activation_cache",
    "phases.block_reconstruction": "phases.biq.module",
    "phases.fitting.contract": "phases.fitting.resume_fingerprint",
    "phases.fitting.finishing": "phases.fitting.folding",
    "phases.fitting.plain_clips": "phases.fitting.custom_loader",
    "phases.fitting.position": "phases.fitting.resume_position",
    "phases.fitting.scoring": "phases.fitting.matting_module",
    "phases.fitting.starts": "phases.fitting.initial_model",
    "phases.fitting.taught": "phases.fitting.teacher_student",
    "phases.gac": "phases.gac.module",
    "phases.global_calibration": "phases.gac.method",
    "phases.plan": "phases.biq.plan",
    "phases.reconstruction": "phases.biq.method",
    "phases.solver.channels": "phases.solver.channel_stats",
    "phases.solver.fine_scales": "phases.solver.scales_8bit",
    "phases.solver.least_squares": "phases.solver.gptq",
    "phases.solver.loud_sequences": "phases.solver.outliers",
    "phases.solver.room": "phases.solver.headroom",
    "phases.varied_clips": "phases.augmentation",
    "pipeline.checkpoint_rows": "pipeline.run.checkpoint_rows",
    "pipeline.delivery": "pipeline.run.export",
    "pipeline.fit_config": "pipeline.run.row_config",
    "pipeline.fit_folder": "pipeline.fit.resume",
    "pipeline.fit_recipe": "pipeline.fit.recipe",
    "pipeline.fit_scores": "pipeline.scoring.summary",
    "pipeline.fit_scoring": "pipeline.scoring.fit",
    "pipeline.fits": "pipeline.fit.record",
    "pipeline.folder": "pipeline.run.resume",
    "pipeline.judging": "pipeline.scoring.exported",
    "pipeline.progress": "pipeline.run.progress",
    "pipeline.report": "pipeline.run.report",
    "pipeline.result": "pipeline.run.result",
    "pipeline.run": "pipeline.run.steps",
    "pipeline.run_settings": "pipeline.run.settings",
    "pipeline.scoring": "pipeline.scoring.cache",
    "pipeline.tracking": "pipeline.run.tracking",
    "pipeline.trainers": "pipeline.run.trainers",
    "cli.common": "cli.parsing.options",
    "cli.early_check": "cli.parsing.early_check",
    "cli.evaluate": "cli.commands.evaluate",
    "cli.evaluate_job": "cli.commands.evaluate_job",
    "cli.export": "cli.commands.export",
    "cli.fit": "cli.fit.lightning_cli",
    "cli.fit_models": "cli.fit.checkpoints",
    "cli.fit_options": "cli.fit.settings",
    "cli.fit_recipe": "cli.fit.recipe",
    "cli.fit_summary": "cli.fit.summary",
    "cli.matte": "cli.commands.matte",
    "cli.mistakes": "cli.parsing.errors",
    "cli.network_option": "cli.parsing.network_option",
    "cli.public_data": "cli.commands.public_data",
    "cli.quantize": "cli.commands.quantize",
    "cli.quantize_job": "cli.commands.quantize_job",
    "cli.row_options": "cli.commands.row_options",
    "cli.runs": "cli.commands.runs",
    "cli.sensitivity": "cli.commands.sensitivity",
    "cli.short_help": "cli.parsing.short_help",
    "cli.sweeps": "cli.fit.sweeps",
    "cli.words": "cli.parsing.argv",
    "data.alpha_clips": "data.sources.alpha_clips",
    "data.alpha_folders": "data.scan.alpha_folders",
    "data.batches": "data.calibration.loader",
    "data.builtin": "data.sources.builtin",
    "data.calibration": "data.calibration.dataset",
    "data.composites": "data.sources.composites",
    "data.drawing": "data.calibration.sampling",
    "data.files": "data.scan.files",
    "data.inventory": "data.scan.inventory",
    "data.listing": "data.scan.listing",
    "data.mattes": "data.scan.matte_detection",
    "data.motion": "data.scan.motion",
    "data.own_code": "data.code_digest",
    "data.people": "data.calibration.people",
    "data.photographs": "data.scan.photographs",
    "data.public": "data.sources.public",
    "data.roles": "data.sources.roles",
    "data.shared_results": "data.prepared",
    "data.sources": "data.sources.base",
    "data.teachers": "data.teacher_keys",
    "data.transforms": "data.calibration.transforms",
    "data.trees": "data.sources.image_folders",
    "data.true_alpha": "data.sources.true_alpha",
    "data.videos": "data.sources.videos",
    "deploy.any_size": "deploy.onnx.any_size",
    "deploy.byte_packing": "deploy.passes.byte_packing",
    "deploy.compilers": "deploy.onnx.compilers",
    "deploy.exact_sizes": "deploy.onnx.exact_sizes",
    "deploy.exporters": "deploy.onnx.exporters",
    "deploy.few_channels": "deploy.passes.few_channels",
    "deploy.folded_scales": "deploy.passes.folded_scales",
    "deploy.idle_channels": "deploy.onnx.dead_channels",
    "deploy.integer": "deploy.onnx.qdq",
    "deploy.layout": "deploy.onnx.layout",
    "deploy.litert": "deploy.litert.translate",
    "deploy.litert_layout": "deploy.litert.layout",
    "deploy.missing_functions": "deploy.onnx.missing_functions",
    "deploy.onnx": "deploy.onnx.export",
    "deploy.operators": "deploy.onnx.operators",
    "deploy.program": "deploy.executorch_export",
    "deploy.rvm_tail": "deploy.onnx.rvm_tail",
    "deploy.simplify": "deploy.passes.simplify",
    "deploy.splitting": "deploy.passes.splitting",
    "deploy.stateful": "deploy.onnx.stateful",
    "deploy.static_graph": "deploy.litert.static_graph",
    "deploy.tflite": "deploy.litert.flatbuffer",
    "deploy.tiny_values": "deploy.passes.tiny_values",
    "deploy.trial": "deploy.dry_run",
    "models.cutting": "models.tracing.partition",
    "models.frame_graph": "models.tracing.frame_graph",
    "models.graph_passes": "models.tracing.graph_passes",
    "models.idle_channels": "models.dead_channels",
    "models.known_buffers": "models.tracing.known_buffers",
    "models.lengths": "models.tracing.lengths",
    "models.module_network": "models.tracing.network",
    "models.own_network": "models.custom_network",
    "models.plain_layers": "models.tracing.plain_layers",
    "models.plain_operators": "models.tracing.plain_operators",
    "models.states": "models.tracing.states",
    "models.tracing": "models.tracing.export",
    "digests": "utils.digests",
    "distributed": "utils.distributed",
    "downloads": "utils.downloads",
    "files": "utils.files",
    "machine": "utils.machine",
    "processes": "utils.processes",
    "progress": "utils.progress",
    "quiet": "utils.quiet",
    "settings.stated": "settings.explicit",
    "terminal": "utils.terminal",
    "torch_files": "utils.torch_files",
    "values": "utils.values",
    "yaml_files": "utils.yaml_files",
    "earlier": "_compat",
    "earlier.alias": "_compat.alias",
    "earlier.arguments": "_compat.arguments",
    "earlier.changes": "_compat.changes",
    "earlier.clips": "_compat.clips",
    "earlier.command_line": "_compat.command_line",
    "earlier.finder": "_compat.finder",
    "earlier.functions": "_compat.functions",
    "earlier.names": "_compat.names",
    "earlier.opening": "_compat.opening",
    "earlier.retrained_fits": "_compat.retrained_fits",
    "earlier.settings": "_compat.settings",
    "earlier.stored": "_compat.stored",
    "earlier.stored_runs": "_compat.stored_runs",
    "earlier.warning": "_compat.warning",
    "earlier.weight_rounding": "_compat.weight_rounding",
}
"""Current path of each module that moved as a whole, by its old path below ``ptq4vm``.

These old paths give no warning, because stored configurations and checkpoints contain some of them.
"""

RELOCATED = {f"ptq4vm.{old}": f"ptq4vm.{new}" for old, new in _RELOCATED.items()}
NAMES: dict[str, dict[str, tuple[str, str]]] = {}
"""Today's module and name, by earlier module and name."""
MOVED: dict[str, list[str]] = {}
"""Today's modules by one that is gone."""

for _place, _sources in _CAME_FROM.items():
    for _module, _, _names in (source.partition(":") for source in _sources.split()):
        if not _names:
            MOVED.setdefault(f"ptq4vm.{_module}", []).append(f"ptq4vm.{_place}")
        for _earlier, _, _today in (name.partition("=") for name in _names.split(",") if name):
            _current = NAMES.setdefault(f"ptq4vm.{_RELOCATED.get(_module, _module)}", {})
            _current[_earlier] = f"ptq4vm.{_place}", _today or _earlier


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
    places = (place for place in others if name in public_names(import_module(place)))
    return current_place(next(places, last), name)


def relocated_path(path: str) -> str:
    """Return a class path with its module's current path. This imports nothing."""
    module, dot, name = path.rpartition(".")
    return f"{RELOCATED.get(module, module)}{dot}{name}"


def current_path(path: str) -> str:
    """Return a class path such as ``ptq4vm.callbacks.AlphaStrips`` by today's names."""
    module, dot, name = path.rpartition(".")
    return dot.join(current_place(module, name)) if dot else path

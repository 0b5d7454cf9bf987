"""Quantization job: calibration set, BIQ, GAC, scores, export and report, in a run folder."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import torch

from ptq4vm.calibration.bit_allocation import CANDIDATE_BITS, choose_bits
from ptq4vm.calibration.sensitivity import BASE_BITS, measure_sensitivity
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.deploy.dry_run import check_exportable
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import FINAL_CHECKPOINT
from ptq4vm.graph.convert import check_qconfig
from ptq4vm.graph.probe import require_alpha, take_probe
from ptq4vm.matting.runtimes import RUNTIMES, require_runtime
from ptq4vm.model_files import MODEL_FILE, SLIM_CHECKPOINT
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import MattingModel, on_cpu
from ptq4vm.models.custom_network import with_any_weights
from ptq4vm.phases import BlockReconstructionSettings
from ptq4vm.phases.fitting.requeue import requeue_on_signal
from ptq4vm.phases.slim.slimming import require_slimmable
from ptq4vm.phases.solver.custom import find_solver
from ptq4vm.pipeline.recipe import Recipe, open_recipe
from ptq4vm.pipeline.run.checkpoint_rows import atomic_copy, check_checkpoints, take_checkpoint
from ptq4vm.pipeline.run.export import choose_size, export_and_benchmark
from ptq4vm.pipeline.run.report import load_networks, write_report
from ptq4vm.pipeline.run.result import QuantizeResult, describe_result, read_result, write_table
from ptq4vm.pipeline.run.resume import choose_folder, claim, describe_run
from ptq4vm.pipeline.run.row_files import list_changed, read_rows
from ptq4vm.pipeline.run.settings import decide_run
from ptq4vm.pipeline.run.steps import Run
from ptq4vm.pipeline.scoring.exported import evaluate_exports
from ptq4vm.quantizers import QConfig, find_rounding
from ptq4vm.recipes import DEFAULT_RECIPE
from ptq4vm.reporting import ResultRow
from ptq4vm.reporting.best_row import choose_row
from ptq4vm.reporting.run_folder import read_record, read_run, record_end, record_facts
from ptq4vm.settings.export import ExportOptions, TargetName
from ptq4vm.settings.quantize import AUTO, QuantizeSettings
from ptq4vm.utils import distributed
from ptq4vm.utils.progress import WorkBar, print_notes
from ptq4vm.utils.quiet import quiet_lightning
from ptq4vm.video import require_size

_SLIM_EPOCH = 100
"""Maximum steps per epoch for the slim decoder. Its fit resumes at epoch boundaries."""


@quiet_lightning()
def quantize(
    network: str | MattingModel,
    data: VideoMattingDataModule | str | Path,
    settings: QuantizeSettings | None = None,
    output: str | Path | None = None,
    weights: str | None = None,
    downsample_ratio: float | None = None,
    trainer: dict[str, Any] | None = None,
    size: tuple[int, int] | None = None,
    tolerance: float | None = None,
    recipe: str | Recipe | None = None,
    numbered: bool = False,
    export: bool | None = None,
) -> QuantizeResult:
    """Quantize a model, compare it with the float model, and measure its speed.

    Repeating a call resumes an interrupted run, or returns the result of a finished run. Arguments
    that are None are taken from the recipe, or have the defaults of ``ptq4vm quantize``.

    Args:
        network: name of the model, or the float model itself.
        data: a video or a folder of clips; or a datamodule, to choose calibration and evaluation
            clips yourself.
        settings: bits, methods and step counts. Defaults to the recipe's settings.
        output: run folder; by default a new one in ``runs``.
        weights: ``official``, or a file of float weights; only if ``network`` is a name.
        downsample_ratio: fraction of the frame size at which the body of the model works; only if
            ``network`` is a name.
        trainer: options of Lightning's Trainer: accelerator, devices, logger, ...
        size: frame height and width for the speed benchmark. Defaults to 720x1280, or to the clip
            size if the model doesn't downsample frames. An explicit size also exports fixed-size
            models for other programs.
        tolerance: largest mean difference of alpha between PyTorch and the exported model.
        recipe: name of a recipe, such as ``quick``, or a YAML file. Defaults to ``w8a8``,
            unless you give both a datamodule and settings.
        numbered: if ``output`` has another run, use ``output_2``, ``output_3`` and so on.
        export: export the models and measure their speed. Use False to save time if you only
            compare scores. Repeating the call with True adds the exported models later.

    Raises:
        PTQ4VMError: Settings or data are invalid, or ``output`` has another run. If ``size`` is
            given, a failed export also raises, after the other results are written.

    Example:
        >>> from ptq4vm import quantize
        >>> result = quantize("rvm_mobilenetv3", "clips", recipe="quick")  # doctest: +SKIP
        >>> result.checkpoints  # doctest: +SKIP
        {'W8A8': PosixPath('runs/quick/w8a8/quantized.safetensors')}
    """
    # Arguments override the recipe, as options do on the command line.
    given = recipe if isinstance(recipe, Recipe) else _with_arguments(recipe, data, settings)
    of_network = given if isinstance(network, str) else Recipe()
    weights = of_network.weights if weights is None else weights
    downsample_ratio = of_network.downsample_ratio if downsample_ratio is None else downsample_ratio
    if output is None:
        output, numbered = given.output, True
    output = Path(output)
    known = with_any_weights(network, downsample_ratio) if isinstance(network, str) else network
    given = decide_run(given, known)
    print_notes([f"recipe      {given.name or 'none: the given settings, and the defaults'}"])
    if names := [name for name, row in given.settings.methods.items() if row.config]:
        print_notes([f"fit files   {', '.join(names)}: with the run's bits, target and clips"])
    settings, data = given.settings, cast(VideoMattingDataModule, given.data)
    trainer = {**given.trainer, **(trainer or {})}
    size = size or given.size
    tolerance = given.tolerance if tolerance is None else tolerance
    export = given.export if export is None else export
    settings.require_data(data)
    check_checkpoints(settings)
    for options in map(settings.options, settings.methods.values()):
        if isinstance(options, BlockReconstructionSettings):
            find_rounding(options.rounding)  # fail early if a custom class can't be loaded
            find_solver(options.solver)
    if size is not None:
        require_size(*size)
    if export:
        _require_runtime(settings.target, size)
    elif size is not None:
        raise PTQ4VMError("size is for exported models. Leave it out, or set export to true.")

    # Load the float model on the CPU, since Lightning moves it there after scoring.
    teacher = on_cpu(float_network(network, weights, downsample_ratio))
    probe = take_probe(teacher)
    require_alpha(probe, teacher.name)
    for method in settings.methods.values():
        if method.start is None and method.checkpoint is None:
            for qconfig in settings.qconfigs(method).values():
                check_qconfig(teacher, qconfig)
    origin = str(weights) if isinstance(network, str) else None
    if settings.slim_steps:
        require_slimmable(teacher, settings.slim)
    ratio = teacher.downsample_ratio
    described = describe_run(teacher.name, origin, ratio, settings, data, trainer)
    qconfigs = settings.run_qconfigs()
    run = Run(output, data, trainer, settings.scoring)
    threads = torch.get_num_threads()

    checksum = weights_checksum(teacher)
    with requeue_on_signal(trainer):
        folder, described = choose_folder(output, numbered, described, checksum, data, probe)
    run.use(folder)
    finished = read_result(run.folder, size, export)
    if finished is not None and not run.has_loggers:
        claim(run.folder, described)  # the clips may have moved
        run.progress.announce(f"{run.folder} was finished on {read_run(run.folder).when} UTC")
        return finished
    if run.folder != output:
        run.progress.announce(f"{output} has another run: this one is in {run.folder}")

    run.launch()
    run.use(distributed.gather(run.folder)[0])  # only rank 0 has looked for running jobs
    with requeue_on_signal(trainer), run.locked(), teacher.evaluating():
        if export and settings.target is not None:
            check_exportable(teacher, ExportOptions(settings.target))
        distributed.run_on_main(claim, run.folder, described, probe)
        distributed.run_on_main(run.begin, teacher, settings)

        # Build the calibration set, with mattes of the float model and optical flow.
        has_few_bits = any(qconfig.fewest_activation_bits <= 4 for qconfig in qconfigs.values())
        run.prepare(teacher, needs_many_people=has_few_bits or settings.slim_steps > 0)
        if AUTO in qconfigs:
            qconfigs[AUTO] = _choose_bits(run, teacher, qconfigs[AUTO], settings.auto_budget)
        frame_size = size or choose_size(teacher, data.size)

        # Quantize by BIQ, then GAC, and score each model.
        rows = [run.score(run.folder / "float.json", "float", teacher)]
        noise = run.score_noise(teacher)
        models = _float_options(teacher, origin)
        if settings.slim_steps:
            models["model.slim"] = _learn_slim_decoder(run, models, settings)
        for bits, of_run in qconfigs.items():
            folder = run.folder / bits.lower()
            for key, method in settings.methods.items():
                path = folder / f"{key}.safetensors"
                qconfig = settings.row_qconfig(of_run, method)
                start = None if method.start is None else folder / f"{method.start}.safetensors"
                if method.checkpoint is not None:
                    distributed.run_on_main(take_checkpoint, method.checkpoint, path)
                else:
                    config = settings.fit_config(method, bits, teacher)
                    arguments = config["model"]["init_args"]
                    if start is None:  # qconfig suits the target already
                        arguments |= {"qconfig": qconfig.to_dict(), "target": None}
                    else:
                        arguments["checkpoint"] = start
                    of_row = models if start is None else {"model.weights": origin or teacher}
                    run.fit(path, method.title, config, of_row, settings.scaled)
                quantized = run.load(path, start, qconfig)
                rows.append(run.score(path.with_suffix(".json"), method.title, *quantized, bits))
            distributed.run_on_main(_write_result, run.folder, rows, settings)
            run.progress.announce(f"ready       {folder / FINAL_CHECKPOINT}")
        result = describe_result(run.folder, list(qconfigs), rows, noise, models={})

        # Rank 0 writes the results. The other ranks exit and free their GPUs.
        is_first = distributed.rank() == 0
        distributed.leave()
        if not is_first:
            return result
        torch.set_num_threads(threads)  # Lightning split the threads among the ranks
        write_table(result, settings.scoring, run.coverage)

        # Export the models, and measure their speed.
        networks = load_networks(read_run(run.folder))
        played = []
        failure: Exception | None = None
        if export:
            run.progress.say("exporting the models and measuring their speed")
            try:
                with WorkBar(transient=True) as bar:
                    exported = export_and_benchmark(
                        run.folder,
                        networks,
                        teacher,
                        settings.target,
                        frame_size,
                        tolerance,
                        bar,
                        for_other_programs=size is not None,
                    )
                    float_file = run.folder / "w32a32" / MODEL_FILE
                    played = evaluate_exports(exported, float_file, teacher, data, bar)
                result = replace(result, models=exported)
            except Exception as error:  # a custom network may raise anything
                failure = error
            record_end(run.folder, result.models, frame_size, failure)
        else:
            record_end(run.folder)

        # Write the report.
        run.progress.say("writing the report")
        write_report(result, data, teacher, networks, played)
        run.end(result)
        if failure is not None and size is not None:
            run.progress.announce(f"all but the export is finished: {result.report}")
            raise failure
        return result


# ---- steps ---------------------------------------------------------------------------------------


def _with_arguments(
    recipe: str | None, data: VideoMattingDataModule | str | Path, settings: QuantizeSettings | None
) -> Recipe:
    if not isinstance(data, VideoMattingDataModule):
        job = open_recipe(recipe or DEFAULT_RECIPE, data)
    elif recipe is None and settings is not None:
        job = Recipe(data=data)
    else:
        job = replace(open_recipe(recipe or DEFAULT_RECIPE), data=data)
    if settings is None:
        return job
    return replace(job, settings=read_rows(settings, list_changed(settings)))


def _require_runtime(target: TargetName | None, size: tuple[int, int] | None) -> None:
    """Check that the runtime needed to verify the exported models is installed."""
    # Files for other targets have one frame size, and are checked in ONNX Runtime.
    if target in RUNTIMES or (target is not None and size is not None):
        require_runtime(target)


def _choose_bits(run: Run, teacher: MattingModel, qconfig: QConfig, budget: float) -> QConfig:
    """Return ``qconfig`` with per-layer bit widths. Sensitivities are cached in the run folder."""
    run.progress.say("AUTO: measuring how sensitive each layer is")
    path = run.folder / AUTO / "sensitivity.json"
    bits = (BASE_BITS, *CANDIDATE_BITS)
    with run.on_device(teacher), WorkBar(transient=True) as progress:
        # All ranks repeat the measurement: waiting ranks would exceed the process group's timeout.
        sensitivity = distributed.gather(
            measure_sensitivity(teacher, run.data, bits, qconfig, path=path, progress=progress)
        )[0]
    # Bits set by the user take precedence.
    return replace(qconfig, layer_bits=choose_bits(sensitivity, budget=budget) | qconfig.layer_bits)


def _write_result(folder: Path, rows: Sequence[ResultRow], settings: QuantizeSettings) -> None:
    """Copy the model of the best row to the final checkpoint of the last row's bits."""
    row = choose_row(folder, rows, settings.methods)
    model = folder / row.plan.lower() / f"{row.method}.safetensors"
    atomic_copy(model, model.with_name(FINAL_CHECKPOINT))
    result_rows = read_record(folder).get("result_rows", {})
    record_facts(folder, {"result_rows": {**result_rows, row.plan: row.method}})


def _float_options(teacher: MattingModel, weights: str | None) -> dict[str, Any]:
    """Return the options that give a fit the float model."""
    # Pass it by name if possible, so that the checkpoint and config record the float weights.
    if weights is None:
        return {"model.network": teacher}
    return {
        "model.network": teacher.name,
        "model.weights": weights,
        "model.downsample_ratio": teacher.downsample_ratio,
    }


def _learn_slim_decoder(run: Run, network: dict[str, Any], settings: QuantizeSettings) -> Path:
    """Learn a slim decoder for the float model; return the file of the slim model."""
    output = run.folder / "w32a32" / SLIM_CHECKPOINT
    steps = settings.scaled(settings.slim_steps)
    epochs = math.ceil(steps / _SLIM_EPOCH)
    config = {
        "model": {"class_path": "ptq4vm.phases.SlimModule", "init_args": vars(settings.slim)},
        "data": {"batch_size": settings.slim_batch_size, "steps_per_epoch": steps // epochs},
        "trainer": {"max_epochs": epochs},
    }
    run.fit(output, "slim decoder", config, network, scaled=int)
    return output

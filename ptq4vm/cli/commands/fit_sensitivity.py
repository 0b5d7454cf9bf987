"""Command `ptq4vm sensitivity RUN`. PyTorch is imported once the options are checked."""

from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING

from ptq4vm.errors import PTQ4VMError
from ptq4vm.parsing.options import command, console
from ptq4vm.results.cells import one_line
from ptq4vm.utils.overwrite import require_replaceable
from ptq4vm.utils.terminal import format_command

if TYPE_CHECKING:
    from ptq4vm.models.base import MattingModel
    from ptq4vm.pipeline.layer_errors import FitErrors

_SHOWN_LAYERS = 10


def _sensitivity(
    run: Path,
    *,
    bits: str | None = None,
    clips: int = 3,
    output: Path | None = None,
    device: str | None = None,
) -> None:
    """Rank the layers of a fit by the error that each adds, and advise on the next fit.

    Args:
        run: folder of a finished fit, or of a run of `quantize`; of several, the last to finish
        bits: the model to measure, if the run has several; by default the best one
        clips: number of held-out clips in each light: those on which the model is worst
        output: folder of the result; by default the folder of the model
        device: cpu, cuda, ...; by default an available accelerator
    """
    from ptq4vm.models.devices import pick_device
    from ptq4vm.parsing.devices import print_device
    from ptq4vm.pipeline.fit_sensitivity import is_ranking, measure_fit, write_errors
    from ptq4vm.results.run_index import find_finished
    from ptq4vm.utils.progress import WorkBar

    if clips < 1:
        raise PTQ4VMError(f"Expected --clips of at least 1, got {clips}.")
    finished = find_finished(run)
    labels = {label.lower(): label for label in finished.bits}
    label = labels.get((bits or finished.best_bits).lower())
    if label is None:
        raise PTQ4VMError(f"{run} has no model with {bits}. Choose {' or '.join(finished.bits)}.")
    path = (output or finished.files_folder(label)) / "sensitivity.csv"
    require_replaceable([path], is_ranking)
    chosen_device = pick_device(device)
    print_device(chosen_device)
    with WorkBar(console=console, transient=True) as bar:
        network, errors = measure_fit(finished, label, clips, chosen_device, bar)
    write_errors(path, errors)
    _print_ranking(errors, label)
    console.print(f"all layers  {path}", soft_wrap=True)
    _print_advice(network, errors)


run_fit_sensitivity = command(_sensitivity)


def _print_ranking(errors: FitErrors, bits: str) -> None:
    from ptq4vm.pipeline.report.tables import render_cells

    rows = []
    for layer in errors.ranked()[:_SHOWN_LAYERS]:
        figures = [f"{effect.error:.2f}" for effect in layer.lights.values()]
        clipped = f"{layer.worst.clipped:.2%}"
        rows.append([layer.name, layer.cause, *figures, clipped, f"{layer.macs_share:.1%}"])
    headings = ["layer", "cause", *errors.clips, "values clipped", "share of MACs"]
    title = f"Error of each {bits} layer alone, in multiples of camera noise"
    render_cells((headings, rows), console, title, names=2)
    for light, clips in errors.clips.items():
        names = ", ".join(map(one_line, clips))
        whole = fmean(clips.values())
        console.print(f"{light:12}the whole model has {whole:.2f} on {names}", soft_wrap=True)


def _print_advice(network: MattingModel, errors: FitErrors) -> None:
    from ptq4vm.pipeline.fit_sensitivity import choose_layers, next_options

    layers = choose_layers(errors)
    if not layers:
        return
    if any(layer.cause == "clipping" for layer in layers):
        console.print(
            "clipping    Values exceed the calibrated ranges. Add footage like these clips, or in "
            "such light, to the calibration clips.",
            soft_wrap=True,
        )
    options = next_options(network, [layer.name for layer in layers])
    share = sum(layer.macs_share for layer in layers)
    console.print(
        f"next fit    To spare the worst layers, with {share:.1%} of the MACs, add to BIQ:\n"
        f"{format_command(*options)}",
        soft_wrap=True,
    )

"""Command `ptq4vm sensitivity`. PyTorch is imported once the options are checked."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from ptq4vm.cli.commands.fit_sensitivity import run_fit_sensitivity
from ptq4vm.parsing.argv import split_options
from ptq4vm.parsing.errors import ArgumentParser
from ptq4vm.parsing.network_option import open_named_network, with_opened_network
from ptq4vm.parsing.options import TRUST, console, make_parser, parse_settings
from ptq4vm.settings.batches import BATCH_ARGUMENTS
from ptq4vm.settings.choices import Choice
from ptq4vm.settings.qconfig import QConfig, canonical_bits
from ptq4vm.utils.files import atomic_write, locked
from ptq4vm.utils.overwrite import require_not_inputs, require_replaceable
from ptq4vm.video.signature import is_signed, sign


def run_sensitivity(args: list[str]) -> None:
    """Measure the sensitivity of each layer of a fit or of a float model."""
    if _names_a_run(args):
        run_fit_sensitivity(with_opened_network("sensitivity", args))
        return
    if name := open_named_network(args):
        files, options = split_options(split_options(args, "--network")[1], "--config")
        args = [*files, f"--config=network: {name}", *options]
    from ptq4vm.data import VideoMattingDataModule

    parser = make_options()
    parser.add_class_arguments(VideoMattingDataModule, "data", skip=set(BATCH_ARGUMENTS))
    config = vars(parse_settings(parser, args))
    del config["config"]
    _sensitivity(**config)


def _names_a_run(args: list[str]) -> bool:
    """Return whether the positional argument is a folder, rather than the name of a model."""
    is_value = False
    for arg in args:
        if not is_value and not arg.startswith("-"):
            return Path(arg).is_dir() and not _is_model_name(arg)
        is_value = arg.startswith("--") and "=" not in arg
    return False


def _is_model_name(name: str) -> bool:
    from ptq4vm.models import list_models

    return name in list_models()


def make_options() -> ArgumentParser:
    """Return a parser for all settings except ``data``, which needs Lightning."""
    parser = make_parser(_sensitivity, "data", "qconfig")
    parser.epilog = TRUST
    parser.allow_abbrev = False
    parser.add_argument(
        "--config", action="config", help="YAML file; may be repeated, later files take precedence"
    )
    parser.add_class_arguments(QConfig, "qconfig", skip={"bits"})
    return parser


def _sensitivity(
    network: Choice,
    data: Any,
    qconfig: QConfig,
    *,
    weights: str = "official",
    downsample_ratio: float = 1.0,
    bits: list[str] | str = "W4A4",
    sequences: int | None = None,
    output: Path = Path("runs/sensitivity"),
    device: str | None = None,
) -> None:
    """Quantize one layer at a time, and measure how much the alpha of the model changes.

    Rerun the same command to resume after an interruption. For the layers of a finished fit, see
    `ptq4vm sensitivity --help`.

    Args:
        network: name of a model, e.g. rvm_mobilenetv3, or a custom function: my_file.make
        data: calibration clips
        qconfig: quantization settings other than the bits
        weights: official, or a file of float weights
        downsample_ratio: fraction of the frame size at which the body of the model works
        bits: e.g. W4A4, or [W4A4, W4A8, W8A8]
        sequences: number of calibration sequences; by default all
        output: folder of the results
        device: cpu, cuda, ...; by default an available accelerator
    """
    from ptq4vm.calibration import make_teacher
    from ptq4vm.flow import create_flow
    from ptq4vm.models import float_network
    from ptq4vm.models.custom_network import open_network
    from ptq4vm.models.devices import pick_device
    from ptq4vm.parsing.devices import print_device
    from ptq4vm.pipeline.report.pictures import LayerBar, draw_sensitivity
    from ptq4vm.pipeline.sensitivity import measure_sensitivity
    from ptq4vm.utils.progress import WorkBar

    path, picture = output / "sensitivity.json", output / "sensitivity.png"
    require_not_inputs([path, picture], [weights])
    require_replaceable([picture], is_signed)  # the JSON file is recognized by its content
    several = [bits] if isinstance(bits, str) else bits
    # Let QConfig reject invalid bits now, before the calibration set is built.
    widths = [replace(qconfig, bits=canonical_bits(name)).bits for name in several]
    model = float_network(open_network(network), weights=weights, downsample_ratio=downsample_ratio)
    model.to(pick_device(device))
    print_device(model.runs_on)
    with locked(output, folder=True), WorkBar(console=console) as bar:
        console.print("\n".join(data.describe()), soft_wrap=True)
        data.attach(make_teacher(model), create_flow("dis"), bar)
        sensitivity = measure_sensitivity(model, data, widths, qconfig, sequences, path, bar)
    bars = []
    for layer in sensitivity.layers:
        mad, dtssd = ({width: layer.errors[width][i] for width in widths} for i in range(2))
        bars.append(LayerBar(layer.name, mad, dtssd))
    with atomic_write(picture) as part:
        draw_sensitivity(bars, part)
        sign(part)
        require_replaceable([picture], is_signed)
    _print_most_sensitive(sensitivity, widths[0])
    console.print(f"layers      {path}\npicture     {picture}", soft_wrap=True)


def _print_most_sensitive(sensitivity: Any, bits: str, count: int = 10) -> None:
    from ptq4vm.pipeline.report.tables import render_cells

    headings = ["layer", "weights", "share of MACs", "MAD ×10³", "dtSSD ×10²"]
    rows, shares = [], sensitivity.shares()
    for layer in sensitivity.ranked(bits)[:count]:
        errors = [f"{value:.2f}" for value in layer.errors[bits]]
        share = f"{shares[layer.name]:.1%}"
        rows.append([layer.name, str(layer.weights), share, *errors])
    title = f"The layers most sensitive to {bits}"
    render_cells((headings, rows), console, title, names=1)

"""Comparison with the W8A8 post-training quantization of ONNX Runtime and NNCF.

The float network is exported once and quantized by each tool, on the calibration frames that
``ptq4vm quantize`` uses with the same data settings, with the float network's recurrent states. The
quantized graphs are scored as ``ptq4vm evaluate`` scores those of ptq4vm.

    python -m benchmarks.peers --data.root ROOT
"""

import contextlib
import importlib.util
import io
import json
import logging
import sys
import time
from argparse import RawDescriptionHelpFormatter
from collections.abc import Iterator, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any, Literal

import lightning.pytorch as L
import numpy as np
import onnx
import torch
from jsonargparse import DefaultHelpFormatter
from numpy.typing import NDArray
from torch import Tensor

from benchmarks.common import CONSOLE
from ptq4vm import evaluate
from ptq4vm.calibration import make_teacher
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.deploy.passes.exact_kernels import store_activations_unsigned
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.description import METADATA, Layout
from ptq4vm.models import create_model
from ptq4vm.models.base import MattingModel
from ptq4vm.parsing.errors import ArgumentParser
from ptq4vm.parsing.options import parse_settings
from ptq4vm.pipeline.report.tables import render_table
from ptq4vm.results.rows import FLOAT, Cost, ResultRow, fidelity_of, truth_metrics, write_metrics
from ptq4vm.results.run_folder import FRAMES
from ptq4vm.settings.batches import BATCH_ARGUMENTS
from ptq4vm.types import FlowEstimator
from ptq4vm.utils.files import write_sorted_json
from ptq4vm.utils.progress import WorkBar
from ptq4vm.utils.terminal import plain_console

Feed = dict[str, NDArray[np.float32]]
"""Graph inputs by name."""
PeerName = Literal[
    "defaults",
    "minmax",
    "minmax_7bit",
    "percentile",
    "dynamic",
    "nncf",
    "nncf_defaults",
    "nncf_minmax",
    "nncf_7bit",
    "nncf_minmax_7bit",
]
PEERS = {
    "defaults": "ONNX Runtime, defaults",
    "minmax": "ONNX Runtime, min-max",
    "minmax_7bit": "ONNX Runtime, min-max, 7-bit weights",
    "percentile": "ONNX Runtime, percentile",
    "dynamic": "ONNX Runtime, dynamic",
    "nncf": "NNCF",
    "nncf_defaults": "NNCF, defaults",
    "nncf_minmax": "NNCF, min-max",
    "nncf_7bit": "NNCF, 7-bit weights",
    "nncf_minmax_7bit": "NNCF, min-max, 7-bit weights",
}
"""Row title by tool."""
_DATA = {"evaluation": "evaluation", "height": 288, "width": 512}
_HELP = """\
Quantize a float matting network to W8A8 with ONNX Runtime (static QDQ, int8 weights per channel,
uint8 activations; min-max and percentile ranges) and with NNCF (mixed preset, fast bias
correction). Score each quantized network and the float network on the evaluation clips, NNCF's in
OpenVINO, the others in ONNX Runtime.

  python -m benchmarks.peers --data.root ROOT
  python -m benchmarks.peers --data.root ROOT --peers [nncf] --data.num_sequences 40

ROOT is a data folder with true alpha in evaluation/, such as that of `ptq4vm data`. Equal data
settings select the same frames as in a fit; the default is 16 sequences of 4 frames, at
data.height x data.width. If this is the size of the evaluation clips (512x288 by default), the
graphs are static, which suits these tools best. Otherwise, height and width are dynamic.

All frames and states are kept in memory during calibration: 5 MB per frame at 512x288. Requires the
extra `peers`: pip install -e ".[peers]". The graphs and peers.json are written to --output.
"""


def peers(
    data: VideoMattingDataModule,
    output: Path = Path("runs/peers"),
    network: str = "rvm_mobilenetv3",
    weights: str = "official",
    downsample_ratio: float = 1.0,
    peers: Sequence[PeerName] = ("minmax", "percentile", "nncf"),
    states: Literal["settled", "fresh"] = "settled",
    percentile: float = 99.999,
    scoring: Literal["float", "png8"] = "float",
    threads: int = 1,
    exact_sums: bool = False,
) -> list[ResultRow]:
    """Quantize the network with each tool, score the results, and write ``peers.json``.

    Metrics by frame are written beside each graph, as in the folder of a run.

    Args:
        data: calibration and evaluation clips.
        output: folder for the graphs and peers.json.
        network: registered name of the network.
        weights: `official`, or a file of float weights.
        downsample_ratio: scale of the network's internal resolution relative to the frame.
        peers: tools to compare: the keys of PEERS.
        states: recurrent state at the start of a calibration sequence. `settled` runs the sequence
            backward once as a warm-up; `fresh` starts from zeros, like the recipes.
        percentile: percentage of values that ONNX Runtime's percentile ranges keep on each side.
        scoring: `float`, or `png8` to score mattes truncated to 8 bits.
        threads: number of threads of each runtime during scoring. Calibration uses the tools'
            defaults.
        exact_sums: score all graphs in ONNX Runtime without the integer kernels that saturate on
            CPUs without VNNI.

    Raises:
        PTQ4VMError: a package or data is missing, or the folder is not writable.
    """
    uses_nncf = any(peer.startswith("nncf") for peer in peers)
    require_packages(["onnxruntime", *(["nncf", "openvino"] if uses_nncf else [])])
    torch.set_num_threads(threads)
    teacher = create_model(network, weights=weights, downsample_ratio=downsample_ratio)
    teacher.requires_grad_(False)
    float_model = make_teacher(teacher)
    with WorkBar(console=plain_console(stderr=True)) as bar:
        data.attach(float_model, NO_FLOW, bar)
        data.add_references(float_model, progress=bar)
    static = tuple(data.evaluation_set[0].src.shape[-2:]) == data.size
    options = ExportOptions(target="onnxruntime", dynamic_size=not static)
    height, width = data.size
    graph = export_onnx(teacher, height, width, Path(output) / "float.onnx", options)
    clips = (data.calibration_set[number].src for number in range(len(data.calibration_set)))
    feeds = list(make_feeds(teacher, clips, settled=states == "settled"))
    files: dict[str, Path] = {FLOAT: graph}
    minutes: dict[str, float] = {}
    for peer in peers:
        start = time.perf_counter()
        files[peer] = quantize(peer, graph, feeds, percentile, exact_sums)
        minutes[peer] = (time.perf_counter() - start) / 60
    rows = []
    for name, file in files.items():
        exported = ExportedNetwork(file, threads=threads)
        metrics = evaluate(exported, data, scoring, "cpu", [FrameWriter(file.with_suffix(FRAMES))])
        row = ResultRow(
            PEERS.get(name, FLOAT),
            exported.facts.bits,
            "" if name == FLOAT else exported.runtime,
            truth_metrics(metrics),
            Cost(file.stat().st_size / 1e6, minutes=minutes.get(name)),
            fidelity_of(metrics),
            method=name,
        )
        rows.append(row)
    meta = {
        "network": network, "weights": weights, "downsample_ratio": downsample_ratio,
        "scoring": scoring, "threads": threads, "exact_sums": exact_sums, "seed": data.seed,
        "calibration_frames": len(feeds), "states": states, "calibration_size": list(data.size),
        "graphs": "static" if static else "open height and width",
        "evaluation_frames": data.evaluation_set.num_frames, "percentile": percentile,
        "versions": {name: version(name) for name in ("torch", "onnx", "onnxruntime")},
    }  # fmt: skip
    write_metrics(Path(output) / "peers.json", rows, meta)
    return rows


class FrameWriter(L.Callback):
    """Writer of the metrics by clip and frame."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def on_test_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:  # noqa: D102
        write_sorted_json(self.path, pl_module.per_frame)


def require_packages(names: Sequence[str]) -> None:
    """Check that all packages are installed.

    Raises:
        PTQ4VMError: a package is not installed.
    """
    missing = [name for name in names if importlib.util.find_spec(name) is None]
    if missing:
        raise PTQ4VMError(
            f"Expected the packages of the extra `peers`, got no {', '.join(missing)}. "
            'Install them with pip install -e ".[peers]", or name other --peers.'
        )


def no_flow(src: Tensor) -> tuple[Tensor, Tensor]:
    """Return flow and visibility of nothing for frames (T, 3, H, W)."""
    count, _, *size = src.shape
    return src.new_zeros(count - 1, 2, *size), src.new_zeros(count - 1, 1, *size)


NO_FLOW = FlowEstimator(no_flow, "no flow")
"""It has a key of its own, so that the fits' flows are neither used nor replaced."""


@torch.no_grad()
def make_feeds(network: MattingModel, clips: Iterator[Tensor], *, settled: bool) -> Iterator[Feed]:
    """Yield the exported model's inputs for every frame of clips (T, 3, H, W).

    The recurrent state is the float network's before that frame, which starts from zeros, or with
    ``settled`` from a run over the clip backwards.
    """
    for clip in clips:
        state = network.initial_state(clip[:1])
        names = Layout(len(state)).inputs
        if settled:
            state = network.unroll(clip.flip(0)[None], state).state
        for frame in clip.split(1):
            values = (value.numpy().copy() for value in (frame, *state))
            yield dict(zip(names, values, strict=True))
            state = network.forward_frame(frame, state).state


def quantize(
    peer: str,
    graph: Path,
    feeds: Sequence[Feed],
    percentile: float = 99.999,
    exact_sums: bool = False,
) -> Path:
    """Quantize the float graph to W8A8 with one of the tools.

    Args:
        peer: a key of PEERS.
        graph: float ONNX graph of ptq4vm; the result is written to the same folder.
        feeds: graph inputs of the calibration frames.
        percentile: percentage of values inside the range, for the percentile method.
        exact_sums: have the result run in ONNX Runtime, by kernels that don't saturate.

    Returns:
        The quantized graph, which ptq4vm opens as its own.
    """
    # Both tools print to standard output, which is reserved for the table.
    with contextlib.redirect_stdout(io.StringIO()):
        if peer.startswith("nncf"):
            model = _quantize_nncf(graph, feeds, peer)
        elif peer == "dynamic":
            model = _quantize_dynamically(graph)
        else:
            model = _quantize_onnx_runtime(graph, feeds, peer, percentile)
    metadata = {entry.key: entry.value for entry in onnx.load(graph).metadata_props}
    description = json.loads(metadata[METADATA])
    target = "openvino" if peer.startswith("nncf") and not exact_sums else "onnxruntime"
    description |= {"bits": "W8A8", "target": target, "exact_sums": exact_sums}
    description["fastest_kernels"] = not exact_sums
    description.pop("effective_flops", None)  # it is the float model's
    onnx.helper.set_model_props(model, {METADATA: json.dumps(description)})
    path = graph.with_name(f"{peer}.onnx")
    onnx.save(model, path)
    return path


class _Reader:
    """Calibration data reader for ONNX Runtime with range access."""

    def __init__(self, feeds: Sequence[Feed]) -> None:
        self._feeds, self._range = feeds, iter(feeds)

    def __len__(self) -> int:
        return len(self._feeds)

    def set_range(self, start_index: int, end_index: int) -> None:
        self._range = iter(self._feeds[start_index:end_index])

    def get_next(self) -> Feed | None:
        return next(self._range, None)


def _quantize_onnx_runtime(
    graph: Path, feeds: Sequence[Feed], method: str, percentile: float
) -> onnx.ModelProto:
    from onnxruntime.quantization import CalibrationMethod, QuantFormat, QuantType, quantize_static
    from onnxruntime.quantization.shape_inference import quant_pre_process

    prepared, output = (graph.with_name(f".{method}.{part}.onnx") for part in ("prepared", "done"))
    kinds = {"percentile": CalibrationMethod.Percentile}
    try:
        quant_pre_process(graph, prepared, skip_symbolic_shape=True)
        if method == "defaults":
            quantize_static(prepared, output, _Reader(feeds))  # type: ignore[arg-type]
            return onnx.load(output)
        quantize_static(
            prepared,
            output,
            _Reader(feeds),  # type: ignore[arg-type]
            quant_format=QuantFormat.QDQ,
            per_channel=True,
            activation_type=QuantType.QUInt8,
            weight_type=QuantType.QInt8,
            calibrate_method=kinds.get(method, CalibrationMethod.MinMax),
            # Without VNNI, its sums of 8-bit products overflow.
            reduce_range=method == "minmax_7bit",
            # Stride 1: the percentile method would otherwise keep every tensor of every frame in
            # memory. Asymmetric: its default derives both bounds from |x|, unlike min-max.
            extra_options={
                "CalibStridedMinMax": 1,
                "CalibTensorRangeSymmetric": False,
                "CalibPercentile": percentile,
            },
        )
        return onnx.load(output)
    finally:
        prepared.unlink(missing_ok=True)
        output.unlink(missing_ok=True)


def _quantize_dynamically(graph: Path) -> onnx.ModelProto:
    """Quantize with activation ranges that are measured in every frame, as it needs no data."""
    from onnxruntime.quantization import QuantType, quantize_dynamic

    output = graph.with_name(".dynamic.done.onnx")
    try:
        if _is_transformer(onnx.load(graph)):  # as ONNX Runtime advises
            quantize_dynamic(graph, output, ["MatMul"], per_channel=True, reduce_range=True)
        else:  # it has no convolution of int8 weights with ranges of this kind
            quantize_dynamic(graph, output, per_channel=False, weight_type=QuantType.QUInt8)
        return onnx.load(output)
    finally:
        output.unlink(missing_ok=True)


def _is_transformer(model: onnx.ModelProto) -> bool:
    """Return whether a model has attention: a softmax whose result enters a matrix product."""
    weights: set[str] = set()
    for node in model.graph.node:
        reads_weights = not weights.isdisjoint(node.input)
        if reads_weights and node.op_type in ("MatMul", "Einsum"):
            return True
        passes_on = node.op_type in ("Cast", "Identity", "Reshape", "Transpose", "Where")
        if node.op_type == "Softmax" or (reads_weights and passes_on):
            weights.update(node.output)
    return False


def _resizing_products(model: onnx.ModelProto) -> list[str]:
    """Return the names of the products with fixed left factors, by which ptq4vm resizes maps."""
    changing = {value.name for value in model.graph.input}
    for node in model.graph.node:
        if node.op_type != "Shape" and not changing.isdisjoint(node.input):
            changing.update(node.output)
    products = [node for node in model.graph.node if node.op_type == "MatMul"]
    return [node.name for node in products if node.input[0] not in changing]


def _quantize_nncf(graph: Path, feeds: Sequence[Feed], peer: str) -> onnx.ModelProto:
    import nncf
    from nncf.quantization.range_estimator import (
        RangeEstimatorParameters,
        RangeEstimatorParametersSet,
    )

    nncf.set_log_level(logging.ERROR)
    # By default, NNCF averages the extremes of the frames, and so clips those of some.
    ranges = RangeEstimatorParametersSet.MINMAX if "minmax" in peer else RangeEstimatorParameters()
    floats = onnx.load(graph)
    model: onnx.ModelProto = nncf.quantize(
        floats,
        nncf.Dataset(feeds),
        model_type=nncf.ModelType.TRANSFORMER if _is_transformer(floats) else None,
        preset=None if peer == "nncf_defaults" else nncf.QuantizationPreset.MIXED,
        subset_size=len(feeds),
        ignored_scope=nncf.IgnoredScope(names=_resizing_products(floats)),  # float in ours too
        advanced_parameters=nncf.AdvancedQuantizationParameters(
            activations_range_estimator_params=ranges,
            overflow_fix=nncf.OverflowFix.ENABLE if "7bit" in peer else None,
        ),
        # The full one fails on ONNX graphs whose inputs several parts read, as the states here.
        fast_bias_correction=True,
    )
    store_activations_unsigned(model)  # OpenVINO computes NNCF's int8 activations wrongly
    return model


class _HelpFormatter(RawDescriptionHelpFormatter, DefaultHelpFormatter):
    """Help formatter that keeps the line breaks of the description."""


def main(args: list[str] | None = None) -> int:
    """Run the comparison and return the exit status.

    A `PTQ4VMError` is printed in one line without a traceback; the status is then 2.
    """
    parser = ArgumentParser(
        prog="python -m benchmarks.peers", description=_HELP, formatter_class=_HelpFormatter
    )
    parser.add_argument(
        "--config",
        action="config",
        help="YAML file with these options; options after it override it.",
    )
    skipped = {*BATCH_ARGUMENTS, "num_workers"}
    parser.add_class_arguments(VideoMattingDataModule, "data", skip=skipped, instantiate=False)
    parser.add_function_arguments(peers, skip={"data"})
    parser.set_defaults({f"data.{name}": value for name, value in _DATA.items()})
    try:
        options: dict[str, Any] = dict(
            vars(parse_settings(parser, sys.argv[1:] if args is None else args))
        )
        options.pop("config")
        rows = peers(VideoMattingDataModule(**vars(options.pop("data"))), **options)
    except PTQ4VMError as error:
        plain_console(stderr=True).print(f"peers: {error}", style="bold red", markup=False)
        return 2
    render_table(rows)
    CONSOLE.print(f"metrics     {Path(options['output']) / 'peers.json'}", soft_wrap=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

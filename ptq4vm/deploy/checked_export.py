"""Export of a network to a runtime, with a parity check against PyTorch."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import interpolate

from ptq4vm.data import Builtin
from ptq4vm.data.masks import with_dummy_mask
from ptq4vm.data.sources.videos import working_size
from ptq4vm.deploy.backends import to_tensor
from ptq4vm.deploy.dry_run import without_output
from ptq4vm.deploy.executorch_export import export_program
from ptq4vm.deploy.exported import ExportedNetwork
from ptq4vm.deploy.litert.translate import export_litert, with_written_codes
from ptq4vm.deploy.onnx.compilers import are_exported_encodings, encodings_path, split_encodings
from ptq4vm.deploy.onnx.export import export_onnx, require_batch_size
from ptq4vm.deploy.onnx.operators import describe_float_operations
from ptq4vm.deploy.onnx.rewrites import as_written
from ptq4vm.deploy.onnx.stateful import (
    StatefulModel,
    are_exported_weights,
    is_stateful_model,
    weights_path,
)
from ptq4vm.deploy.parity import TOLERANCE, Parity, require_parity, require_tolerance
from ptq4vm.deploy.storage import describe_storage, float_layers
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.description import Layout
from ptq4vm.matting.exported_files import is_exported
from ptq4vm.matting.runtimes import require_runtime
from ptq4vm.models.base import MattingModel, on_cpu
from ptq4vm.settings.export import ExportOptions as ExportOptions
from ptq4vm.settings.export_target import with_target
from ptq4vm.utils.files import atomic_write, require_writable
from ptq4vm.utils.overwrite import check_output, require_not_inputs
from ptq4vm.video import open_frames
from ptq4vm.video.images import list_frames

MIN_FRAMES = 30
"""Minimum number of frames of the parity check: drift shows only after the state has settled."""
_MAX_FRAMES = 10_000
_WRITERS = {"executorch": export_program, "litert": export_litert}
"""Functions that write files for targets which don't read ONNX."""


class Exported(NamedTuple):
    """Result of :func:`export`."""

    path: Path
    size_mb: float
    storage: str
    """Bits of the stored weights and the arithmetic of the layers, as text."""
    runtime: str
    """Runtime in which parity was measured."""
    parity: Parity
    layout: Layout
    """Inputs and outputs of the graph."""
    float_layers: tuple[str, ...] = ()
    """Names of the layers of a quantized network that run in float."""


def export(
    network: MattingModel,
    height: int,
    width: int,
    path: str | Path,
    options: ExportOptions = ExportOptions(),  # noqa: B008  (frozen)
    clip: str | Path | None = None,
    frames: int = MIN_FRAMES,
    tolerance: float = TOLERANCE,
    progress: Callable[[int, int, str], None] | None = None,
    overwrite: bool = False,
) -> Exported:
    """Export a network and check its mattes in the runtime against PyTorch over a clip.

    The file is kept only if the mean absolute difference of alpha is within ``tolerance``, or at
    most twice the effect of invisible noise in PyTorch, since a network is unstable on some clips.
    If the export rewrites the last layers of RVM, or weights for LiteRT, the file is compared with
    both the rewritten and the calibrated network.

    Args:
        network: float or quantized network.
        height: frame height in pixels.
        width: frame width in pixels.
        path: ONNX file to write; for target ``aimet`` also the encodings beside it; for
            ``litert`` a ``.tflite`` file and for ``executorch`` a program (``.pte``) instead; with
            ``stateful`` an OpenVINO model (``.xml``) with its weights beside it.
        options: target, opset and storage. Without a target, the suffix of ``path`` and the
            network's calibration choose it.
        clip: video or folder of images for the parity check; a built-in clip by default. Frames are
            resized to the export size; a clip that is too short is repeated back and forth.
        frames: number of frames to compare, at least 30.
        tolerance: maximum mean |Δα| between PyTorch and the runtime.
        progress: callback, called with (frames done, total frames, description).
        overwrite: replace a file at ``path`` even if it isn't an exported model.

    Raises:
        PTQ4VMError: as for :func:`ptq4vm.deploy.export_onnx`; the runtime isn't installed; or the
            mattes differ by more than ``tolerance``.

    Example:
        >>> import tempfile
        >>> from pathlib import Path
        >>> from ptq4vm import export, load_model
        >>> from ptq4vm.deploy import ExportOptions
        >>> network, folder = load_model("rvm_mobilenetv3"), Path(tempfile.mkdtemp())
        >>> options = ExportOptions(target="onnxruntime")  # needs the extra onnx
        >>> exported = export(network, 64, 96, folder / "float.onnx", options)
        >>> exported.runtime, exported.parity.frames
        ('onnxruntime', 30)
    """
    path = Path(path)
    clip = None if clip is None else Path(clip)
    options = with_target(options, path, getattr(network, "target", None))
    require_job(height, width, path, options, clip, frames, overwrite)
    require_tolerance(tolerance)
    # Compared on the CPU, where the runtime computes: a GPU rounds some values to other codes.
    network = on_cpu(network)
    with atomic_write(path) as temporary:
        write = _WRITERS.get(options.graph_target, export_onnx)
        with without_output():
            write(network, height, width, temporary, options)
        # On Arm, ExportedNetwork would choose ONNX Runtime for OpenVINO's models too.
        runtime = "openvino" if options.graph_target == "openvino" else None
        exported = ExportedNetwork(temporary, runtime)
        layout = exported.layout
        checked: Any = exported
        if options.stateful:
            checked = StatefulModel(temporary, layout)
            layout = replace(layout, states=0)
        src = with_dummy_mask(network, _frames(network, clip, (height, width), frames))

        def report(done: int) -> None:
            if progress is not None:
                progress(done, len(src), f"comparing with {exported.runtime}")

        written = as_written(network, options.graph_target)
        if options.graph_target == "litert":
            written = with_written_codes(written)
        parity = require_parity(network, written, checked, src, tolerance, report)
        storage = describe_storage(exported) + describe_float_operations(written, height, width)
        in_float = float_layers(written, options.graph_target)
        check_outputs(path, options, overwrite)
        if options.target == "aimet":
            split_encodings(temporary, path)
        size_mb = temporary.stat().st_size / 1e6
        if options.stateful:
            checked.save(temporary, path)
        return Exported(path, size_mb, storage, exported.runtime, parity, layout, in_float)


def require_job(
    height: int,
    width: int,
    path: str | Path,
    options: ExportOptions,
    clip: str | Path | None = None,
    frames: int = MIN_FRAMES,
    overwrite: bool = False,
) -> None:
    """Check the arguments of :func:`export` that don't depend on the network.

    Raises:
        PTQ4VMError: as for :func:`export`, except for errors that depend on the network.
    """
    path = Path(path)
    require_batch_size(options.batch, height, width)
    if frames < MIN_FRAMES:
        raise PTQ4VMError(f"The comparison needs at least {MIN_FRAMES} frames, not {frames}.")
    if frames > _MAX_FRAMES:
        raise PTQ4VMError(f"The comparison takes at most {_MAX_FRAMES} frames, not {frames}.")
    require_runtime(options.graph_target)
    if clip is not None:
        open_frames(clip)
        require_not_inputs([path], [clip, *list_frames(Path(clip))])
    check_outputs(path, options, overwrite)


def check_outputs(path: Path, options: ExportOptions, overwrite: bool) -> None:
    """Check that an export can write its files, and only overwrites an earlier export."""
    require_writable(path)
    check_output(path, overwrite, is_stateful_model if options.stateful else is_exported)
    if options.target == "aimet":
        require_writable(encodings_path(path))
        check_output(encodings_path(path), overwrite, partial(are_exported_encodings, path=path))
    if options.stateful:
        require_writable(weights_path(path))
        check_output(weights_path(path), overwrite, are_exported_weights)


def _frames(network: MattingModel, clip: Path | None, size: tuple[int, int], count: int) -> Tensor:
    """Return the clip of the parity check, (count, 3, height, width), RGB in [0, 1]."""

    def fitted(src: Tensor) -> Tensor:
        return interpolate(src, size, mode="bilinear", antialias=True).clamp_(0, 1)

    def cut_out(src: Tensor) -> Tensor:
        try:
            return network.unroll(src).pha
        except PTQ4VMError, RuntimeError:  # it takes frames of one size, and this is another
            return src[:, :, :1]

    if clip is not None:
        loaded = list(islice(open_frames(clip), count))
        backwards = loaded[-2:0:-1]  # without the frames at both ends, which aren't repeated
        to_and_fro = islice(cycle([*loaded, *backwards]), count)
        return torch.cat([fitted(to_tensor(frame, "cpu")[None]) for frame in to_and_fro])
    # Any moving picture is sufficient, so the cut-out alpha of this network is good enough, and a
    # small one, enlarged: composing it at full size takes as long as matting it.
    small = working_size(*size)
    source = Builtin().make("test", small, 1, count, cutout=cut_out, labels=False)
    src = source.read(0, 0, count).src
    return src if small == size else fitted(src)

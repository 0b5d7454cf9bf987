"""Export of a network to a runtime, with a parity check against PyTorch."""

from collections.abc import Callable
from copy import copy
from dataclasses import replace
from itertools import cycle, islice
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import interpolate

from ptq4vm.data import Builtin
from ptq4vm.data.masks import with_dummy_mask
from ptq4vm.data.sources.videos import working_size
from ptq4vm.deploy.dry_run import without_output
from ptq4vm.deploy.executorch_export import export_program
from ptq4vm.deploy.exported import ExportedNetwork
from ptq4vm.deploy.levels import to_tensor
from ptq4vm.deploy.litert.translate import export_litert
from ptq4vm.deploy.onnx.any_size import choose_target, only_size, write_any_size
from ptq4vm.deploy.onnx.compilers import encodings_path, split_encodings
from ptq4vm.deploy.onnx.export import export_onnx, require_batch_size
from ptq4vm.deploy.onnx.operators import describe_float_operations
from ptq4vm.deploy.onnx.stateful import StatefulModel, weights_path
from ptq4vm.deploy.parity import TOLERANCE, Parity, require_parity, require_tolerance
from ptq4vm.deploy.rewrites import as_written
from ptq4vm.deploy.storage import describe_storage, float_layers
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.description import Layout
from ptq4vm.matting.runtimes.exported_files import is_unchanged_export
from ptq4vm.matting.runtimes.sessions import require_runtime
from ptq4vm.model_files import MODEL_FILE
from ptq4vm.models.base import MattingModel, on_cpu
from ptq4vm.settings.export import ANY_SIZE_TARGETS, TargetName
from ptq4vm.settings.export import ExportOptions as ExportOptions
from ptq4vm.settings.export_target import require_any_size, with_target
from ptq4vm.utils.files import atomic_write, require_writable
from ptq4vm.utils.overwrite import check_output, is_recorded, recorded_write, require_not_inputs
from ptq4vm.video import open_frames
from ptq4vm.video.images import list_frames

_MIN_FRAMES = 30
"""Minimum number of frames of the check: drift shows only after the state has settled."""
_MAX_FRAMES = 10_000
_FEW_FRAMES = 2
"""Frames that show all that doesn't depend on a long memory."""
_ANY_SIZE, _ANY_RATIO = (288, 384), 0.6
"""Frame size and downsample ratio at which the file for every size is checked."""
_OTHER_SIZE = (160, 224)
"""A few frames of this size show that it takes other sizes, and ratio 1."""
_CUT_OUT_SIZE = (128, 128)
"""Size at which the person of the built-in clip is cut out."""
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
    """Difference between the file and the network that was exported."""
    layout: Layout
    """Inputs and outputs of the graph."""
    float_layers: tuple[str, ...] = ()
    """Names of the layers of a quantized network that run in float."""
    target: TargetName = "openvino"
    """Runtime or compiler that the file is for."""


def export(
    network: MattingModel,
    height: int | None = None,
    width: int | None = None,
    path: str | Path = MODEL_FILE,
    options: ExportOptions = ExportOptions(),  # noqa: B008  (frozen)
    clip: str | Path | None = None,
    frames: int | None = None,
    tolerance: float = TOLERANCE,
    progress: Callable[[int, int, str], None] | None = None,
    overwrite: bool = False,
    source: str = "",
) -> Exported:
    """Export a network, and compare the file in its runtime with the network over a whole clip.

    Without ``height`` and ``width``, it writes one ONNX file for every frame size, which has only
    the options ``target`` and ``simulate``. The file is kept only if the mean differences of alpha
    and foreground are within ``tolerance``, plus twice the effect of camera noise on a quantized
    network.

    Args:
        network: float or quantized network; it isn't modified.
        height: frame height in pixels.
        width: frame width in pixels.
        path: ONNX file to write; for target ``aimet`` also the encodings beside it; for
            ``litert`` a ``.tflite`` file and for ``executorch`` a program (``.pte``) instead; with
            ``stateful`` an OpenVINO model (``.xml``) with its weights beside it.
        options: target, opset and storage. Without a target, the suffix of ``path`` and the
            network's calibration choose it.
        clip: video or folder of images for the parity check; a built-in clip by default. Frames are
            resized to the export size; a clip that is too short is repeated back and forth.
        frames: number of frames to compare, at least 30; by default 30. A network without a
            recurrent state gets two frames of the built-in clip.
        tolerance: mean difference of alpha, and of the foreground, that is always accepted.
        progress: callback, called with (frames done, total frames, description).
        overwrite: replace a file at ``path`` even if it isn't an unchanged export of ptq4vm.
        source: digest of the network's file, by which ``matte`` finds an ONNX file next to it.

    Raises:
        PTQ4VMError: the network isn't calibrated, the target can't run it, the runtime isn't
            installed, the file can't be written, or the mattes differ.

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
        >>> export(network, path=folder / "every_size.onnx").target
        'openvino'
    """
    path = Path(path)
    clip = None if clip is None else Path(clip)
    size = _frame_size(height, width)
    if size is None:
        options = _for_any_size(network, options, path)
    else:
        options = with_target(options, path, getattr(network, "target", None))
    require_job(size, path, options, clip, frames, overwrite)
    require_tolerance(tolerance)
    target = options.graph_target
    # Compared on the CPU, where the runtime computes: a GPU rounds some values to other codes.
    network = on_cpu(network)
    # The files of OpenVINO's own format have no place for a checksum.
    with recorded_write(path, overwrite) if options.stateful else atomic_write(path) as temporary:
        with without_output():
            if size is None:
                write_any_size(network, temporary, options, source)
            elif target in _WRITERS:
                _WRITERS[target](network, *size, temporary, options)
            else:
                export_onnx(network, *size, temporary, options, source)
        # On Arm, ONNX Runtime runs the file for every size, as it does in `matte`.
        runtime = "openvino" if size is not None and target == "openvino" else None
        exported = ExportedNetwork(temporary, runtime)
        layout = exported.layout
        checked: Any = exported
        if options.stateful:
            checked = StatefulModel(temporary, layout)
            layout = replace(layout, states=0)
        written = as_written(network, target)
        parity = _compare(network, written, checked, size, clip, frames, tolerance, progress)
        storage = describe_storage(exported)
        storage += describe_float_operations(written, *size or network.example_size)
        in_float = float_layers(written, target)
        check_outputs(path, options, overwrite)
        if target == "aimet":
            split_encodings(temporary, path, overwrite)
        size_mb = temporary.stat().st_size / 1e6
        if options.stateful:
            checked.save(temporary, path, overwrite)
        return Exported(path, size_mb, storage, exported.runtime, parity, layout, in_float, target)


def export_for_matting(
    network: MattingModel, path: Path, target: TargetName | None, source: str = "", **options: Any
) -> Exported:
    """Export the ONNX file that ``matte`` runs: for every frame size, or for a network's only one.

    Layers that the runtime doesn't execute as integers compute the same in wider arithmetic.
    ``options`` are further arguments of :func:`export`.
    """
    height, width = only_size(network) or (None, None)
    chosen = ExportOptions(onnx_target(network, target), simulate=True)
    return export(network, height, width, path, chosen, source=source, **options)


def _frame_size(height: int | None, width: int | None) -> tuple[int, int] | None:
    if height is None and width is None:
        return None
    if height is None or width is None or isinstance(height, str | Path):
        raise PTQ4VMError(
            f"Expected a height and a width, got {height!r} and {width!r}. For every frame size, "
            "leave both out: export(network, path=...)."
        )
    return height, width


def _for_any_size(network: MattingModel, options: ExportOptions, path: Path) -> ExportOptions:
    """Check the options, and choose the target. Only a stated one must run integers."""
    require_any_size(options, path)
    if options.target is not None:
        return options
    return ExportOptions(onnx_target(network, None), simulate=True)


def onnx_target(network: MattingModel, target: TargetName | None) -> TargetName:
    """Return the target, or else the network's, or else the fastest that takes every size."""
    if not isinstance(network, MattingModel):
        return "openvino"  # the writer refuses it
    target = target or network.target
    return target if target in ANY_SIZE_TARGETS else choose_target(network)


def require_job(
    size: tuple[int, int] | None,
    path: Path,
    options: ExportOptions,
    clip: Path | None = None,
    frames: int | None = None,
    overwrite: bool = False,
) -> None:
    """Check the arguments of :func:`export` that don't depend on the network.

    Raises:
        PTQ4VMError: as for :func:`export`, except for errors that depend on the network.
    """
    if size is not None:
        require_batch_size(options.batch, *size)
    if frames is not None and frames < _MIN_FRAMES:
        raise PTQ4VMError(f"The comparison needs at least {_MIN_FRAMES} frames, not {frames}.")
    if frames is not None and frames > _MAX_FRAMES:
        raise PTQ4VMError(f"The comparison takes at most {_MAX_FRAMES} frames, not {frames}.")
    if size is not None or options.target != "tensorrt":  # OpenVINO can check that file too
        require_runtime(options.graph_target)
    if clip is not None:
        open_frames(clip)
        require_not_inputs([path], [clip, *list_frames(clip)])
    check_outputs(path, options, overwrite)


def check_outputs(path: Path, options: ExportOptions, overwrite: bool) -> None:
    """Check that an export can write its files, and replaces only unchanged ones of ptq4vm."""
    require_writable(path)
    check_output(path, overwrite, is_recorded if options.stateful else is_unchanged_export)
    if options.target == "aimet" or options.stateful:
        second = weights_path(path) if options.stateful else encodings_path(path)
        require_writable(second)
        check_output(second, overwrite)


def _compare(
    network: MattingModel,
    written: MattingModel,
    exported: Any,
    size: tuple[int, int] | None,
    clip: Path | None,
    frames: int | None,
    tolerance: float,
    progress: Callable[[int, int, str], None] | None,
) -> Parity:
    """Return the parity of an exported model over the clip; see :func:`require_parity`."""
    network, written = copy(network), copy(written)  # whose ratio is set

    def check(src: Tensor, ratio: float) -> Parity:
        if size is None and exported.fixed_ratio is None:
            network.downsample_ratio = written.downsample_ratio = exported.downsample_ratio = ratio

        def report(done: int) -> None:
            if progress is not None:
                progress(done, len(src), f"comparing with {exported.runtime}")

        src = with_dummy_mask(network, src)
        return require_parity(network, written, exported, src, tolerance, report)

    has_state = any(block.state is not None for block in network.blocks())
    count = frames or (_MIN_FRAMES if has_state or clip is not None else _FEW_FRAMES)
    src = _frames(network, clip, size or _ANY_SIZE, count)
    if size is None:
        check(interpolate(src[:_FEW_FRAMES], _OTHER_SIZE, mode="area"), 1.0)
    return check(src, _ANY_RATIO)


def _frames(network: MattingModel, clip: Path | None, size: tuple[int, int], count: int) -> Tensor:
    """Return the clip of the parity check, (count, 3, height, width), RGB in [0, 1]."""

    def fitted(src: Tensor) -> Tensor:
        return interpolate(src, size, mode="bilinear", antialias=True).clamp_(0, 1)

    def cut_out(src: Tensor) -> Tensor:
        unshrunk = copy(network)  # at the ratio of large frames, it finds nobody in a small one
        unshrunk.downsample_ratio = network.fixed_ratio or 1.0
        try:
            alpha = unshrunk.unroll(interpolate(src[0], _CUT_OUT_SIZE, mode="area")[None]).pha
        except PTQ4VMError, RuntimeError:  # it takes frames of one size, and this is another
            return src[:, :, :1]
        return interpolate(alpha[0], src.shape[-2:], mode="bilinear")[None]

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

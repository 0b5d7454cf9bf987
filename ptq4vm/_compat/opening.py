"""Earlier ways to open and run a model.

The first line of each docstring is the advice that its user gets.
"""

from collections.abc import Generator, Iterable
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ptq4vm._compat.names import import_current
from ptq4vm.errors import PTQ4VMError

if TYPE_CHECKING:
    from torch import Tensor  # which takes seconds


class Way(NamedTuple):
    """Deprecated: use ptq4vm.matting.open_model, whose result says why."""

    network: Any
    why: str


class MatteFrame(NamedTuple):
    """Deprecated: use ptq4vm.matting.matte, whose mattes are arrays."""

    src: "Tensor"
    fgr: "Tensor"
    pha: "Tensor"
    cut: bool = False
    time: Fraction | None = None


def open_network(
    model: Any,
    network: str = "rvm_mobilenetv3",
    runtime: str | None = None,
    threads: int | None = None,
    *,
    accept_runtime: bool = False,
    exports: bool = False,
) -> Any:
    """Deprecated: use ptq4vm.load_model, or ptq4vm.deploy.ExportedNetwork for an exported model."""
    if not isinstance(model, str | Path):
        return model
    if import_current("deploy").is_exported(Path(model)):
        return import_current("deploy").ExportedNetwork(Path(model), runtime, threads)
    if runtime is not None and not accept_runtime | exports:
        raise PTQ4VMError(f"{model} isn't an exported model. Make one with `ptq4vm export`.")
    return import_current("graph").load_model(str(model), network)


def open_model(config: Any) -> Any:
    """Deprecated: use ptq4vm.matting.open_model(config.model)."""
    return open_network(config.model, config.network, config.runtime, config.threads, exports=True)


def model_cache() -> Path:
    """Deprecated: use ptq4vm.utils.files.cache_folder() / "models"."""
    return Path(import_current("utils.files").cache_folder() / "models")


def find_fastest(
    network: Any,
    size: tuple[int, int],
    frames: int | None = None,
    downsample_ratio: Any = "auto",
    runtime: str | None = None,
    threads: int | None = None,
    outputs: Any = "both",
    frame_bits: Any = 32,
    progress: Any = None,
    precision: Any = "float32",
    streams: int = 1,
) -> Way:
    """Deprecated: use ptq4vm.deploy.as_network(ptq4vm.matting.open_model(network))."""
    backend = import_current("matting").open_model(network, runtime=runtime, precision=precision)
    opened = import_current("deploy").as_network(backend, downsample_ratio, size, threads)
    return Way(opened, backend.why)


def matte(
    model: Any,
    frames: Iterable[Any],
    device: Any = None,
    cuts: Any = "auto",
    runtime: str | None = None,
    precision: Any = None,
) -> Generator[MatteFrame, None, None]:
    """Deprecated: use ptq4vm.matting.matte, whose mattes are arrays."""
    import torch

    to_tensor, state = import_current("deploy.backends").to_tensor, None
    is_cut, network = import_current("video.cuts").cut_test(cuts), open_network(model, exports=True)
    if getattr(network, "mask", None) is not None:
        raise PTQ4VMError("This model takes a mask. Call matte_video with mask.")
    if device is not None:
        network.to(torch.device(device))
    ratio, opened = network.downsample_ratio, None
    for frame in frames:
        if opened is None:
            size = frame.shape[:2]
            opened = find_fastest(network, size, None, ratio, runtime, precision=precision).network
        cut = is_cut(frame)
        with torch.inference_mode(), opened.evaluating():
            src = to_tensor(frame, opened.runs_on)[None]
            inputs = src.half() if opened.frame_bits == 16 else src
            if state is None or cut:
                state = opened.initial_state(inputs)
            fgr, pha, state = opened.forward_frame(inputs, state)
        yield MatteFrame(src[0], fgr[0].float(), pha[0].float(), cut)


def write_mattes(
    model: Any,
    reader: Any,
    outputs: Any,
    downsample_ratio: Any = "auto",
    cuts: str | Path = "auto",
    progress: Any = None,
    *,
    part: Any = (0, None),
    comment: str | None = None,
) -> Any:
    """Deprecated: use ptq4vm.matte_video."""
    opened = (
        import_current("matting")
        .open_model(model)
        .open((reader.height, reader.width), downsample_ratio, outputs.needed)
    )
    write = import_current("matting.runner").write_mattes
    return write(opened, reader, outputs, cuts, progress, part, comment)


def composite_over(fgr: "Tensor", pha: "Tensor", bgr: "Tensor") -> "Tensor":
    """Deprecated: use fgr * pha + bgr * (1 - pha)."""
    return fgr * pha + bgr * (1 - pha)

"""Adapters between PyTorch networks and matting backends, in both directions."""

import copy
import hashlib
import json
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast
from uuid import uuid4

import numpy as np
import torch
from torch import Tensor, nn

from ptq4vm.deploy.exported import ExportedNetwork
from ptq4vm.deploy.levels import from_levels, to_levels
from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.graph import fold_batch_norm_, load_model, quantized_layers
from ptq4vm.graph.replay import Replayed
from ptq4vm.matting.runtimes.cache import cache_key, cached_path, remove_oldest_models
from ptq4vm.matting.runtimes.cpu import adds_in_16_bits
from ptq4vm.matting.runtimes.description import has_description
from ptq4vm.matting.runtimes.integer_faults import pairs_may_saturate
from ptq4vm.matting.runtimes.model import (
    Backend,
    ExportedModel,
    Fault,
    MatteFunction,
    Precision,
    Ratio,
    State,
    float_note,
    require_ratio,
)
from ptq4vm.models.base import MattingModel, on_cpu
from ptq4vm.models.devices import pick_device
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.frames import WORKING_SIDE, MaskUse, OutputNames, auto_downsample_ratio
from ptq4vm.types import FrameModel
from ptq4vm.utils.threads import one_thread
from ptq4vm.video.frames import Frame

_MEASURED_IN_FLOAT16 = ("rvm_mobilenetv3",)
"""Networks in which float16 changes alpha by under a tenth of camera noise: docs/results.md."""
_OF_MODULES = frozenset(vars(nn.Module()))
"""Attributes that every module has."""


def open_backend(
    model: FrameModel | str | Path,
    network: str = "rvm_mobilenetv3",
    runtime: str | None = None,
    device: str | None = None,
    precision: Precision | None = None,
) -> Backend:
    """Return the backend of a model without an export; see :func:`ptq4vm.matting.open_model`.

    A network in memory stays on its device, unless one is named.
    """
    if isinstance(model, ExportedNetwork):
        return model.model
    in_pytorch = runtime == "pytorch" or precision == "float16"
    key = None
    if isinstance(model, str | Path):
        loaded: FrameModel = _load(model, network)
        key = cache_key(Path(model), network)
        if device is not None or in_pytorch or not is_quantized(loaded):
            loaded.to(pick_device(device))
    else:
        loaded = model
        if device is not None:
            loaded.to(pick_device(device))
    stays = loaded.runs_on.type != "cpu" and runtime is None
    if stays or in_pytorch or not isinstance(loaded, MattingModel):
        return PyTorchBackend(loaded, precision)
    return ExportingBackend(on_cpu(loaded), runtime, key)


def _load(model: str | Path, network: str) -> MattingModel:
    """Load a network; raise any problem with its file as a :class:`ModelError`."""
    try:
        return load_model(model, network)
    except ModelError:
        raise
    except PTQ4VMError as error:
        raise ModelError(str(error), model, error.details) from error


def as_network(
    backend: Backend,
    ratio: Ratio = "auto",
    size: tuple[int, int] = (WORKING_SIDE, WORKING_SIDE),
    threads: int | None = None,
) -> FrameModel:
    """Wrap a backend as a network that takes and returns tensors, for scoring and timing.

    Args:
        backend: result of :func:`ptq4vm.matting.open_model`.
        ratio: downsample ratio.
        size: height and width of the frames, for which ``auto`` chooses the ratio; by default 1.
        threads: maximum number of threads of an exported model; None for all cores.

    Raises:
        ModelError: the model has a different, fixed downsample ratio.
    """
    if isinstance(backend, ExportingBackend):
        backend = backend.prepare(ratio, size)
    if isinstance(backend, ExportedModel):
        network: FrameModel = ExportedNetwork(backend, threads=threads)
    elif isinstance(backend, PyTorchBackend):
        network = copy.copy(backend.network)
    else:
        raise TypeError(f"{type(backend).__name__} doesn't come from open_model")
    network.downsample_ratio = choose_downsample_ratio(network, ratio, *size)
    return network


class ExportingBackend:
    """Backend that exports a network on first use, and caches the file."""

    device = "cpu"
    takes_streams = True

    def __init__(self, network: MattingModel, runtime: str | None, key: str | None) -> None:
        # The exporter is slow to import, and the processes of a benchmark don't need it.
        from ptq4vm.deploy.onnx.any_size import choose_target
        from ptq4vm.deploy.rewrites import as_written

        self._network, self._runtime = network, runtime
        self._key = key or f"{network.name}-{network_digest(network)}"
        self.mask = network.mask
        self._target = cast(TargetName, runtime or choose_target(network))
        self.why: str = self._target
        if network.qconfig is not None:
            fault: Fault | None = "saturation" if _may_saturate(network) else None
            placement = as_written(network, self._target).qconfig.placement
            self.why += float_note(self._target, placement, fault)

    def digest(self) -> str:
        """Return an identifier of the model."""
        return self._key

    def open(
        self,
        size: tuple[int, int],
        ratio: Ratio = "auto",
        outputs: OutputNames = "both",
        threads: int | None = None,
        streams: int = 1,
    ) -> MatteFunction:
        """Return the frame function for frames of a size."""
        return self.prepare(ratio, size).open(size, ratio, outputs, threads, streams)

    def prepare(self, ratio: Ratio, size: tuple[int, int]) -> ExportedModel | PyTorchBackend:
        """Return the exported model, or warn and fall back to PyTorch if the export fails.

        If a runtime was requested explicitly, the export error is raised instead.
        """
        try:
            return self.export(choose_downsample_ratio(self._network, ratio, *size))
        except Exception as error:  # the exporter raises anything at a network of one's own
            if self._runtime is not None:
                raise
            reason = str(error).partition("\n")[0] or type(error).__name__
            warnings.warn(f"PyTorch runs {self._network.name}. {reason}", stacklevel=2)
            return PyTorchBackend(self._network)

    def export(self, ratio: float) -> ExportedModel:
        """Return the exported model, from the cache if it is there.

        Args:
            ratio: downsample ratio, of a network that can't be exported for all at once.
        """
        from ptq4vm.deploy.checked_export import export_for_matting

        network, key = copy.copy(self._network), self._key
        if network.working_multiple is None and network.fixed_ratio is None:
            network.downsample_ratio = ratio
            key += f"-{ratio:.6g}"
        path = cached_path(key, self._runtime)
        if not has_description(path):
            with one_thread():  # several wait for each other on a busy machine
                export_for_matting(network, path, self._target, self._key, overwrite=True)
            remove_oldest_models()
        return ExportedModel(path, self._runtime)


def _may_saturate(network: MattingModel) -> bool:
    """Return whether integer sums of a quantized network may saturate on this CPU."""
    if not adds_in_16_bits():
        return False
    for layer in quantized_layers(network).values():
        quantizer = layer.weight_quantizer
        codes = quantizer.codes(layer.weight) - quantizer.zero_point
        is_depthwise = codes.shape[1] == 1
        if not is_depthwise and pairs_may_saturate(codes.numpy(force=True)):
            return True
    return False


class PyTorchBackend:
    """Network that PyTorch runs. ``matte`` takes it as its model.

    Args:
        network: the network, on its device.
        precision: by default float16 on a GPU where that is known to be exact enough, else float32.
        replay: on CUDA, replay each frame as a CUDA graph. A network that can't be replayed runs
            plainly, with a warning.
    """

    takes_streams = False

    def __init__(
        self, network: FrameModel, precision: Precision | None = None, replay: bool = True
    ) -> None:
        device = network.runs_on
        self.replay = replay
        self.device = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
        # A GPU would wait for each clip to be read and written. PyTorch uses all cores by itself.
        self.takes_streams = device.type == "cuda"
        if precision is None and _suits_float16(network):
            precision = "float16"
        self.network = to_float16(network) if precision == "float16" else network
        self.mask: MaskUse | None = getattr(network, "mask", None)
        self.why = f"PyTorch in {precision or 'float32'}"
        if is_quantized(network):
            self.why += ", which simulates quantization"
            self.network = _with_rounded_weights(network)
        self._lock = threading.Lock()

    def digest(self) -> str:
        """Return an identifier of the model."""
        if isinstance(self.network, MattingModel):
            return network_digest(self.network)
        return uuid4().hex  # what computes in another class isn't known

    def open(
        self,
        size: tuple[int, int],
        ratio: Ratio = "auto",
        outputs: OutputNames = "both",
        threads: int | None = None,
        streams: int = 1,
    ) -> MatteFunction:
        """Return the frame function for frames of a size."""
        network = copy.copy(self.network)
        network.downsample_ratio = choose_downsample_ratio(network, ratio, *size)
        dtype = torch.float16 if network.frame_bits == 16 else torch.float32
        # Only if it must be, since that takes milliseconds.
        modules = network.modules() if isinstance(network, nn.Module) else ()
        is_training = any(module.training for module in modules)

        run = Replayed(
            partial(_matte_levels, network, dtype, outputs),
            [network] if isinstance(network, nn.Module) else [],
            self.replay,
        )

        @torch.inference_mode()
        def matte(frame: Frame, state: State | None) -> tuple[Frame, Frame, State]:
            # Transferred as uint8, a quarter of the size of float32.
            levels = torch.from_numpy(np.ascontiguousarray(frame)).to(network.runs_on)
            if state:  # a state restored from disk consists of NumPy arrays
                state = tuple(torch.as_tensor(part, device=levels.device) for part in state)
            else:
                state = network.initial_state(from_levels(levels, dtype)[None])
            evaluating = network.evaluating() if is_training else nullcontext()
            with self._lock, evaluating:
                pictures, is_finite, state = run(levels, state)
            if not is_finite:
                raise ModelError(f"{network.name} returns NaN or infinity. Try another precision.")
            pha, *fgr = (picture.numpy(force=True) for picture in pictures)
            return fgr[0] if fgr else frame[..., :3], pha[..., 0], state

        return matte


def _matte_levels(
    network: FrameModel, dtype: torch.dtype, outputs: OutputNames, levels: Tensor, state: Any
) -> tuple[list[Tensor], Tensor, State]:
    """Matte (H, W, C) uint8; return alpha and any foreground, whether all is finite, the state."""
    output = network.forward_frame(from_levels(levels, dtype)[None], state)
    height, width = levels.shape[:2]
    for name, picture, channels in (("fgr", output.fgr, 3), ("pha", output.pha, 1)):
        if picture.shape != (1, channels, height, width):  # a custom network may get this wrong
            raise ModelError(
                f"{network.name} returns {name} of {tuple(picture.shape)}, not "
                f"{(1, channels, height, width)}. Correct its last layers."
            )
    # NaN and infinity propagate to the sum. In float16, that of 65,504 white pixels is infinite.
    sums = [picture.sum(dtype=torch.float32) for picture in (output.fgr, output.pha)]
    pictures = (output.pha, output.fgr) if outputs == "both" else (output.pha,)
    is_finite = torch.stack(sums).isfinite().all()
    return [to_levels(picture[0]) for picture in pictures], is_finite, output.state


def choose_downsample_ratio(model: FrameModel, ratio: Ratio, height: int, width: int) -> float:
    """Resolve ``auto`` to the model's fixed ratio, or else to :func:`auto_downsample_ratio`.

    Raises:
        ModelError: the ratio is outside (0, 1].
    """
    if ratio != "auto":
        return require_ratio(ratio)
    if model.fixed_ratio is not None:
        return model.fixed_ratio
    return auto_downsample_ratio(height, width)


def is_quantized(network: FrameModel) -> bool:
    """Return whether a network in PyTorch simulates quantization."""
    return isinstance(network, MattingModel) and network.qconfig is not None


def _suits_float16(network: FrameModel) -> bool:
    """Return True if the network is faster in float16, and its alpha is known to be right."""
    # CUDA adds in float32; whether other GPUs do wasn't measured.
    if not isinstance(network, MattingModel) or is_quantized(network):
        return False
    return network.runs_on.type == "cuda" and network.name in _MEASURED_IN_FLOAT16


def to_float16(network: FrameModel) -> MattingModel:
    """Return a copy that takes and returns float16. A float16 network is returned unchanged.

    Raises:
        ModelError: the network is quantized or exported.
    """
    if not isinstance(network, MattingModel) or is_quantized(network):
        raise ModelError(
            f"Only float models run in float16 in PyTorch, not {network.name}, which is quantized "
            "or exported. Leave the precision out."
        )
    if network.frame_bits == 16:
        return network
    # BatchNorm is folded before the weights are rounded, not after.
    half = fold_batch_norm_(copy.deepcopy(network).eval()).half()
    half.frame_bits = 16
    return half.to(memory_format=torch.channels_last)  # type: ignore[call-overload]


def _with_rounded_weights(network: Any) -> FrameModel:
    """Return a copy of a quantized network with its weights rounded once, not for every frame."""
    network = copy.deepcopy(network)
    with torch.no_grad():
        for layer in quantized_layers(network).values():
            # Assigning a Parameter would register it, and then no tensor could replace it.
            layer.cached_weight = layer.rounded_weight().detach()
    return network


def network_digest(network: MattingModel) -> str:
    """Hash a network's settings and tensors, and the code of a custom network."""
    traced = getattr(network, "traced", None)  # by from_module
    parts = [network.name, network.qconfig, dict(network.arguments), traced and traced.graph]
    for name, module in network.named_modules():
        parts += [name, type(module), *_plain_attributes(module)]
        with suppress(AttributeError):  # from_module moved its weights to a layer of their own
            parts.append(module.extra_repr())
    digest = hashlib.sha256(str([str(part) for part in parts]).encode())
    for name, tensor in (*network.named_parameters(), *network.named_buffers()):
        digest.update(str((name, tensor.dtype, tuple(tensor.shape))).encode())
        values = tensor.detach().cpu().clone(memory_format=torch.contiguous_format).reshape(-1)
        digest.update(values.view(torch.uint8).numpy().data)
    for module_name in sorted({type(module).__module__ for module in network.modules()}):
        if not module_name.startswith(("torch", "ptq4vm.")):
            file = Path(getattr(sys.modules.get(module_name), "__file__", None) or "")
            # What was defined in a notebook has no file, and isn't found again.
            digest.update(file.read_bytes() if file.is_file() else uuid4().bytes)
    return digest.hexdigest()[:32]


def _plain_attributes(module: nn.Module) -> Iterator[str]:
    """Yield a module's JSON-serializable attributes."""
    for name, value in vars(module).items():
        if name not in _OF_MODULES and name != "_downsample_ratio":
            with suppress(TypeError, ValueError):
                yield f"{name}={json.dumps(value)}"

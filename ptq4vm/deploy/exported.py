"""Exported models with a PyTorch interface: tensors in, tensors out."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.cpu import count_threads, integer_instructions
from ptq4vm.matting.runtimes.description import REMEDY
from ptq4vm.matting.runtimes.exported_files import open_exported
from ptq4vm.matting.runtimes.model import ExportedModel, OpenedModel
from ptq4vm.models.base import unroll_frames
from ptq4vm.models.registry import require_own
from ptq4vm.types import MattingOutput, NetworkFacts, RecurrentState
from ptq4vm.utils.threads import one_thread


class ExportedNetwork:
    """Exported model, run on the CPU frame by frame.

    If the model has no foreground output, the frame is returned as the foreground.

    Args:
        path: file written by :func:`ptq4vm.deploy.export` or ``ptq4vm quantize``; or an
            :class:`~ptq4vm.matting.ExportedModel`, which keeps its runtime.
        runtime: ``onnxruntime`` or ``openvino`` for ONNX files; None for the export target's
            runtime, which is ONNX Runtime for TensorRT.
        threads: maximum number of threads for one frame; None for all cores.
        streams: number of threads that may call it concurrently, one per clip.
        bfloat16: let OpenVINO compute float layers in bfloat16, for benchmarks.

    Raises:
        PTQ4VMError: the file isn't an export of ptq4vm, the runtime isn't installed, or the runtime
            can't load the model.
    """

    runs_on = torch.device("cpu")
    size: tuple[int, int] | None = None
    """(height, width) of the frames; None for any size."""
    state_scale: float | None = None
    """Scale of the int8 recurrent states; None if the states are float."""

    def __init__(
        self,
        path: str | Path | ExportedModel,
        runtime: str | None = None,
        threads: int | None = None,
        streams: int = 1,
        bfloat16: bool = False,
    ) -> None:
        if isinstance(path, ExportedModel):
            self.model = path
        else:
            self.model = open_exported(Path(path), runtime, bfloat16)
        self.path = self.model.path
        self.threads = count_threads(threads)
        self._streams = streams
        self.description = description = self.model.description
        """Metadata of the file: network, bits, target, size, ..."""
        require_own(description["arguments"], self.path)
        self.runtime = self.model.runtime
        self.name = description["network"]
        self.float_model = description.get("float_model")
        self.size = description["size"]
        self.state_scale = description.get("state_scale")
        self.layout = description["layout"]
        """Inputs and outputs of the model."""
        self.mask = self.model.mask
        """See :class:`ptq4vm.models.MattingModel`."""
        self.fixed_batch = self.layout.batch
        self.frame_bits = self.layout.frame_bits
        self._ratio = float(description["downsample_ratio"])
        self._opened: OpenedModel | None = None
        self._opened_ratio = self._ratio
        if self.size is not None:
            self._opened = self._open(self.size)  # tells at once if the runtime can't load it

    def _open(self, size: tuple[int, int]) -> OpenedModel:
        return self.model.open(
            size, self._ratio, "both", self.threads, self._streams, float_frames=True
        )

    @property
    def fixed_ratio(self) -> float | None:
        """The model's fixed downsample ratio; None if any ratio can be set."""
        return None if self.model.takes_any_ratio else self._ratio

    @property
    def downsample_ratio(self) -> float:
        """Downsample ratio. It can't be changed if the model has a fixed ratio."""
        return self._ratio

    @downsample_ratio.setter
    def downsample_ratio(self, ratio: float) -> None:
        if self.model.choose_ratio(ratio) != self._ratio:
            self._ratio = ratio

    @cached_property
    def layers(self) -> dict[str, int]:
        """Convolutions and linear layers by arithmetic, e.g. ``{"int8": 77, "float32": 1}``."""
        if "layers" in self.description:
            return self.description["layers"]
        opened = self._opened or self._open((288, 512))
        return opened.session.count_layers()

    @property
    def facts(self) -> NetworkFacts:
        """Bits, runtime, size and compute, from the file and its metadata."""
        description, kernels = self.description, integer_instructions()
        layers = [f"{count} {arithmetic}" for arithmetic, count in self.layers.items() if count]
        if kernels and self.layers.get("int8"):
            layers[0] += f" ({kernels})"  # integers come first
        return NetworkFacts(
            bits=description["bits"],
            placement=description["placement"],
            runtime=self.runtime,
            layers=", ".join(layers),
            size_mb=self.path.stat().st_size / 1e6,
            bit_operations=description["bit_operations"],
            effective_flops=description.get("effective_flops"),
        )

    def to(self, device: torch.device) -> None:
        """Do nothing: an exported model runs on the CPU, with frames from any device."""

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Keep torch on one thread for the duration of a context.

        An exported model is always in evaluation mode, but torch's threads wait actively for a
        while after each operation, on cores that the runtime needs.
        """
        with one_thread():
            yield

    def initial_state(self, src: Tensor) -> RecurrentState:
        """Return zero states for frames like src (B, 3, H, W), int8 if the model's states are."""
        arrays = self._for_frames(src).initial_state()
        return tuple(torch.from_numpy(array).to(src.device) for array in arrays)

    def forward_frame(self, src: Tensor, state: RecurrentState) -> MattingOutput:
        """Run one frame (B, 3, H, W) with the preceding recurrent state.

        RGB in [0, 1], or uint8 in a model of 8-bit frames; the mattes are of the same type.
        """
        opened = self._for_frames(src)
        in_bytes = self.frame_bits == 8
        if len(state) != self.layout.states:
            raise PTQ4VMError(
                f"Expected {self.layout.states} states for {self.path}, got {len(state)}."
            )
        frame = src
        if in_bytes:
            levels = (255 * src).round().to(torch.uint8) if src.is_floating_point() else src
            frame = levels.permute(0, 2, 3, 1)
        arrays = [np.ascontiguousarray(value.numpy(force=True)) for value in (frame, *state)]
        mattes, new_state = opened.run(arrays[0], arrays[1:])
        if in_bytes:
            mattes = [np.moveaxis(matte, 3, 1) for matte in mattes]
        batch, _, height, width = src.shape
        expected_shapes = [(batch, 1, height, width)]
        if len(mattes) == 2:
            expected_shapes.insert(0, (batch, 3, height, width))
        if [matte.shape for matte in mattes] != expected_shapes:
            raise PTQ4VMError(f"{self.path} returns mattes of another size. {REMEDY}")
        results = [torch.from_numpy(matte).to(src.device) for matte in mattes]
        if in_bytes and src.is_floating_point():
            results = [matte.float() / 255 for matte in results]
        fgr = results[0] if len(results) == 2 else src[:, :3]
        states = tuple(torch.from_numpy(value).to(src.device) for value in new_state)
        return MattingOutput(fgr, results[-1], states)

    def unroll(self, src: Tensor, state: RecurrentState | None = None) -> MattingOutput:
        """Run a sequence (B, T, 3, H, W) and return the state after its last frame."""
        return unroll_frames(self, src, state)

    def _for_frames(self, src: Tensor) -> OpenedModel:
        """Return the model opened for frames of this size."""
        if len(src) != self.fixed_batch:
            raise PTQ4VMError(
                f"{self.path} takes {self.fixed_batch} frames at a time, one of each stream, not "
                f"{len(src)}. Export with --batch {len(src)}."
            )
        size = (int(src.shape[2]), int(src.shape[3]))
        if self._opened is None or (self._opened.size, self._opened_ratio) != (size, self._ratio):
            self._opened, self._opened_ratio = self._open(size), self._ratio
        return self._opened

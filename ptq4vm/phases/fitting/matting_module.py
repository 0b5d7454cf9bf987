"""LightningModules that score matting networks on evaluation clips."""

from contextlib import ExitStack
from typing import Any, Self

import lightning.pytorch as L
import torch
from torch import Generator, Tensor

from ptq4vm.data.masks import frames_for
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.metrics import Protocol, Scoring, fidelity_metrics, matting_metrics
from ptq4vm.models.base import at_scoring_ratio
from ptq4vm.models.devices import full_float32
from ptq4vm.phases.fitting.checkpoints import without_imports
from ptq4vm.phases.fitting.pictures import worst_frame
from ptq4vm.quantizers import cached_weights
from ptq4vm.settings.scoring import FLOAT_ALPHA
from ptq4vm.types import CAMERA_NOISE, FrameModel, MattingClip, MattingOutput, RecurrentState
from ptq4vm.utils import distributed


class _FullFloat32(L.Callback):
    """Enables :func:`~ptq4vm.models.devices.full_float32` for a whole fit or test."""

    def __init__(self) -> None:
        self._context = ExitStack()

    def setup(self, *_: Any, **__: Any) -> None:
        self._context.enter_context(full_float32())

    def teardown(self, *_: Any, **__: Any) -> None:
        self._context.close()

    on_exception = teardown


class MattingModule(L.LightningModule):
    """Runs and scores a matting network chunk by chunk, in validation, test and prediction.

    The recurrent state is carried between the chunks of a clip. Clips with true alpha get the five
    matting metrics. Clips with float alpha get :func:`~ptq4vm.metrics.fidelity_metrics`.
    Unannotated frames are skipped, see :class:`~ptq4vm.types.MattingClip`.

    Args:
        network: float, quantized or exported network.
        scoring: ``float``, or ``png8`` to truncate mattes to 8 bits, as the reference code does.
        protocol: metrics of tests, see :func:`ptq4vm.metrics.matting_metrics`.
    """

    def __init__(
        self, network: FrameModel, scoring: Scoring = "float", protocol: Protocol = "lr"
    ) -> None:
        super().__init__()
        self.network = network
        self.scoring = scoring
        self.val_metrics = matting_metrics(scoring, prefix="val/")
        self.val_fidelity = fidelity_metrics(scoring, prefix="val/")
        self.test_metrics = matting_metrics(scoring, "test/", protocol)
        self.test_fidelity = fidelity_metrics(scoring, prefix="test/")
        self._state: RecurrentState | None = None
        self._previous: dict[str, tuple[Tensor, Tensor] | None] = {}
        """Alpha and target of the last scored frame per comparison, for dtSSD across chunks."""
        self.per_frame: dict[str, dict[str, list[float]]] = {}
        """Values of each frame in the last test or validation, by clip and metric."""
        self.pictures: dict[str, bytes] | None = None
        """Side-by-side image of each scored clip and its float alpha; None disables them."""

    @classmethod
    def load_from_checkpoint(cls, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Self:  # type: ignore[override]
        """Load a module as Lightning does, but import nothing that the checkpoint names.

        Import your own classes first, or pass them as arguments.
        """
        checked = without_imports(checkpoint_path, kwargs)
        return super().load_from_checkpoint(checked, *args, **kwargs)

    def use_protocol(self, protocol: Protocol) -> None:
        """Use this protocol for the ground-truth metrics, in both test and validation."""
        self.val_metrics = matting_metrics(self.scoring, "val/", protocol)
        self.test_metrics = matting_metrics(self.scoring, "test/", protocol)

    def gather_per_frame(self) -> dict[str, dict[str, list[float]]]:
        """Gather :attr:`per_frame` from all ranks; every rank must call this."""
        joined: dict[str, dict[str, list[float]]] = {}
        for shard in distributed.gather(self.per_frame):
            for name, curves in shard.items():  # scenes of one held-out person may share a name
                clip = joined.setdefault(name, {})
                for metric, values in curves.items():
                    clip.setdefault(metric, []).extend(values)
        return joined

    def configure_callbacks(self) -> list[L.Callback]:
        """Return the callback that keeps GPUs from computing in less than float32."""
        return [_FullFloat32()]

    def forward(self, src: Tensor, state: RecurrentState | None = None) -> MattingOutput:
        """Matte a clip (B, T, 3, H, W), RGB in [0, 1]."""
        return self.network.unroll(src, state)

    def _step(
        self, clip: MattingClip, truth: Any | None, fidelity: Any | None
    ) -> MattingOutput | None:
        if clip.src.shape[1] == 0:  # empty batch: this rank has no clip
            return None
        frames = frames_for(self.network, clip)
        layers = quantized_layers(self).values()  # none in an exported network
        with cached_weights(layers), at_scoring_ratio(self.network, clip.downsample_ratio):
            output = self(frames, self._state if int(clip.start) > 0 else None)
        self._state = output.state
        output = output._replace(pha=output.pha.clamp(0, 1))  # as in any written matte
        self._score_alpha(clip, output.pha, truth, fidelity)
        return output

    def _score_alpha(
        self, clip: MattingClip, pha: Tensor, truth: Any | None, fidelity: Any | None
    ) -> None:
        """Score the alpha of a chunk, (1, T, 1, H, W), against truth and the float network."""
        if truth is None:  # prediction
            return
        if clip.pha is None and (clip.float_pha is None or fidelity is None):
            raise PTQ4VMError(
                f"{clip.name} has no true alpha to score against. Choose evaluation clips that "
                "have it."
            )
        curves = self.per_frame.setdefault(clip.name, {})
        self._compare("truth", clip, truth, pha, clip.pha, curves)
        self._compare("float", clip, fidelity, pha, clip.float_pha, curves)
        if self.pictures is not None and clip.float_pha is not None and int(clip.start) == 0:
            self.pictures[clip.name] = worst_frame(clip.src[0], clip.float_pha[0], pha[0])

    def _compare(
        self,
        comparison: str,
        clip: MattingClip,
        metrics: Any | None,
        preds: Tensor,
        target: Tensor | None,
        curves: dict[str, list[float]],
    ) -> None:
        """Update metrics with the frames of a chunk whose target is known.

        Args:
            comparison: Key under which the last frame is kept for the next chunk.
            clip: The chunk.
            metrics: Collection of metrics; None for no comparison.
            preds: Alpha, (1, T, 1, H, W).
            target: Target alpha of the same shape, NaN in unannotated frames; None if missing.
            curves: Per-frame values by metric, extended in place.
        """
        if int(clip.start) == 0:
            self._previous[comparison] = None
        if metrics is None or target is None:
            return
        annotated = target[0, :, 0, 0, 0].isfinite()
        if not annotated.any():
            return
        preds, target = preds[0, annotated], target[0, annotated]
        metrics.update(preds, target, previous=self._previous.get(comparison))
        self._previous[comparison] = (preds[-1], target[-1])
        for name, metric in metrics.items(keep_base=True):
            curves.setdefault(name, []).extend(metric.latest.tolist())

    def validation_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]  # noqa: D102
        return self._step(batch, self.val_metrics, self.val_fidelity)

    def test_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]  # noqa: D102
        return self._step(batch, self.test_metrics, self.test_fidelity)

    def predict_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # noqa: D102
        return self._step(batch, None, None)

    def on_validation_epoch_start(self) -> None:  # noqa: D102
        self.per_frame = {}

    def on_test_epoch_start(self) -> None:  # noqa: D102
        self.per_frame = {}

    def on_validation_epoch_end(self) -> None:  # noqa: D102
        self._log_metrics(self.val_metrics)
        self._log_metrics(self.val_fidelity)

    def on_test_epoch_end(self) -> None:  # noqa: D102
        self._log_metrics(self.test_metrics)
        self._log_metrics(self.test_fidelity)

    def _log_metrics(self, metrics: Any) -> None:
        # compute() is a collective operation, so either all ranks call it or none does.
        called = any(metric.update_called for metric in metrics.values())
        if self.trainer.strategy.reduce_boolean_decision(called, all=False):
            values = metrics.compute()
            self.log_dict({name: value.float() for name, value in values.items()})
            metrics.reset()


class FloatMattes(MattingModule):
    """Scores the float network from its precomputed mattes, without running it."""

    def test_step(self, batch: MattingClip, batch_idx: int) -> None:  # type: ignore[override]  # noqa: D102
        if batch.src.shape[1] == 0:  # empty batch: this rank has no clip
            return
        if batch.float_pha is None:
            raise PTQ4VMError(
                f"{batch.name} has no alpha of the float network. Call add_references first."
            )
        self._score_alpha(batch, batch.float_pha, self.test_metrics, self.test_fidelity)


class NoisyFrames(MattingModule):
    """Scores the float network on frames with camera noise against its noise-free mattes."""

    def test_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]  # noqa: D102
        if batch.float_pha is not None:
            curves = self.per_frame.setdefault(batch.name, {})
            curves.setdefault(FLOAT_ALPHA, []).extend(batch.float_pha[0].mean((1, 2, 3)).tolist())
        src = add_noise(batch.src, int(batch.start))
        mask = batch.pha if batch.mask is None else batch.mask
        return super().test_step(batch._replace(src=src, pha=None, mask=mask), batch_idx)


def add_noise(src: Tensor, start: int) -> Tensor:
    """Add noise to frames of a clip, (B, T, 3, H, W) in [0, 1].

    Each value changes by an integer number of grey levels, uniform from -2 to 2. The noise is
    sampled on the CPU and seeded by the frame index, so it doesn't depend on device or chunking.

    Args:
        src: successive frames.
        start: index of the first frame in its clip.
    """
    noisy = src.clone()
    for number, frame in enumerate(noisy.unbind(1), start):
        drawn = Generator().manual_seed(number)
        levels = torch.empty(frame.shape, dtype=torch.int8, device="cpu")
        levels.random_(-CAMERA_NOISE, CAMERA_NOISE + 1, generator=drawn)
        frame.add_(levels.to(frame) / 255)
    return noisy.clamp_(0, 1)

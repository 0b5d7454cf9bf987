"""A network with its float teacher: both are scored on the same clips."""

from typing import Any, cast

from torch import Tensor

from ptq4vm.data.masks import frames_for
from ptq4vm.graph import require_calibrated
from ptq4vm.graph.teacher import folded_copy
from ptq4vm.metrics import Protocol, Scoring, matting_metrics
from ptq4vm.models.base import MattingModel, at_scoring_ratio
from ptq4vm.phases.fitting.custom_loader import scored_clips
from ptq4vm.phases.fitting.matting_module import MattingModule
from ptq4vm.types import MattingClip, MattingOutput, RecurrentState


class TeacherStudentModule(MattingModule):
    """Scores a network against its teacher, and both against true alpha.

    Batches are chunks of evaluation clips, or whole clips as tensors, (B, T, 3, H, W).
    """

    network: MattingModel
    hooks_change_frames = False
    """True if a custom hook may change the frames, which invalidates the cached mattes."""

    def __init__(self, network: MattingModel, teacher: MattingModel, scoring: Scoring) -> None:
        super().__init__(network, scoring)
        # In a list, to hide the teacher from Lightning's checkpoints and optimizers.
        self._teacher = [folded_copy(teacher)]
        self._teacher_state: RecurrentState | None = None
        self.val_baseline = matting_metrics(scoring, prefix="val/float/")
        self.test_baseline = matting_metrics(scoring, prefix="test/float/")
        self.float_per_frame: dict[str, dict[str, list[float]]] = {}
        """Like :attr:`per_frame`, for the teacher."""

    @property
    def teacher(self) -> MattingModel:
        """Float network with folded BatchNorm, on this module's device."""
        teacher = self._teacher[0]
        if teacher.runs_on != self.device:  # even a no-op .to() visits every submodule
            teacher.to(self.device)
        return teacher

    def use_protocol(self, protocol: Protocol) -> None:
        """Score both networks by this protocol."""
        super().use_protocol(protocol)
        self.val_baseline = matting_metrics(self.scoring, "val/float/", protocol)
        self.test_baseline = matting_metrics(self.scoring, "test/float/", protocol)

    def on_validation_start(self) -> None:
        """Check that the network is calibrated."""
        require_calibrated(self.network)

    on_test_start = on_predict_start = on_validation_start

    def validation_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]
        """Score both networks on a batch; return the mattes of its last clip."""
        for clip in scored_clips(batch, self.teacher):
            clip = self._score_teacher(clip, self.val_baseline)
            output = super().validation_step(clip, batch_idx)
        return output

    def test_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]
        """Score both networks on a batch; return the mattes of its last clip."""
        for clip in scored_clips(batch, self.teacher):
            output = super().test_step(self._score_teacher(clip, self.test_baseline), batch_idx)
        return output

    def _score_teacher(self, clip: MattingClip, metrics: Any) -> MattingClip:
        """Score the teacher; return the clip with the teacher's alpha as the student's target."""
        if clip.src.shape[1] == 0:  # empty batch: this rank has no clip
            return clip
        clip = self.with_float_alpha(clip)
        if int(clip.start) == 0:
            self.float_per_frame[clip.name] = {}
        curves = self.float_per_frame.setdefault(clip.name, {})
        self._compare("baseline", clip, metrics, cast(Tensor, clip.float_pha), clip.pha, curves)
        return clip

    def with_float_alpha(self, clip: MattingClip) -> MattingClip:
        """Add the teacher's alpha to the next chunk, unless it has a valid cached alpha."""
        if clip.float_pha is not None and not self.hooks_change_frames:
            return clip
        state = self._teacher_state if int(clip.start) > 0 else None
        with at_scoring_ratio(self.teacher, clip.downsample_ratio):
            output = self.teacher.unroll(frames_for(self.teacher, clip), state)
        self._teacher_state = output.state
        return clip._replace(float_pha=output.pha.clamp(0, 1))

    def on_validation_epoch_end(self) -> None:
        """Log the scores of both networks."""
        super().on_validation_epoch_end()
        self._log_metrics(self.val_baseline)

    def on_test_epoch_end(self) -> None:
        """Log the scores of both networks."""
        super().on_test_epoch_end()
        self._log_metrics(self.test_baseline)

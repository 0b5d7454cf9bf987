"""The samples of a GAC step: a window and a view for each clip, and the teacher's outputs."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from random import Random

import torch
from torch import Generator, Tensor
from torch.nn import functional
from torch.utils._pytree import tree_map, tree_map_only

from ptq4vm.data.calibration.loader import collate_calibration
from ptq4vm.data.masks import add_mask
from ptq4vm.graph.blocks import restart_state
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import send
from ptq4vm.phases.augmentation import ZOOM, Views
from ptq4vm.settings.phases import GACSettings
from ptq4vm.types import CalibrationClip, RecurrentState
from ptq4vm.utils.seeds import derive_seed

RunNetwork = Callable[[Tensor, RecurrentState], tuple[Mapping[str, Tensor], RecurrentState]]
"""Maps frames and a first state to the results of :func:`~ptq4vm.graph.run_blocks`."""
ENLARGED = 2
"""Factor by which large frames are enlarged, and the networks' downsample ratio is lowered."""
_MOST_SCENES = 64


class VariedClip(CalibrationClip):
    """Clips with all teacher block outputs, which saves the loss a second pass."""

    teacher_values: Mapping[str, Tensor] | None = None
    """Block outputs by name, (B, T, C, h, w). None in a modified copy, where they may be stale."""


class ClipSampler:
    """Samples a window and a view of each clip, independently of the rest of its batch.

    Args:
        settings: settings of the fit.
        vary: probability that a clip is augmented.
        teacher: the float network.
        run_teacher: runs the teacher.
        relearned: names of slim blocks, which start from an empty state.
        scenes: result of :func:`empty_scenes`, if the settings have ``backgrounds``.
    """

    def __init__(
        self,
        settings: GACSettings,
        vary: float,
        teacher: MattingModel,
        run_teacher: RunNetwork,
        relearned: Collection[str] = (),
        scenes: Tensor | None = None,
    ) -> None:
        self.settings, self.vary, self.relearned = settings, vary, relearned
        self.teacher, self.run_teacher, self.scenes = teacher, run_teacher, scenes

    def __call__(self, batch: CalibrationClip, seeds: Sequence[int]) -> CalibrationClip:
        """Return the sample of clips, (B, T, C, H, W); each clip has its own seed.

        If it has new frames, the teacher's outputs are stale until :func:`with_teacher_outputs`.
        """
        clips = batch
        if self.settings.window is not None:
            windows = []
            for number, seed in enumerate(seeds):
                clip = tree_map_only(Tensor, itemgetter(slice(number, number + 1)), batch)
                window = draw_window(clip, self.settings.window, seed)
                windows.append(tree_map_only(Tensor, itemgetter(0), window))
            clips = collate_calibration(windows)
        first_state = restart_state(self.teacher, self.relearned, clips.first_state, clips.src)
        clips = clips._replace(first_state=first_state)
        if self.vary == 0:
            return clips
        varied = self._varied(clips, seeds)
        if self.vary == 1:
            return varied
        is_varied = _choose(self.vary, seeds, "vary", clips.src.device)

        def mix(new: Tensor | None, old: Tensor | None) -> Tensor | None:
            return old if new is None or old is None else _where(is_varied, new, old)

        return tree_map(mix, varied, clips)  # type: ignore[no-any-return]

    def _varied(self, clips: CalibrationClip, seeds: Sequence[int]) -> CalibrationClip:
        """Return all clips in new views. True alpha and optical flow follow the frames."""
        settings = self.settings
        views = Views(seeds, clips.src, settings.zoom or ZOOM, settings.poor_light or 0.0)
        src, pha = views.frames(self._before_scenes(clips, seeds)), views.move(clips.pha)
        if self.teacher.mask == "first":  # the state that held the mask is emptied below
            src = add_mask(src[:, :, :3], pha, "first")
        return clips._replace(
            src=src,
            pha=pha,
            fgr=None if clips.fgr is None else views.frames(clips.fgr),
            flow=views.move_flow(clips.flow),
            visible=views.move(clips.visible),
            first_state=self._first_state(src, clips.first_state, seeds),
        )

    def _before_scenes(self, clips: CalibrationClip, seeds: Sequence[int]) -> Tensor:
        """Return the frames, with other backgrounds in a share of the clips."""
        if self.scenes is None:
            return clips.src
        colors, mask = clips.src[:, :, :3], clips.src[:, :, 3:]
        seeds = [derive_seed(seed, 1) for seed in seeds]  # the backgrounds get their own views
        scenes = torch.stack([Random(seed).choice(self.scenes) for seed in seeds]) / 255
        scenes = functional.interpolate(scenes, colors.shape[-2:], mode="bilinear")[:, None]
        composed = Views(seeds, scenes).frames(scenes).lerp(colors, clips.teacher_pha)
        is_composed = _choose(self.settings.backgrounds or 0.0, seeds, "scene", colors.device)
        return torch.cat([_where(is_composed, composed, colors), mask], 2)

    def _first_state(
        self, src: Tensor, stored: RecurrentState, seeds: Sequence[int]
    ) -> RecurrentState:
        """Return an empty state, or in a share of the clips the teacher's after their frames."""
        empty = tuple(torch.zeros_like(state) for state in stored)
        if not (self.settings.warm_states and empty):
            return empty
        earlier = src[:, 1:].flip(1) if src.shape[1] > 1 else src
        _, states = self.run_teacher(earlier, empty)
        is_warm = _choose(self.settings.warm_states, seeds, "state", src.device)
        pairs = zip(states, empty, strict=True)
        mixed = tuple(_where(is_warm, steps[:, -1], zeros) for steps, zeros in pairs)
        return restart_state(self.teacher, self.relearned, mixed, src)


def _choose(share: float, seeds: Sequence[int], purpose: str, device: torch.device) -> Tensor:
    """Return whether each clip belongs to a random share, (B,)."""
    return send(torch.tensor([is_chosen(share, seed, purpose) for seed in seeds]), device)


def is_chosen(share: float, seed: int, purpose: str) -> bool:
    """Return True with this probability, independently for each purpose."""
    return Random(f"{purpose} {seed}").random() < share


def _where(of_clips: Tensor, chosen: Tensor, others: Tensor) -> Tensor:
    return torch.where(of_clips.view(-1, *[1] * (chosen.dim() - 1)), chosen, others)


def draw_window(clips: CalibrationClip, length: int | None, seed: int) -> CalibrationClip:
    """Sample a window of consecutive frames from a batch of clips, with its initial state.

    About half of the windows start at frame 0, because whatever the network takes for a person in
    the first frames stays in its state. The other windows start from the float network's state.

    Args:
        clips: (B, T, C, H, W).
        length: window length in frames. If it is None or at least T, the clips are returned
            unchanged.
        seed: seed for a local generator; the global random state isn't touched.
    """
    time = clips.src.shape[1]
    if length is None or length >= time:
        return clips
    generator = Generator().manual_seed(seed)
    last_start = time - length
    drawn = int(torch.randint(-last_start, last_start + 1, (), generator=generator))
    start = max(0, drawn)
    frames = slice(start, start + length)
    changes = slice(start, start + length - 1)
    first_state = clips.first_state
    if start > 0:
        first_state = tuple(states[:, start - 1] for states in clips.teacher_state)
    return clips._replace(
        src=clips.src[:, frames],
        pha=clips.pha[:, frames],
        fgr=None if clips.fgr is None else clips.fgr[:, frames],
        teacher_pha=clips.teacher_pha[:, frames],
        teacher_state=tuple(states[:, frames] for states in clips.teacher_state),
        flow=clips.flow[:, changes],
        visible=clips.visible[:, changes],
        first_state=first_state,
    )


def enlarge(clips: CalibrationClip) -> CalibrationClip:
    """Return large frames, which the networks downsample to these ones and then refine.

    The frames are sharpened, since networks downsample real ones without antialiasing. The
    teacher's outputs are stale until :func:`with_teacher_outputs`.
    """

    def repeated(maps: Tensor) -> Tensor:
        return maps.repeat_interleave(ENLARGED, -1).repeat_interleave(ENLARGED, -2)

    colors, mask = clips.src[:, :, :3], clips.src[:, :, 3:]
    blurred = functional.avg_pool2d(colors.flatten(0, 1), 3, 1, 1, count_include_pad=False)
    sharpened = (2 * colors - blurred.view(colors.shape)).clamp_(0, 1)
    return clips._replace(
        src=repeated(torch.cat([sharpened, mask], 2)),
        pha=repeated(clips.pha),
        fgr=None if clips.fgr is None else repeated(clips.fgr),
        flow=repeated(ENLARGED * clips.flow),
        visible=repeated(clips.visible),
    )


def with_teacher_outputs(clips: CalibrationClip, run_teacher: RunNetwork) -> VariedClip:
    """Run the teacher on the clips, and return them with its outputs."""
    values, states = run_teacher(clips.src, clips.first_state)
    matted = clips._replace(teacher_pha=values["pha"].clamp(0, 1), teacher_state=states)
    varied = VariedClip(*matted)
    varied.teacher_values = values
    return varied


def empty_scenes(clips: Iterable[CalibrationClip]) -> Tensor:
    """Return backgrounds, (N, 3, H, W) uint8: frames whose side covers their people."""
    scenes: list[Tensor] = []
    for clip in islice(clips, _MOST_SCENES):
        frame = clip.src[0, :3]
        scene = frame.lerp(frame.roll(frame.shape[-1] // 2, -1), clip.teacher_pha[0])
        if not scenes or scene.shape == scenes[0].shape:  # a DataLoader may have several sizes
            scenes.append((255 * scene).round().byte())
    return torch.stack(scenes)

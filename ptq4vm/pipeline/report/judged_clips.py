"""The clips of a report as the judged files matte them: in their runtime, and at their size."""

from collections.abc import Mapping
from contextlib import suppress
from itertools import islice

import cv2
import torch
from torch import Tensor

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.evaluation.chunks import Chunk
from ptq4vm.data.scan.files import cover_crop_clip
from ptq4vm.data.sources.videos import working_size
from ptq4vm.errors import ModelError
from ptq4vm.matting.runtimes.exported_files import open_exported
from ptq4vm.matting.runtimes.model import ExportedModel
from ptq4vm.models.base import MattingModel
from ptq4vm.pipeline.clip_player import ClipPlayer, View, to_bytes
from ptq4vm.pipeline.float_mattes import ReferenceMattes
from ptq4vm.pipeline.release import find_float_file
from ptq4vm.pipeline.report.page import PLAYED_CLIPS, PLAYED_FRAMES, PlayedClip
from ptq4vm.pipeline.report.stills import Still, composite, encode_still, largest_difference
from ptq4vm.results.judged_on import read_judged_on
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.results.verdict import ClipScore, leading_verdict
from ptq4vm.utils.terminal import format_number
from ptq4vm.video import Frame


def play_judged_files(
    run: RunFolder, teacher: MattingModel, data: VideoMattingDataModule
) -> list[PlayedClip]:
    """Matte the worst clips of a run's best bits with the leading file of each of its bits.

    Returns:
        The clips, the worst first; none if that file has no verdict, or can't be opened here.
    """
    best = leading_verdict(run.named_verdicts(run.best_bits))
    files: dict[str, ExportedModel] = {}
    for bits in dict.fromkeys([run.best_bits, *run.bits]):
        if verdict := leading_verdict(run.named_verdicts(bits)):
            with suppress(ModelError):  # its runtime isn't installed
                files[verdict.file] = open_exported(run.folder / verdict.file)
    if best is None or best.file not in files:
        return []
    frames = read_judged_on(run.folder).frames
    player = ClipPlayer(teacher, data, find_float_file(run.folder, teacher), frames=frames)
    clips = {player.name_of(clip): clip for clip in player.clips}
    scores = [score for score in best.worst_first if score.name in clips]
    played = []
    for score in scores[:PLAYED_CLIPS]:
        clip = clips[score.name]
        for view, group in player.group_by_view(list(files.values()), clip):
            shown = {name: file for name, file in files.items() if file in group}
            pictures = _play(player, clip, view, shown, score)
            if best.file in shown:
                pictures = pictures._replace(caption=_caption(best.file, score))
            played.append(pictures)
    return played


def _caption(file: str, score: ClipScore) -> str:
    if score.difference is None:
        return ""
    text = f"{file} has {format_number(score.difference)} times camera noise in alpha"
    if score.foreground is not None:
        text += f", and {format_number(score.foreground)} in the foreground"
    return f"{text}. Its worst frame is {score.worst_frame}." if score.noise is not None else text


def _play(
    player: ClipPlayer,
    clip: Chunk,
    view: View,
    files: Mapping[str, ExportedModel],
    score: ClipScore,
) -> PlayedClip:
    """Return the frames around the worst one: stills at their own size, and small video frames."""
    stop = min(max(score.worst_frame + PLAYED_FRAMES // 2, PLAYED_FRAMES), score.frames)
    start = max(stop - PLAYED_FRAMES, 0)
    reference = ReferenceMattes(player, clip, view)
    streams = {name: player.start(file, view) for name, file in files.items()}
    stills: list[Still] = []
    video = []
    for number, (frame, truth) in enumerate(islice(player.frames(clip, view), stop)):
        mattes = {name: stream(frame) for name, stream in streams.items()}
        if number < start:
            continue
        target = reference.read(number, frame)
        alphas = {name: matte.alpha for name, matte in mattes.items()}
        src = frame[..., :3]
        video.append([_shrink(image) for image in (src, target.alpha, *alphas.values())])
        if number in (score.worst_frame, start, stop - 1):
            color_errors, composites = {}, {}
            for name, file in files.items():
                colors = src  # a file without a foreground is compared by its alpha alone
                if "fgr" in file.description["layout"].mattes:
                    colors = target.foreground
                    color_errors[name] = mattes[name].color_error(target)
                of_float = composite(colors, target.alpha)
                composites[name] = largest_difference(of_float, composite(*mattes[name]))
            true_alpha = None
            if truth is not None and truth.isfinite().all():
                true_alpha = to_bytes(cover_crop_clip(truth[None], view.size))[0, ..., 0]
            pictures = src, true_alpha, target.alpha, alphas, color_errors, composites
            stills.append(encode_still(number, *pictures))
    stills.sort(key=lambda still: still["frame"] != score.worst_frame)
    sources, float_alpha, *others = (torch.stack(panel) for panel in zip(*video, strict=True))
    quantized = dict(zip(files, others, strict=True))
    return PlayedClip(score.name, sources, None, float_alpha, quantized, stills)


def _shrink(image: Frame) -> Tensor:
    """Return a frame or an alpha at the working size, (C, h, w) in [0, 1]."""
    height, width = working_size(*image.shape[:2])
    small = cv2.resize(image, (width, height), interpolation=cv2.INTER_AREA)
    return torch.from_numpy(small).view(height, width, -1).permute(2, 0, 1) / 255

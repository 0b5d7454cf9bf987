"""The report as a single, self-contained HTML file."""

import base64
from collections.abc import Mapping, Sequence
from fractions import Fraction
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import torch
from jinja2 import Environment, PackageLoader, StrictUndefined
from torch import Tensor

from ptq4vm.pipeline.report.charts import (
    block_charts,
    curves,
    layer_charts,
    loss_chart,
    retraining_charts,
)
from ptq4vm.pipeline.report.layers import Layer, Signal
from ptq4vm.pipeline.report.private_paths import PathShortener
from ptq4vm.pipeline.report.row_files import read_losses, read_timings, row_files, values_by_frame
from ptq4vm.pipeline.report.stills import ERROR_MAX, Still, encode_still
from ptq4vm.pipeline.report.study import study_tables
from ptq4vm.pipeline.report.summary import next_command, summarise_run, table_rows
from ptq4vm.pipeline.report.tables import LEGEND, speed_cells, table_cells
from ptq4vm.results.advice import describe_failures, export_command, what_to_try
from ptq4vm.results.camera_noise import MAD_FLOOR, PerFrameScores, noise_ratio
from ptq4vm.results.coverage import caption
from ptq4vm.results.rows import ResultRow
from ptq4vm.results.run_folder import SHEET, RunFolder
from ptq4vm.results.verdict import leading_verdict
from ptq4vm.results.verdict_tables import clip_cells, describe_runtimes, verdict_cells
from ptq4vm.settings.targets import TARGETS
from ptq4vm.types import CAMERA_NOISE
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.terminal import format_number, ratio
from ptq4vm.video import open_writer

_VIDEO_RATE = 10
"""Frames per second of the videos, slow enough to see flicker."""
PLAYED_CLIPS, PLAYED_FRAMES = 4, 24
"""Most clips that a report shows, and most frames of each."""
SETTLED = 12
"""Frames after which the recurrent state has settled."""


class PlayedClip(NamedTuple):
    """Some frames of an evaluation clip, and their alpha by all models, on the CPU."""

    name: str
    src: Tensor
    """(T, 3, H, W) RGB in [0, 1]."""
    true_alpha: Tensor | None
    """(T, 1, H, W) in [0, 1], NaN in frames without ground truth; None without any."""
    float_alpha: Tensor
    """(T, 1, H, W) alpha of the float model."""
    quantized: Mapping[str, Tensor]
    """(T, 1, H, W) alpha of the quantized models, by bits or by file."""
    stills: Sequence[Still] = ()
    """Frames as judged files have matted them. The tensors above are then scaled down."""
    caption: str = ""

    @property
    def shown_frames(self) -> list[int]:
        """Up to three frames, after the recurrent state has settled if the clip is long enough."""
        last = len(self.src) - 1
        first = min(SETTLED - 1, last // 2)
        return sorted({first, (first + last + 1) // 2, last})


class LayerReport(NamedTuple):
    """Layers, blocks and signal-to-noise ratios of a quantized network."""

    layers: Sequence[Layer]
    blocks: Sequence[str]
    """Names of the blocks of block reconstruction."""
    ignored_modules: Sequence[str]
    runtimes: Mapping[str, str | None]
    """By runtime name, why it doesn't execute the network as integers; None if it does."""
    signals: Mapping[str, Signal]
    """By layer; empty if not measured."""


def write_page(
    run: RunFolder,
    clips: Sequence[PlayedClip],
    inside: Mapping[str, LayerReport],
    path: Path,
    problem: str | None = None,
) -> None:
    """Write the report of a finished run.

    Args:
        run: the run.
        clips: clips to show; empty if they couldn't be matted.
        inside: the final models, by bits.
        path: .html file, written atomically.
        problem: why there are no clips.

    Raises:
        PTQ4VMError: a file in the run folder is damaged, or the report can't be written.
    """
    timings = {title: speed_cells(speeds) for title, speeds in read_timings(run).items()}
    command = next_command(run)
    export = export_command(run) if run.is_fit and not run.all_verdicts() else ""
    folder = run.folder.resolve()
    shorten = PathShortener(run.settings, run.record, folder, command, export, timings)
    environment = Environment(
        loader=PackageLoader("ptq4vm.pipeline.report", "page"),
        autoescape=True,
        finalize=shorten,  # applies to every value in the page
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    rows = row_files(run)
    several = len(run.bits) > 1
    headings, body = table_cells(table_rows(run), run.noise)
    verdicts = run.all_verdicts()
    best = run.named_verdicts(run.best_bits)
    names = [f"{row.name} {run.fit_of(row).phase}" for row in run.rows]
    bold_rows = (run.rows[0], *run.final.values())
    curve_legend, curve_charts = curves(rows, several)
    losses = [fit for fit in map(read_losses, rows[1:]) if fit is not None]
    loss_curve = loss_chart([fit for fit in losses if fit.loss], several)
    blocks = {bits: network.blocks for bits, network in inside.items()}
    html = environment.get_template("report.html").render(
        run=run,
        name=run.name,
        passed=run.passed,
        leading=leading_verdict(best),
        passed_files=[verdict.file for verdict in best if verdict.is_released and verdict.passed],
        failures=describe_failures(best),
        steps=what_to_try(best),
        runtimes=describe_runtimes(verdicts),
        floor=MAD_FLOOR,
        has_gac=loss_curve is not None or any("GAC" in name for name in names),
        shows_files=any(clip.stills for clip in clips),
        summaries=summarise_run(run),
        caption=caption(run.coverage),
        next_command=command,
        export_command=export,
        settings=shorten(run.effective_settings),
        noise_details={bits: _compare_with_noise(run, row) for bits, row in run.final.items()},
        study=study_tables(run),
        headings=headings,
        legend=LEGEND,
        body=body,
        bold=[index for index, row in enumerate(run.rows) if row in bold_rows],
        timings=timings,
        clips=shorten([_pictures(clip) for clip in clips]),
        videos=[_encode_video(clip) for clip in clips],
        sheet=_encode_file(run.fit_of(run.rows[-1]).folder / SHEET),
        files=verdict_cells(verdicts) if verdicts else None,
        clips_of_files={verdict.file: clip_cells(verdict) for verdict in verdicts},
        judged_on=dict.fromkeys(str(verdict.coverage) for verdict in verdicts),
        video_rate=_VIDEO_RATE,
        problem=problem,
        error_max=ERROR_MAX,
        camera_noise=CAMERA_NOISE,
        curve_legend=curve_legend,
        curve_charts=curve_charts,
        layers={
            bits: layer_charts(run, network.layers, network.signals)
            for bits, network in inside.items()
        },
        inside=inside,
        layer_groups={bits: _group_layers(network.layers) for bits, network in inside.items()},
        block_charts=block_charts(losses, blocks),
        retraining_charts=retraining_charts(losses),
        loss_chart=loss_curve,
        target=TARGETS.get(run.target or ""),
        format=format_number,
    )
    with atomic_write(path) as temporary:
        temporary.write_text(html, encoding="utf-8", errors="backslashreplace")


def _compare_with_noise(run: RunFolder, row: ResultRow) -> str:
    """Say in which frames quantization changes alpha more than camera noise does, and how."""
    clips = values_by_frame(run.row_path(row))
    noise_clips = values_by_frame(run.noise_path(row))
    parts = []
    for name, (metric, frames) in _PARTS.items():
        times = noise_ratio(clips, noise_clips, metric, frames)
        if times is not None:
            parts.append(f"{format_number(times)} times {name}")
    if not parts:
        return ""
    sentences = [
        f"The checkpoint on the clips of the table, relative to camera noise: {', '.join(parts)}."
    ]
    fog = ratio(_mean(clips, "fog_to_float"), _mean(clips, "mad_to_float"))
    if fog is not None:
        sentences.append(f"{fog:.0%} of it is fog: alpha where the float model has none.")
    return " ".join(sentences)


_PARTS = {
    "in first frames": ("mad_to_float", slice(1)),
    f"from the {SETTLED + 1}th frame on": ("mad_to_float", slice(SETTLED, None)),
    "in flicker": ("dtssd_to_float", slice(1, None)),
}
"""Metrics and frames that stand apart in the comparison with noise."""


def _mean(clips: PerFrameScores, metric: str) -> float | None:
    """Return a metric's mean over all frames, None if no clip has it."""
    values: list[float] = []
    for metrics in clips.values():
        values += metrics.get(metric, ())
    return sum(values) / len(values) if values else None


# ---- pictures ----------------------------------------------------------------------------------


def _pictures(clip: PlayedClip) -> dict[str, Any]:
    """Return the shown frames of a clip, and what describes them."""
    stills = clip.stills or [_still(clip, frame) for frame in clip.shown_frames]
    models = list(clip.quantized)
    return {"name": clip.name, "caption": clip.caption, "models": models, "frames": list(stills)}


def _still(clip: PlayedClip, frame: int) -> Still:
    true_alpha = None
    if clip.true_alpha is not None and clip.true_alpha[frame].isfinite().all():
        true_alpha = _pixels(clip.true_alpha[frame])
    alphas = {bits: _pixels(alpha[frame]) for bits, alpha in clip.quantized.items()}
    src, float_alpha = _pixels(clip.src[frame]), _pixels(clip.float_alpha[frame])
    return encode_still(frame, src, true_alpha, float_alpha, alphas, {}, {})


def _encode_file(path: Path) -> str:
    """Return a JPEG file as data URI; empty if a run has none."""
    if not path.is_file():
        return ""
    return "data:image/jpeg;base64," + base64.b64encode(path.read_bytes()).decode()


def _encode_video(clip: PlayedClip) -> str:
    """Return a video as data URI: source, float alpha and quantized alpha side by side."""
    alphas = [clip.float_alpha, *clip.quantized.values()]
    panels = [clip.src, *(alpha.expand_as(clip.src) for alpha in alphas)]
    joined = torch.cat(panels, dim=3)
    height, width = joined.shape[-2:]
    with TemporaryDirectory() as folder:
        path = Path(folder, "clip.mp4")
        with open_writer(path, (height, width), Fraction(_VIDEO_RATE)) as writer:
            for frame in joined:
                writer.write(_pixels(frame))
        return "data:video/mp4;base64," + base64.b64encode(path.read_bytes()).decode()


def _pixels(picture: Tensor) -> np.ndarray:
    """Convert (C, H, W) to uint8 (H, W, 3), or (H, W) for alpha."""
    levels = picture.clamp(0, 1).permute(1, 2, 0).squeeze(2).numpy() * 255
    return np.ascontiguousarray(np.rint(levels), np.uint8)


# ---- layers ------------------------------------------------------------------------------------


def _group_layers(layers: Sequence[Layer]) -> list[list[Layer]]:
    """Group layers with the same bits and quantized tensors, the most work first."""
    groups: dict[tuple[str, str], list[Layer]] = {}
    for layer in layers:
        groups.setdefault((layer.bits, layer.grids), []).append(layer)
    return sorted(groups.values(), key=lambda group: -sum(layer.share for layer in group))

"""The tables of the study. Only the first two have scores, so each score appears once."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, geometric_mean

from benchmarks.common import markdown
from benchmarks.study.fits import FITS, NNCF, Run
from benchmarks.study.record import METRICS, Record
from benchmarks.study.scores import DIFFERENCE, FLICKER, SceneScores
from ptq4vm.results.clip_change import paired_change

Records = Mapping[Run, Record]

OTHER_BASELINES = {"qdrop_ofa": "qdrop_gac", "qdrop_10x": "qdrop"}
"""Fits that are compared with another fit of the same seed, besides their start."""
UNKNOWN = "–"


def true_alpha_tables(records: Records, original: Record) -> str:
    """Return the table of costs, and a table of the five metrics for each set.

    Args:
        records: The quantized models.
        original: The float model.
    """
    fits = by_fit(records)
    body = [["float", *size_cells(original), UNKNOWN, UNKNOWN]]
    for fit, runs in fits.items():
        sizes = size_cells(records[runs[0]])
        body.append([FITS[fit].title, *sizes, str(len(runs)), minutes_cell(runs, records)])
    parts = [markdown(["method", "bits", "GFLOPs", "MB", "seeds", "CPU minutes"], body, names=2)]

    for name, floats in original.scores.items():
        body = [["float", *(mean_cell([floats[key]]) for key in METRICS.values()), UNKNOWN]]
        for fit, runs in fits.items():
            scores = {key: scores_of(runs, records, name, key) for key in METRICS.values()}
            ratio = ratio_cell(scores["mad"], [floats["mad"]])
            body.append([FITS[fit].title, *map(mean_cell, scores.values()), ratio])
        parts.append(f"{name.capitalize()}:")
        parts.append(markdown(["method", *METRICS, "MAD / float's MAD (95 % interval)"], body))
    return "\n\n".join(parts)


def quality_table(records: Records, set_name: str) -> str:
    """Return the table of the differences to float on one set."""
    body = []
    for fit, runs in by_fit(records).items():
        if fit == NNCF:  # it has no scores against float
            continue
        differences = scores_of(runs, records, set_name, DIFFERENCE)
        flickers = scores_of(runs, records, set_name, FLICKER)
        body.append([FITS[fit].title, *quality_cells(differences, flickers)])
    return markdown(["method", "difference", "by seed", "worst clip", "flicker"], body)


def claims_table(records: Records, sets: Sequence[str], error: str, flicker: str) -> str:
    """Return the ratios of each fit to its baselines in two metrics, with columns for each set."""
    titles = {"mad": "MAD", "dtssd": "dtSSD", DIFFERENCE: "difference", FLICKER: "flicker"}
    headings = ["method", "against"]
    for name in sets:
        headings += [f"{name}: {titles[error]}", "by seed", titles[flicker]]
    body = []
    for (fit, baseline), pairs in comparisons(records).items():
        cells = [FITS[fit].title, FITS[baseline].title]
        for name in sets:
            after = scores_of(pairs.keys(), records, name, error)
            before = scores_of(pairs.values(), records, name, error)
            cells += [ratio_cell(after, before), seed_ratios_cell(after, before)]
            after = scores_of(pairs.keys(), records, name, flicker)
            before = scores_of(pairs.values(), records, name, flicker)
            cells.append(ratio_cell(after, before))
        body.append(cells)
    return markdown(headings, body, names=2)


def by_fit(runs: Iterable[Run]) -> dict[str, list[Run]]:
    """Group runs by the name of their fit."""
    groups = defaultdict(list)
    for run in runs:
        groups[run.fit].append(run)
    return groups


def comparisons(records: Records) -> dict[tuple[str, str], dict[Run, Run]]:
    """Return the baseline of each run, by the names of fit and baseline."""
    pairs: dict[tuple[str, str], dict[Run, Run]] = defaultdict(dict)
    for run in records:
        other = Run(OTHER_BASELINES[run.fit], run.seed) if run.fit in OTHER_BASELINES else None
        for baseline in (run.start, other):
            if baseline is not None and baseline in records:
                pairs[run.fit, baseline.fit][run] = baseline
    return pairs


def scores_of(
    runs: Iterable[Run], records: Records, set_name: str, metric: str
) -> list[SceneScores]:
    """Return the scores of each run."""
    return [records[run].scores[set_name][metric] for run in runs]


def over_seeds(seeds: Sequence[SceneScores]) -> list[float]:
    """Return each scene's geometric mean over the seeds, sorted by scene name."""
    return [geometric_mean(scores[scene] for scores in seeds) for scene in sorted(seeds[0])]


def size_cells(record: Record) -> list[str]:
    """Return bits, effective GFLOPs and MB."""
    gflops = UNKNOWN if record.gflops is None else f"{record.gflops:.2f}"
    return [record.bits, gflops, f"{record.size_mb:.2f}"]


def minutes_cell(runs: Sequence[Run], records: Records) -> str:
    """Return the mean CPU minutes of the runs that were timed, after those of their starts."""
    starts = [run.start for run in runs if run.start is not None]
    terms = []
    for phase in (starts, runs) if starts else (runs,):
        minutes = [records[run].cpu_minutes for run in phase]
        timed = [value for value in minutes if value is not None]
        terms.append(f"{fmean(timed):.0f}" if timed else UNKNOWN)
    return UNKNOWN if UNKNOWN in terms else " + ".join(terms)


def mean_cell(seeds: Sequence[SceneScores]) -> str:
    """Return the plain mean over scenes and seeds. All scenes have the same number of frames."""
    return f"{fmean(fmean(scores.values()) for scores in seeds):.2f}"


def ratio_cell(after: Sequence[SceneScores], before: Sequence[SceneScores]) -> str:
    """Return the geometric mean of the scenes' ratios, with its 95 % interval over the scenes."""
    scores, baselines = over_seeds(after), over_seeds(before)
    if len(scores) == 1:
        return f"{scores[0] / baselines[0]:.2f} (one scene)"
    change = paired_change(scores, baselines)
    return f"{1 + change.mean:.2f} ({1 + change.low:.2f} to {1 + change.high:.2f})"


def seed_ratios_cell(after: Sequence[SceneScores], before: Sequence[SceneScores]) -> str:
    """Return the geometric mean of the scenes' ratios for each seed."""
    ratios = []
    for scores, baselines in zip(after, before, strict=True):
        ratios.append(geometric_mean(scores.values()) / geometric_mean(baselines.values()))
    return ", ".join(f"{ratio:.2f}" for ratio in ratios)


def quality_cells(differences: Sequence[SceneScores], flickers: Sequence[SceneScores]) -> list[str]:
    """Return the difference, its value for each seed and for the worst clip, and the flicker."""
    by_clip = over_seeds(differences)
    return [
        f"{geometric_mean(by_clip):.2f}",
        ", ".join(f"{geometric_mean(seed.values()):.2f}" for seed in differences),
        f"{max(by_clip):.2f}",
        f"{geometric_mean(over_seeds(flickers)):.2f}",
    ]

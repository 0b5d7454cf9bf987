"""Which model of a run to use, how to open it, and what to try if its file fails."""

from collections.abc import Sequence
from pathlib import Path

from ptq4vm.model_files import FINAL_CHECKPOINT, SLIM_CHECKPOINT, START_CHECKPOINT
from ptq4vm.recipes import read_settings
from ptq4vm.results.cells import one_line
from ptq4vm.results.rows import ResultRow
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.results.verdict import Verdict, leading_verdict
from ptq4vm.utils.terminal import format_command

_OPTIONS = {"mean": "--max_difference", "worst_clip": "--max_worst_clip"}
_MASK_OPTIONS = {None: [], "first": ["--mask", "first.png"], "each": ["--mask", "masks.mp4"]}


def matte_command(clip: str, model: Path, mask: str | None, network: Sequence[str] = ()) -> str:
    """Return the command that mattes a clip; ``network`` is from :func:`network_option`."""
    options = ["--model", model, *network, *_MASK_OPTIONS[mask]]
    return format_command("ptq4vm", "matte", clip, *options, "--alpha", "alpha.mp4")


def export_command(run: RunFolder) -> str:
    """Return the command that exports the model to use after a fit."""
    model = fit_model(run)
    if model.parent == run.folder and model.name in (FINAL_CHECKPOINT, SLIM_CHECKPOINT):
        model = run.folder
    options = network_option(run)
    if size := run.record.get("fixed_size"):
        options += ["--size", f"{size[0]}x{size[1]}"]
    return format_command("ptq4vm", "export", model, *options)


def fit_model(run: RunFolder) -> Path:
    """Return the model to use after a fit: its own, or the better start of a fit up to 0.10."""
    if not run.record.get("better_start"):
        return run.checkpoint(run.bits[0])
    start = run.folder / START_CHECKPOINT
    return start if start.is_file() else run.folder


def network_option(run: RunFolder) -> list[str]:
    """Return the option that names a user's network; nothing if the model opens without."""
    if run.record.get("exported") and not any(better_start(run, row) for row in run.final.values()):
        return []
    fit = run.fit_of(run.rows[-1]) if run.fits else run
    for path in sorted(fit.folder.glob("config.yaml" if fit.is_fit else "*/*/config.yaml")):
        if read_settings(path).get("network") not in (None, run.settings["network"]):
            return ["--config", str(path)]
    return []


def better_start(run: RunFolder, row: ResultRow) -> ResultRow | None:
    """In a run up to 0.10: return the user's model that a row started from, unless it is worse."""
    name = run.settings.get("rows", {}).get(row.method, {}).get("start")
    start = next((each for each in run.rows if (each.plan, each.method) == (row.plan, name)), None)
    if start is None or checkpoint_of(run, start) is None:
        return None
    return start if _has_no_gain(row, start) else None


def _has_no_gain(row: ResultRow, start: ResultRow) -> bool:
    if start.noise_ratio is not None and row.noise_ratio is not None:
        return start.noise_ratio <= row.noise_ratio
    before, after = (each.fidelity and each.fidelity.mad for each in (start, row))
    return before is not None and after is not None and before <= after


def checkpoint_of(run: RunFolder, row: ResultRow) -> str | None:
    """Return the user's checkpoint that a row only scores; None for a row that the run made."""
    return run.settings["rows"][row.method].get("checkpoint")  # type: ignore[no-any-return]


def describe_failures(verdicts: Sequence[Verdict]) -> list[str]:
    """Return a sentence for each rule that a file breaks."""
    sentences = []
    for verdict in verdicts:
        for failure in verdict.failures if verdict.is_released else ():
            sentences.append(f"{one_line(verdict.file)} has {failure}.")
    return sentences


def what_to_try(verdicts: Sequence[Verdict]) -> list[str]:
    """Return the next steps for the file that fails by most; none if all pass."""
    worst = leading_verdict(verdicts)
    if worst is None or not worst.failures:
        return []
    failure = worst.failures[0]  # alpha comes before the foreground, the mean before one clip
    steps = []
    for other in verdicts:
        if other.passed and other.model == worst.model:
            steps.append(f"Use {one_line(other.file)}, which passes in {other.runtime}.")
    if failure.score == "foreground":
        steps.append(
            "Alpha passes. Export it alone (`ptq4vm export --outputs alpha --size HxW`), and take "
            "the colors from the frame."
        )
    bits = worst.bits.partition(" (")[0]  # without the number of layers in float
    if bits not in ("W8A8", "W32A32"):
        steps.append(
            "Use more bits. `ptq4vm quantize --recipe smallest` with this limit finds the fewest "
            "that pass."
        )
    if bits == "W32A32":  # a slim model, which can't be calibrated
        return [*steps, "Use the full model instead of this float file."]
    scene = ", also without people," if failure.clip.fog is not None else ""
    steps.append(
        f"Add footage like {one_line(failure.clip.name)}{scene} to the calibration clips, and fit "
        "again. Keep that clip itself held out."
    )
    if bits == "W8A8":
        steps.append(
            "Find the layers that add most error with `ptq4vm sensitivity RUN`. It prints the "
            "option for the next fit."
        )
    options = dict.fromkeys(_OPTIONS[each.rule] for each in worst.failures)
    return [*steps, f"If the mattes of that clip look good enough, raise {' and '.join(options)}."]


def failure_lines(verdicts: Sequence[Verdict]) -> list[str]:
    """Return the broken rules and the next steps, for the terminal."""
    lines = [f"failed      {sentence}" for sentence in describe_failures(verdicts)]
    return lines + [f"try         {step}" for step in what_to_try(verdicts)]

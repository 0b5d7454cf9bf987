"""Functions of earlier versions whose successors take or return something else.

The first line of each docstring is the advice that its user gets.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ptq4vm.earlier.names import todays
from ptq4vm.earlier.settings import NOT_EQUALIZED, todays_qconfig
from ptq4vm.earlier.stored import Kind, latest
from ptq4vm.earlier.warning import other_budget, warn_once
from ptq4vm.errors import PTQ4VMError

CANDIDATE_BITS = ("W4A8", "W8A8")


def matte_video(
    model: Any,
    source: Path,
    alpha: Path | None = None,
    composite: Path | None = None,
    background: str | Path = "green",
    foreground: Path | None = None,
    downsample_ratio: float | None = None,
    progress: Callable[[int, int | None], None] | None = None,
    cutout: Path | None = None,
    sound: bool = True,
) -> int:
    """Write ptq4vm.deploy.matte_video(...).frames."""
    options: dict[str, Any] = {"background": background, "foreground": foreground, "cutout": cutout}
    options |= {"downsample_ratio": downsample_ratio or "auto", "sound": sound}
    matte = todays("deploy").matte_video
    return int(matte(model, source, alpha, composite, progress=progress, **options).frames)


def ask_for_exact_sums(path: Path) -> None:
    """Write nothing: ptq4vm.deploy.export asks ONNX Runtime for exact sums where it has to."""
    import onnx

    model = onnx.load(path)
    todays("deploy.exported").amend_description(model, exact_sums=True)
    onnx.save(model, path)


def float_twin_(network: Any, qconfig: Any) -> Any:
    """Write ptq4vm.graph.fold_batch_norm_(network)."""
    return todays("graph").fold_batch_norm_(network)


def choose_bits(
    sensitivity: Any,
    base: str = "W4A4",
    candidates: Sequence[str] = CANDIDATE_BITS,
    budget: float = 0.1,
) -> dict[str, str]:
    """Write ptq4vm.calibration.bit_allocation.choose_bits."""
    warn_once(other_budget(budget))
    allocation = todays("calibration.bit_allocation")
    return allocation.choose_bits(sensitivity, base, candidates, budget)


def share_above(sensitivity: Any, base: str, bits: Mapping[str, str]) -> float:
    """Write nothing: budgets no longer count the share of operations in layers above the base."""

    def operations(name: str) -> int:
        weight_bits, activation_bits = todays("quantizers").parse_bits(name)
        return weight_bits * activation_bits

    total = above = 0
    for layer in sensitivity.layers:
        cost = operations(layer.fixed or bits.get(layer.name, base))
        total += layer.macs * cost
        above += layer.macs * cost if cost > operations(base) else 0
    return above / total


def require_budget(sensitivity: Any, base: str, budget: float) -> None:
    """Write ptq4vm.calibration.bit_allocation.require_budget(budget)."""
    todays("calibration.bit_allocation").require_budget(budget)


def make_float_network(name: str, weights: str, downsample_ratio: float) -> Any:
    """Write ptq4vm.models.float_network."""
    return todays("models").float_network(name, weights, downsample_ratio)


def as_traced(value: Any, traced: Any) -> Any:
    """Write x.squeeze(3).transpose(1, 2) for tokens, which are a map here."""
    return value.squeeze(3).transpose(1, 2) if traced.dim() == 3 else value


def equalize_(network: Any) -> Any:
    """Write nothing: the network stays as it is."""
    warn_once(NOT_EQUALIZED)
    return network


def cut_out_portrait(cutout: Callable[[Any], Any]) -> Any:
    """Write ptq4vm.data.sources.builtin.cut_out_person, for the portrait in the built-in test clips."""
    builtin = todays("data.sources.builtin")
    (portrait,) = builtin.PORTRAITS["test"]
    return builtin.cut_out_person(builtin.read_bundled(portrait), cutout)


def is_whole(path: Path, names: Iterable[str]) -> bool:
    """Write ptq4vm.data.storage.CheckedFiles().is_whole."""
    return bool(todays("data.storage").CheckedFiles().is_whole(path, names))


def files_fingerprint(root: Path, paths: Iterable[Path]) -> str:
    """Write ptq4vm.data.scan.files.content_digest, for each file."""
    digest = todays("utils.digests").content_digest
    files = [[path.relative_to(root).as_posix(), digest(path)] for path in paths]
    return str(todays("utils.digests").short_hash({"files": files}))


def numbered(kind: Kind, content: Mapping[str, Any]) -> dict[str, Any]:
    """Write {"format_version": ..., **content}, with the number in the writer's module."""
    return {"format_version": latest(kind), **content}


def refuse_former_names(args: list[str]) -> None:
    """Write nothing: earlier names are translated."""


def with_present_names(settings: dict[str, Any]) -> dict[str, Any]:
    """Write nothing: QConfig takes earlier names."""
    if settings.get("equalize"):
        raise PTQ4VMError(
            "Expected a network without cross-layer equalization, which ptq4vm no longer has, got "
            "qconfig.equalize true. Quantize the float network again."
        )
    return todays_qconfig(settings)


def run_quantize_job(args: list[str], size: str | None, tolerance: float) -> None:
    """Write ptq4vm.cli.main(["quantize", ...])."""
    options = [] if size is None else [f"--size={size}"]
    todays("cli.commands.quantize_job").run_job([*args, *options, f"--tolerance={tolerance}"])


def add_size_option(parser: Any) -> None:
    """Write parser.add_argument("--size")."""
    parser.add_argument("--size", type=str, required=True, help="height x width, e.g. 288x512")


def list_settings(command: str) -> set[str]:
    """Write ptq4vm COMMAND --print_config."""
    parser = todays(f"cli.commands.{command}").make_options()
    todays("cli.parsing.early_check").add_data_names(parser)
    return {name for name, _ in parser.get_defaults().items()}


def require_settings(command: str, words: Iterable[str]) -> None:
    """Write nothing: the commands check their options."""
    settings = list(words)
    if command == "sensitivity" and (not settings or settings[0].startswith("--")):
        settings.insert(0, "MODEL")
    todays("cli.parsing.early_check").check_options(
        todays(f"cli.commands.{command}").make_options(), settings
    )


def find_checkpoint(trainer: Any, stage: str, name: str | None) -> Any:
    """Write ptq4vm.pipeline.fit.resume.find_resumed(trainer.default_root_dir, name)."""
    return todays("pipeline.fit.resume").find_resumed(trainer.default_root_dir, name)


def newest_checkpoint(folder: str | Path, name: str | Path | None) -> Path | None:
    """Write ptq4vm.pipeline.fit.resume.find_resumed(folder, name)."""
    if name == "last":
        saved = Path(folder).rglob("last*.ckpt")
        return max(saved, key=lambda path: path.stat().st_mtime, default=None)
    return Path(name) if name is not None and Path(name).is_file() else None


def end_global_calibration(network: Any) -> None:
    """Write ptq4vm.graph.loading.fold_learned_(network)."""
    todays("graph.loading").fold_learned_(network)


def measure_noise(
    network: Any, data: Any, scoring: str = "float", accelerator: str = "auto"
) -> Any:
    """Write read_scores(ptq4vm.pipeline.evaluation.cache_noise(...))."""
    path = todays("pipeline.evaluation").cache_noise(network, data, scoring, accelerator)
    return todays("reporting.results").read_scores(path)


def published_qconfig(bits: str) -> Any:
    """Write a QConfig with the values in lightning_configs/paper/base.yaml."""
    return todays("quantizers").QConfig(bits, **todays("settings.published")._PAPER["qconfig"])

"""Functions of earlier versions whose successors take or return something else.

The first line of each docstring is the advice that its user gets.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ptq4vm._compat.names import import_current
from ptq4vm._compat.settings import NOT_EQUALIZED, current_qconfig
from ptq4vm._compat.stored import Kind, latest
from ptq4vm._compat.warning import other_budget, warn_once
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
    """Deprecated: use ptq4vm.deploy.matte_video(...).frames."""
    options: dict[str, Any] = {"background": background, "foreground": foreground, "cutout": cutout}
    options |= {"downsample_ratio": downsample_ratio or "auto", "sound": sound}
    matte = import_current("deploy").matte_video
    return int(matte(model, source, alpha, composite, progress=progress, **options).frames)


def ask_for_exact_sums(path: Path) -> None:
    """Deprecated: use nothing: ptq4vm.deploy.export asks ONNX Runtime for exact sums if needed."""
    import onnx

    model = onnx.load(path)
    import_current("deploy.exported").amend_description(model, exact_sums=True)
    onnx.save(model, path)


def float_twin_(network: Any, qconfig: Any) -> Any:
    """Deprecated: use ptq4vm.graph.fold_batch_norm_(network)."""
    return import_current("graph").fold_batch_norm_(network)


def choose_bits(
    sensitivity: Any,
    base: str = "W4A4",
    candidates: Sequence[str] = CANDIDATE_BITS,
    budget: float = 0.1,
) -> dict[str, str]:
    """Deprecated: use ptq4vm.calibration.bit_allocation.choose_bits."""
    warn_once(other_budget(budget))
    allocation = import_current("calibration.bit_allocation")
    return allocation.choose_bits(sensitivity, base, candidates, budget)


def share_above(sensitivity: Any, base: str, bits: Mapping[str, str]) -> float:
    """Deprecated: use nothing: budgets no longer count the operations in layers above the base."""

    def operations(name: str) -> int:
        weight_bits, activation_bits = import_current("quantizers").parse_bits(name)
        return weight_bits * activation_bits

    total = above = 0
    for layer in sensitivity.layers:
        cost = operations(layer.fixed or bits.get(layer.name, base))
        total += layer.macs * cost
        above += layer.macs * cost if cost > operations(base) else 0
    return above / total


def require_budget(sensitivity: Any, base: str, budget: float) -> None:
    """Deprecated: use ptq4vm.calibration.bit_allocation.require_budget(budget)."""
    import_current("calibration.bit_allocation").require_budget(budget)


def make_float_network(name: str, weights: str, downsample_ratio: float) -> Any:
    """Deprecated: use ptq4vm.models.float_network."""
    return import_current("models").float_network(name, weights, downsample_ratio)


def as_traced(value: Any, traced: Any) -> Any:
    """Deprecated: use x.squeeze(3).transpose(1, 2) for tokens, which are a map here."""
    return value.squeeze(3).transpose(1, 2) if traced.dim() == 3 else value


def equalize_(network: Any) -> Any:
    """Deprecated: use nothing: the network stays as it is."""
    warn_once(NOT_EQUALIZED)
    return network


def cut_out_portrait(cutout: Callable[[Any], Any]) -> Any:
    """Deprecated: use ptq4vm.data.sources.builtin.cut_out_person, for the built-in portrait."""
    builtin = import_current("data.sources.builtin")
    (portrait,) = builtin.PORTRAITS["test"]
    return builtin.cut_out_person(builtin.read_bundled(portrait), cutout)


def is_whole(path: Path, names: Iterable[str]) -> bool:
    """Deprecated: use ptq4vm.data.storage.CheckedFiles().is_whole."""
    return bool(import_current("data.storage").CheckedFiles().is_whole(path, names))


def files_fingerprint(root: Path, paths: Iterable[Path]) -> str:
    """Deprecated: use ptq4vm.data.scan.files.content_digest, for each file."""
    digest = import_current("utils.digests").content_digest
    files = [[path.relative_to(root).as_posix(), digest(path)] for path in paths]
    return str(import_current("utils.digests").short_hash({"files": files}))


def numbered(kind: Kind, content: Mapping[str, Any]) -> dict[str, Any]:
    """Deprecated: use {"format_version": ..., **content}, with the writer's FORMAT_VERSION."""
    return {"format_version": latest(kind), **content}


def refuse_former_names(args: list[str]) -> None:
    """Deprecated: use nothing: earlier names are translated."""


def with_present_names(settings: dict[str, Any]) -> dict[str, Any]:
    """Deprecated: use nothing: QConfig takes earlier names."""
    if settings.get("equalize"):
        raise PTQ4VMError(
            "Expected a network without cross-layer equalization, which ptq4vm no longer has, got "
            "qconfig.equalize true. Quantize the float network again."
        )
    return current_qconfig(settings)


def run_quantize_job(args: list[str], size: str | None, tolerance: float) -> None:
    """Deprecated: use ptq4vm.cli.main(["quantize", ...])."""
    options = [] if size is None else [f"--size={size}"]
    import_current("cli.commands.quantize_job").run_job(
        [*args, *options, f"--tolerance={tolerance}"]
    )


def add_size_option(parser: Any) -> None:
    """Deprecated: use parser.add_argument("--size")."""
    parser.add_argument("--size", type=str, required=True, help="height x width, e.g. 288x512")


def list_settings(command: str) -> set[str]:
    """Deprecated: use ptq4vm COMMAND --print_config."""
    parser = import_current(f"cli.commands.{command}").make_options()
    import_current("cli.parsing.early_check").add_data_names(parser)
    return {name for name, _ in parser.get_defaults().items()}


def require_settings(command: str, words: Iterable[str]) -> None:
    """Deprecated: use nothing: the commands check their options."""
    settings = list(words)
    if command == "sensitivity" and (not settings or settings[0].startswith("--")):
        settings.insert(0, "MODEL")
    import_current("cli.parsing.early_check").check_options(
        import_current(f"cli.commands.{command}").make_options(), settings
    )


def find_checkpoint(trainer: Any, stage: str, name: str | None) -> Any:
    """Deprecated: use ptq4vm.pipeline.fit.resume.find_resumed(trainer.default_root_dir, name)."""
    return import_current("pipeline.fit.resume").find_resumed(trainer.default_root_dir, name)


def newest_checkpoint(folder: str | Path, name: str | Path | None) -> Path | None:
    """Deprecated: use ptq4vm.pipeline.fit.resume.find_resumed(folder, name)."""
    if name == "last":
        saved = Path(folder).rglob("last*.ckpt")
        return max(saved, key=lambda path: path.stat().st_mtime, default=None)
    return Path(name) if name is not None and Path(name).is_file() else None


def end_global_calibration(network: Any) -> None:
    """Deprecated: use ptq4vm.graph.loading.fold_learned_(network)."""
    import_current("graph.loading").fold_learned_(network)


def measure_noise(
    network: Any, data: Any, scoring: str = "float", accelerator: str = "auto"
) -> Any:
    """Deprecated: use read_scores(ptq4vm.pipeline.evaluation.cache_noise(...))."""
    path = import_current("pipeline.evaluation").cache_noise(network, data, scoring, accelerator)
    return import_current("reporting.results").read_scores(path)


def published_qconfig(bits: str) -> Any:
    """Deprecated: use a QConfig with the values in lightning_configs/paper/base.yaml."""
    return import_current("quantizers").QConfig(
        bits, **import_current("settings.published")._PAPER["qconfig"]
    )


def vary_clips(clips: Any, teacher: Any, random: Any) -> Any:
    """Deprecated: use augment_clips, then with_teacher_outputs, of ptq4vm.phases.augmentation."""
    augmentation = import_current("phases.augmentation")
    augmented = augmentation.augment_clips(clips, teacher, random)
    return augmentation.with_teacher_outputs(augmented, teacher)


def batch_notices(values: Mapping[str, Any], sources: Sequence[Any]) -> list[str]:
    """Deprecated: use nothing: a job has no notes on its batch size."""
    return []

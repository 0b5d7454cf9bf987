"""Settings of a quantization job, and the methods that it compares."""

import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from fractions import Fraction
from typing import Any, TypeVar, cast

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.batches import GLOBAL_BATCHES, choose_global_batch
from ptq4vm.settings.defaults import AUTO, AutoInt, choose_data
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.limits import check_limits
from ptq4vm.settings.phases import (
    BlockReconstructionSettings,
    GACSettings,
    require_truth,
    warn_of_window,
)
from ptq4vm.settings.published import METHODS
from ptq4vm.settings.qconfig import QConfig, canonical_bits
from ptq4vm.settings.scoring import Scoring
from ptq4vm.settings.slim import SlimSettings
from ptq4vm.settings.targets import find_target
from ptq4vm.utils.annotations import PathOption
from ptq4vm.utils.files import check_fields
from ptq4vm.utils.values import use_builtin_fields_

Settings = TypeVar("Settings")
BASE_BITS = "W4A4"
"""Bits from which ``auto`` starts."""
DEFAULT_BUDGET = 0.0
Overrides = dict[str, dict[str, Any] | Any]
"""Settings by name. As plain ``Any``, jsonargparse would instantiate a value with a class_path."""
_ROW_COUNTS = ("steps", "global_batch_size")


@dataclass(frozen=True)
class Method:
    """One method of a run: block reconstruction, or global calibration of an earlier result.

    The table of a run has a row for each method and each of ``bits``.

    Args:
        title: name in the table.
        start: method whose network is calibrated globally; None for block reconstruction.
        options: settings of the phase that override the run's settings.
        qconfig: overrides of the run's qconfig; only without ``start``.
        checkpoint: quantized checkpoint or fit folder to use unchanged, without running a phase. It
            must have the run's bits and qconfig.
        method: published method whose settings replace the run's settings: ``brecq`` or ``qdrop``;
            with ``start``, ``gac`` or ``gac_ofa``.
        steps: replaces the run's ``block_steps``; only without ``start``.
        global_batch_size: sequences per step in all processes together, in place of the run's
            batch size; only without ``start``.
    """

    title: str
    start: str | None = None
    options: Overrides = field(default_factory=dict)
    qconfig: Overrides = field(default_factory=dict)
    checkpoint: PathOption | None = None
    method: str | None = None
    steps: int | None = None
    global_batch_size: int | None = None

    def __post_init__(self) -> None:
        use_builtin_fields_(self)
        check_limits(vars(self))
        for name in _ROW_COUNTS:
            count = getattr(self, name)
            if count is not None and (count < 1 or self.start or self.checkpoint):
                raise PTQ4VMError(
                    f"The method {self.title!r} has {name} {count}. Only block reconstruction "
                    "takes this setting, and it must be at least 1."
                )
        if self.method is not None:
            self._check_published()
        for name in ("options", "qconfig"):
            if not isinstance(value := getattr(self, name), Mapping):
                raise PTQ4VMError(
                    f"Expected {name} of the method {self.title!r} by name, got {value!r}. Leave "
                    "it out."
                )
        changes = (self.start, self.method, self.options, self.qconfig)
        if self.checkpoint is not None and any(changes):
            raise PTQ4VMError(
                f"Expected the method {self.title!r} with a checkpoint to have no start, method, "
                "options or qconfig, got one of them. Leave it out."
            )

    def _check_published(self) -> None:
        kind = BlockReconstructionSettings if self.start is None else GACSettings
        names = [name for name, settings in METHODS.items() if isinstance(settings, kind)]
        if self.method not in names:
            place = "without" if self.start is None else "with"
            raise PTQ4VMError(
                f"Expected the method {self.title!r}, {place} a start, to be {' or '.join(names)}, "
                f"got {self.method!r}."
            )


_RESERVED = ("float", "quantized")
"""File names reserved for the float model and the final quantized model."""
DEFAULT_ROWS = {
    "rtn": Method("round to nearest", options={"learn_rounding": False, "learn_scales": False}),
    "biq": Method("BIQ"),
    "gac": Method("BIQ + GAC", start="biq", options={"flow_weight": 0.0}),
    "ofa": Method("BIQ + GAC + OFA", start="biq"),
}
"""The stages of the paper's method. Each key is also the file name of the stage's model."""


def check_rows(rows: Mapping[str, Method]) -> dict[str, Method]:
    """Validate the names and the order of the methods, and return the methods as a dict.

    Raises:
        PTQ4VMError: There are no methods, a name is not an identifier, a method starts from one
            that doesn't come before it, or a method with a start changes the qconfig.
    """
    seen: dict[str, Method] = {}
    for name, method in rows.items():
        if not isinstance(name, str) or not name.isidentifier() or name in _RESERVED:
            raise PTQ4VMError(
                "Expected methods in rows named by letters, digits and _, other than "
                f"{', '.join(_RESERVED)}, got {name!r}. Their files are named so."
            )
        if method.start is not None and method.start not in seen:
            names = ", ".join(seen) or "none"
            raise PTQ4VMError(
                f"Expected the method {name} to start from one before it ({names}), got "
                f"{method.start!r}."
            )
        if method.start is not None and method.qconfig:
            raise PTQ4VMError(
                f"Expected the method {name} to keep the qconfig of {method.start}, got changes. "
                "Remove qconfig."
            )
        seen[name] = method
    if not seen:
        raise PTQ4VMError(
            "Expected at least one method in rows, got none. Leave rows out for the paper's steps."
        )
    return seen


_NO_CHANGES = Method("")
_LEAST = {
    "block_steps": 1,
    "block_batch_size": 1,
    "gac_epochs": 1,
    "gac_batch_size": 1,
    "slim_steps": 0,
    "slim_batch_size": 1,
    **dict.fromkeys(GLOBAL_BATCHES, 1),
}


@dataclass(frozen=True)
class QuantizeSettings:
    """Settings that determine the result of :func:`quantize`, other than network and data.

    Args:
        bits: one or more of W8A8, W4A8, W4A4, ..., or ``auto`` for mixed precision. ``auto`` is
            W4A4, with W4A8 or W8A8 in the most sensitive layers and W3A4 in the least sensitive. It
            quantizes one layer at a time on calibration sequences to rank them.
        budget: for ``auto`` only: extra bit operations, as a fraction of the W4A4 total. At the
            default of 0, layers with fewer bits pay for layers with more.
        rows: methods to compare, by name, each with a row in the table. The last method gives the
            result. By default the steps of the paper.
        qconfig: all other quantization settings; its ``bits`` are replaced by each of ``bits``.
        target: runtime of the result. It adapts ``qconfig`` options that are at their defaults for
            integer execution: placement, depthwise_granularity and, for TensorRT, activation_grid.
            Every method but the last may override them. By default ``qconfig`` is unchanged.
        block_reconstruction: settings of :class:`BlockReconstructionModule`; methods may
            override them.
        gac: settings of :class:`GACModule`; methods may override them.
        block_steps: optimization steps per block. ``auto`` suits the bits and the rounding of each
            row, as do the batch sizes.
        block_batch_size: sequences per step of block reconstruction, in each process.
        gac_epochs: passes over the calibration set in global calibration.
        gac_batch_size: sequences per step of global calibration, in each process.
        scale: fraction that scales down the steps, batch sizes and epochs, each to at least 1. For
            example, ``1/100`` gives a short trial of the published schedules.
        scoring: ``float``, or ``png8`` to truncate mattes to 8 bits.
        slim: settings of :class:`SlimModule`.
        slim_steps: steps in which RVM learns a slim decoder before it is quantized; 0 keeps its
            decoder. ``scale`` applies.
        slim_batch_size: crops per step of the slim decoder.
        block_global_batch_size: sequences per step of block reconstruction in all processes
            together, in place of ``block_batch_size``.
        gac_global_batch_size: sequences per step of global calibration in all processes together,
            in place of ``gac_batch_size``.

    Raises:
        PTQ4VMError: a setting is out of range, or contradicts another.

    Example:
        >>> from ptq4vm import QuantizeSettings
        >>> settings = QuantizeSettings(bits=["W4A8"], target="openvino", gac_epochs=4)
        >>> settings.plans()["W4A8"].depthwise_granularity
        'per_channel'
    """

    bits: tuple[str, ...] = ("W8A8",)
    budget: float | None = None
    rows: dict[str, Method] | None = None
    qconfig: QConfig = QConfig()  # noqa: RUF009  (frozen, as the two below)
    target: TargetName | None = None
    block_reconstruction: BlockReconstructionSettings = BlockReconstructionSettings()  # noqa: RUF009
    gac: GACSettings = GACSettings()  # noqa: RUF009
    block_steps: AutoInt = AUTO
    block_batch_size: AutoInt = AUTO
    gac_epochs: int = 10
    gac_batch_size: int = 1
    scale: float | str = 1.0
    scoring: Scoring = "float"
    slim: SlimSettings = SlimSettings()  # noqa: RUF009
    slim_steps: int = 0
    slim_batch_size: int = 4
    block_global_batch_size: AutoInt | None = AUTO
    gac_global_batch_size: int | None = None

    def __post_init__(self) -> None:
        for name in ("qconfig", "block_reconstruction", "gac", "slim"):
            value, kind = getattr(self, name), type(getattr(QuantizeSettings, name))
            if not isinstance(value, kind):
                raise PTQ4VMError(f"Expected {name} to be {kind.__name__}, got {value!r}.")
        object.__setattr__(self, "bits", _canonical(self.bits))
        check_fields(self)
        for name, least in _LEAST.items():
            if (count := getattr(self, name)) not in (None, AUTO) and count < least:
                raise PTQ4VMError(f"Expected {name} of at least {least}, got {count}. Raise it.")
        if self.slim_steps == 0 and self.slim != SlimSettings():
            raise PTQ4VMError("Settings in slim have no effect without slim_steps. Try 1500.")
        self.scaled(1)
        require_budget(self.auto_budget)
        check_limits(vars(self))
        self._check_bits()
        self._check_methods()

    def _check_bits(self) -> None:
        """Refuse settings that contradict ``bits``."""
        if self.budget is not None and AUTO not in self.bits:
            raise PTQ4VMError(
                f"Expected a budget only with bits {AUTO}, got {self.budget:g} with "
                f"{', '.join(self.bits)}. Leave it out, or set it to null."
            )
        if self.qconfig.small_layers and AUTO in self.bits:
            raise PTQ4VMError(
                f"Expected no small_layers with bits {AUTO}, which chooses those of every layer, "
                f"got {self.qconfig.small_layers:g}. Leave them out."
            )
        if self.qconfig.bits != QConfig().bits:
            raise PTQ4VMError(
                f"Expected the bits of a run in bits, got qconfig.bits {self.qconfig.bits}. Write "
                f"--bits [{self.qconfig.bits}]."
            )

    def _check_methods(self) -> None:
        """Refuse methods that contradict the quantizers or the target."""
        check_rows(self.methods)
        runs = self.run_plans().values()
        plans = [with_changes(plan, method) for method in self.methods.values() for plan in runs]
        if not any(plan.uses_weight_grid for plan in plans):
            plans[0].require_used()
        for method in self.methods.values():
            self._check_method(method)
        if self.target is not None:
            for label, plan in self.final_plans().items():
                find_target(self.target).require(plan, f"the result for {label}")

    def _check_method(self, method: Method) -> None:
        options = self.options(method)
        for plan in self.plans(method).values():
            if isinstance(options, BlockReconstructionSettings):
                options.require_placement(plan)
            if "weight_grid" in method.qconfig:
                replace(plan, weight_grid=method.qconfig["weight_grid"]).require_used()  # type: ignore[arg-type]

    def scaled(self, count: int) -> int:
        """Return ``scale`` times a count, rounded, at least 1.

        Raises:
            PTQ4VMError: ``scale`` is not a fraction in (0, 1].
        """
        try:
            # Fraction would compute all digits of 1e999999999.
            has_long_exponent = re.search(r"[eE][-+]?[\d_]{4}", str(self.scale))
            scale = Fraction(0 if has_long_exponent else self.scale)
        except (ValueError, ZeroDivisionError, OverflowError):
            scale = Fraction(0)
        if not 0 < scale <= 1:
            raise PTQ4VMError(
                f"Expected a scale above 0 and up to 1, such as 1/100, got {self.scale!r}. Correct "
                "it."
            )
        return max(1, round(count * scale))

    @property
    def methods(self) -> dict[str, Method]:
        """The methods to run: ``rows``, or :data:`DEFAULT_ROWS` if it is None."""
        return DEFAULT_ROWS if self.rows is None else self.rows

    @property
    def auto_budget(self) -> float:
        """Budget of ``auto``."""
        return DEFAULT_BUDGET if self.budget is None else self.budget

    def plain(self) -> dict[str, Any]:
        """Return all settings, including the methods, as nested dictionaries.

        Unused optional settings are left out. ``auto`` stays only where rows may differ.
        """
        budget = self.auto_budget if AUTO in self.bits else None
        rows = {key: self._plain_method(method) for key, method in self.methods.items()}
        plain = {**asdict(self), "budget": budget, "rows": rows, **self._shared_choices()}
        if self.slim_steps == 0:
            del plain["slim"], plain["slim_steps"], plain["slim_batch_size"]
        for name in GLOBAL_BATCHES:
            if plain[name] is None:
                del plain[name]
        if self.block_reconstruction.solver is None:
            del plain["block_reconstruction"]["solver"]
        if not self.gac.authors_code:
            del plain["gac"]["authors_code"]
        return plain

    def _shared_choices(self) -> dict[str, Any]:
        """Return the quantizers for the target, and the defaults if all rows have the same."""
        (bits, plan), *others = self.run_plans().items()
        options = [self.options(row) for row in self.methods.values() if row.start is None]
        solves = self.block_reconstruction.solves
        if others or any(row.solves != solves for row in options):  # type: ignore[union-attr]
            return {"qconfig": asdict(replace(plan, bits=self.qconfig.bits))}
        steps, batch_size, total = self.block_counts(_NO_CHANGES, bits)
        plan = plan.chosen(self.block_reconstruction.defaults(plan.bits)["weight_grid"])
        return {
            "qconfig": asdict(replace(plan, bits=self.qconfig.bits)),
            "block_reconstruction": asdict(self.block_reconstruction.chosen(plan.bits)),
            "block_steps": steps,
            "block_batch_size": batch_size,
            "block_global_batch_size": total,
        }

    def _plain_method(self, method: Method) -> dict[str, Any]:
        """Return a method as a dictionary. A published method is expanded into its options."""
        plain = asdict(method)
        if plain.pop("method") is not None:
            plain["options"] = asdict(self.options(method))
            for name in ("solver", "authors_code"):
                if plain["options"].get(name) is None:
                    plain["options"].pop(name, None)
        for name in _ROW_COUNTS:
            if plain[name] is None:
                del plain[name]
        return plain

    def block_counts(
        self, method: Method, bits: str, network: Any = None
    ) -> tuple[int, int, int | None]:
        """Return the steps per block, ``batch_size`` and ``global_batch_size`` of a row.

        Args:
            method: a row of block reconstruction.
            bits: one of ``bits``.
            network: the float network, whose frames may be too large for the usual batch.
        """
        stated = {
            "steps_per_epoch": method.steps or self.block_steps,
            "batch_size": self.block_batch_size,
            "global_batch_size": self.block_global_batch_size,
        }
        if method.global_batch_size is not None:
            stated |= {"batch_size": 1, "global_batch_size": method.global_batch_size}
        options = cast(BlockReconstructionSettings, self.options(method))
        defaults = options.defaults(self.run_plans()[bits].bits)
        data = choose_data(defaults, {name: x for name, x in stated.items() if x != AUTO}, network)
        return data["steps_per_epoch"], data["batch_size"], data["global_batch_size"]

    def scaled_batch(self, batch_size: int, total: int | None) -> tuple[int, int | None]:
        """Return ``batch_size`` and ``global_batch_size`` of a phase, times ``scale``."""
        total = choose_global_batch(batch_size, total)
        return self.scaled(batch_size), total and self.scaled(total)

    def run_plans(self) -> dict[str, QConfig]:
        """Return the qconfig for each of ``bits``, before any method overrides it.

        ``auto`` gets the W4A4 qconfig. ``weight_grid`` is kept even at 8 bits, since a method may
        lower the bit width; see :meth:`row_plan`.
        """
        target = None if self.target is None else find_target(self.target)
        qconfig = self.qconfig if target is None else target.fit(self.qconfig)
        return {
            name: replace(qconfig, bits=BASE_BITS if name == AUTO else name) for name in self.bits
        }

    def plans(self, method: Method = _NO_CHANGES) -> dict[str, QConfig]:
        """Return the qconfig for each of ``bits``, with the overrides of ``method`` if given."""
        return {bits: self.row_plan(plan, method) for bits, plan in self.run_plans().items()}

    def row_plan(self, plan: QConfig, method: Method) -> QConfig:
        """Return the qconfig of a row, for one of :meth:`run_plans`."""
        plan, options = with_changes(plan, method), self.options(method)
        if isinstance(options, BlockReconstructionSettings):
            plan = plan.chosen(options.defaults(plan.bits)["weight_grid"])
        return plan.used()

    def final_plans(self) -> dict[str, QConfig]:
        """Return the quantization configuration of the last method for each of ``bits``."""
        *_, method = self.methods.values()
        while method.start is not None:
            method = self.methods[method.start]
        return self.plans(method)

    def options(self, method: Method) -> BlockReconstructionSettings | GACSettings:
        """Return the settings of a method's phase.

        Raises:
            PTQ4VMError: The method has an option that its phase lacks.
        """
        if method.method is not None:
            common = METHODS[method.method]
        else:
            common = self.block_reconstruction if method.start is None else self.gac
        return _replaced(common, method.options, f"options of the method {method.title!r}")

    def require_data(self, data: Any) -> None:
        """Check that the datamodule has labels if global calibration needs them.

        Raises:
            PTQ4VMError: A method uses the true alpha, but ``data.labels`` is false.
        """
        for method in self.methods.values():
            if isinstance(options := self.options(method), GACSettings):
                require_truth(options, data)
                warn_of_window(options, data.seq_length)


def _canonical(bits: tuple[str, ...]) -> tuple[str, ...]:
    """Return the bits of a run in upper case. Reject an empty list and duplicates."""
    if isinstance(bits, str) or not all(isinstance(name, str) for name in bits or ()):
        raise PTQ4VMError(f"Expected a list of bits, e.g. [W8A8], got {bits!r}.")
    names = tuple(name if name == AUTO else canonical_bits(name) for name in bits or ())
    if not names or len(set(names)) < len(names):
        raise PTQ4VMError(
            f"Expected at least one of bits, each once, got {', '.join(names) or 'none'}. Leave "
            "bits out for W8A8."
        )
    return names


def with_changes(plan: QConfig, method: Method) -> QConfig:
    """Return a qconfig with the overrides of a method applied.

    Raises:
        PTQ4VMError: The method changes a setting that doesn't exist.
    """
    return _replaced(plan, method.qconfig, f"qconfig of the method {method.title!r}")


def _replaced(settings: Settings, changes: Mapping[str, Any], where: str) -> Settings:
    names = {field.name for field in fields(settings)}  # type: ignore[arg-type]
    if unknown := sorted(map(str, changes.keys() - names)):
        raise PTQ4VMError(
            f"Expected {where} to be settings of {type(settings).__name__}, got "
            f"{', '.join(unknown)}. Correct them."
        )
    return replace(settings, **changes)  # type: ignore[type-var]


def require_budget(budget: float) -> None:
    """Check that a budget is not negative.

    Raises:
        PTQ4VMError: The budget is negative or NaN.
    """
    if not budget >= 0.0:
        raise PTQ4VMError(
            f"Expected a budget of at least 0, the share of bit operations to add, got {budget}. "
            "Try 0."
        )

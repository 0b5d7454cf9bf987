"""Settings of a quantization job, and the methods that it compares."""

import re
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import asdict, dataclass, fields, replace
from fractions import Fraction
from typing import Any, TypeVar, cast

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.batches import GLOBAL_BATCHES, choose_global_batch
from ptq4vm.settings.defaults import AUTO, AutoInt, choose_data
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.fit_files import CLASSES, COUNTS
from ptq4vm.settings.limits import check_limits
from ptq4vm.settings.method import DEFAULT_ROWS, ROW_COUNTS, Method, check_rows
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
from ptq4vm.utils.files import check_fields

Settings = TypeVar("Settings")
BASE_BITS = "W4A4"
"""Bits from which ``auto`` starts."""
DEFAULT_BUDGET = 0.0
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
        >>> settings.qconfigs()["W4A8"].depthwise_granularity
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
        if self.rows is not None:
            rows = {key: replace(row, title=row.title or key) for key, row in self.rows.items()}
            object.__setattr__(self, "rows", rows)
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
        runs = self.run_qconfigs().values()
        qconfigs = [
            with_changes(qconfig, method) for method in self.methods.values() for qconfig in runs
        ]
        if not any(qconfig.uses_weight_grid for qconfig in qconfigs):
            qconfigs[0].require_used()
        for method in self.methods.values():
            self._check_method(method)
        if self.target is not None:
            for label, qconfig in self.final_qconfigs().items():
                find_target(self.target).require(qconfig, f"the result for {label}")

    def _check_method(self, method: Method) -> None:
        options = self.options(method)
        for qconfig in self.qconfigs(method).values():
            if isinstance(options, BlockReconstructionSettings):
                options.require_placement(qconfig)
            if "weight_grid" in method.qconfig:
                replace(qconfig, weight_grid=method.qconfig["weight_grid"]).require_used()  # type: ignore[arg-type]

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
        (bits, qconfig), *others = self.run_qconfigs().items()
        options = [self.options(row) for row in self.methods.values() if row.start is None]
        solves = self.block_reconstruction.solves
        if others or any(row.solves != solves for row in options):  # type: ignore[union-attr]
            return {"qconfig": asdict(replace(qconfig, bits=self.qconfig.bits))}
        steps, batch_size, total = self.block_counts(_NO_CHANGES, bits)
        qconfig = qconfig.chosen(self.block_reconstruction.defaults(qconfig.bits)["weight_grid"])
        return {
            "qconfig": asdict(replace(qconfig, bits=self.qconfig.bits)),
            "block_reconstruction": asdict(self.block_reconstruction.chosen(qconfig.bits)),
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
        for name in (*ROW_COUNTS, "config"):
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
        defaults = options.defaults(self.run_qconfigs()[bits].bits)
        data = choose_data(defaults, {name: x for name, x in stated.items() if x != AUTO}, network)
        return data["steps_per_epoch"], data["batch_size"], data["global_batch_size"]

    def scaled_batch(self, batch_size: int, total: int | None) -> tuple[int, int | None]:
        """Return ``batch_size`` and ``global_batch_size`` of a phase, times ``scale``."""
        total = choose_global_batch(batch_size, total)
        return self.scaled(batch_size), total and self.scaled(total)

    def run_qconfigs(self) -> dict[str, QConfig]:
        """Return the qconfig for each of ``bits``, before any method overrides it.

        ``auto`` gets the W4A4 qconfig. ``weight_grid`` is kept even at 8 bits, since a method may
        lower the bit width; see :meth:`row_qconfig`.
        """
        target = None if self.target is None else find_target(self.target)
        qconfig = self.qconfig if target is None else target.fit(self.qconfig)
        return {
            name: replace(qconfig, bits=BASE_BITS if name == AUTO else name) for name in self.bits
        }

    def qconfigs(self, method: Method = _NO_CHANGES) -> dict[str, QConfig]:
        """Return the qconfig for each of ``bits``, with the overrides of ``method`` if given."""
        return {
            bits: self.row_qconfig(qconfig, method) for bits, qconfig in self.run_qconfigs().items()
        }

    def row_qconfig(self, qconfig: QConfig, method: Method) -> QConfig:
        """Return the qconfig of a row, for one of :meth:`run_qconfigs`."""
        qconfig, options = with_changes(qconfig, method), self.options(method)
        if isinstance(options, BlockReconstructionSettings):
            qconfig = qconfig.chosen(options.defaults(qconfig.bits)["weight_grid"])
        return qconfig.used()

    def final_qconfigs(self) -> dict[str, QConfig]:
        """Return the quantization configuration of the last method for each of ``bits``."""
        *_, method = self.methods.values()
        while method.start is not None:
            method = self.methods[method.start]
        return self.qconfigs(method)

    def options(self, method: Method) -> BlockReconstructionSettings | GACSettings:
        """Return the settings of a method's phase.

        Raises:
            PTQ4VMError: The method has an option that its phase lacks.
        """
        if method.method is not None:
            common = METHODS[method.method]
        else:
            common = getattr(self, method.phase)
        changes = method.options
        if method.config is not None:  # its class may have more arguments, which the fit checks
            common, given = type(common)(), method.arguments | method.options
            changes = {name: value for name, value in given.items() if name in vars(common)}
        return _replaced(common, changes, f"options of the method {method.title!r}")

    def fit_config(self, method: Method, bits: str, network: Any) -> dict[str, Any]:
        """Return the configuration of a row's fit, before ``scale``, without models and clips.

        Args:
            method: the row. The files of its ``config`` must have been read.
            bits: one of ``bits``.
            network: the float network.
        """
        options = self.options(method)
        config: dict[str, Any] = {"data": {}, "trainer": {}}
        if isinstance(method.config, Mapping):
            config |= deepcopy(method.config)
            config["model"]["init_args"] = method.arguments | method.options
            if method.steps is not None:
                config["data"]["steps_per_epoch"] = method.steps
            if method.global_batch_size is not None:
                config["data"] |= {"batch_size": 1, "global_batch_size": method.global_batch_size}
            return config
        config["model"] = {"class_path": CLASSES[method.phase], "init_args": dict(vars(options))}
        if isinstance(options, GACSettings):
            config["data"]["steps_per_epoch"] = None
            counts = self.gac_epochs, self.gac_batch_size, self.gac_global_batch_size
        else:
            steps, *batches = self.block_counts(method, bits, network)
            counts = steps if options.learns else 1, *batches  # type: ignore[assignment]
        for (section, key), count in zip(COUNTS[method.phase].values(), counts, strict=True):
            config[section][key] = count
        return config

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


def with_changes(qconfig: QConfig, method: Method) -> QConfig:
    """Return a qconfig with the overrides of a method applied.

    Raises:
        PTQ4VMError: The method changes a setting that doesn't exist.
    """
    changes = method.arguments.get("qconfig", {}) | method.qconfig
    return _replaced(qconfig, changes, f"qconfig of the method {method.title!r}")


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

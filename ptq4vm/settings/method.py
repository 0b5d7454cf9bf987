"""A row of a run: one fit, or a model that is only scored."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.fit_files import BIQ, GAC
from ptq4vm.settings.limits import check_limits
from ptq4vm.settings.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.settings.published import METHODS
from ptq4vm.utils.annotations import PathOption
from ptq4vm.utils.values import use_builtin_fields_

Overrides = dict[str, dict[str, Any] | Any]
"""Settings by name. As plain ``Any``, jsonargparse would instantiate a value with a class_path."""
ROW_COUNTS = ("steps", "global_batch_size")


@dataclass(frozen=True)
class Method:
    """One method of a run: block reconstruction, or global calibration of an earlier result.

    The table of a run has a row for each method and each of ``bits``.

    Args:
        title: name in the table; by default its key in ``rows``.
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
        config: file of a fit, or several, in place of the run's settings of the phase. It may have
            a phase class of yours. Network, bits, target and clips are those of the run.
    """

    title: str = ""
    start: str | None = None
    options: Overrides = field(default_factory=dict)
    qconfig: Overrides = field(default_factory=dict)
    checkpoint: PathOption | None = None
    method: str | None = None
    steps: int | None = None
    global_batch_size: int | None = None
    config: str | list[str] | Overrides | None = None

    def __post_init__(self) -> None:
        use_builtin_fields_(self)
        check_limits(vars(self))
        for name in ROW_COUNTS:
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
        changes = (self.start, self.method, self.options, self.qconfig, self.config)
        if self.checkpoint is not None and any(changes):
            raise PTQ4VMError(
                f"Expected the method {self.title!r} with a checkpoint to have no start, method, "
                "options, qconfig or config, got one of them. Leave it out."
            )

    @property
    def phase(self) -> str:
        """Name of the run's settings for this row's phase."""
        return BIQ if self.start is None else GAC

    @property
    def fit_files(self) -> list[str]:
        """The files that ``config`` names, until a run replaces them by their content."""
        if self.config is None or isinstance(self.config, Mapping):
            return []
        names = self.config if isinstance(self.config, list | tuple) else [self.config]
        return [str(name) for name in names]

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments of the phase in ``config``."""
        config = self.config if isinstance(self.config, Mapping) else {}
        return dict(config.get("model", {}).get("init_args", {}))

    def _check_published(self) -> None:
        if self.config is not None:
            raise PTQ4VMError(f"The row {self.title!r} has a method and a config. Give only one.")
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

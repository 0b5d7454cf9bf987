"""The network that BIQ starts from: quantizers in place, and every unset setting chosen."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple, get_args

from ptq4vm.fitting.initial_model import latest_slim, load_slim_of
from ptq4vm.graph import quantize_network
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.biq.plan import choose_float_layers, require_modules, without_unused
from ptq4vm.phases.solver.custom import find_solver
from ptq4vm.quantizers import QConfig, find_rounding
from ptq4vm.settings.defaults import AUTO, Values
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.phases import BlockReconstructionSettings, RoundingName, left_out
from ptq4vm.settings.targets import choose_quantizers
from ptq4vm.utils.annotations import PathOption


class Choices(NamedTuple):
    """The settings of a fit that don't depend on the network."""

    qconfig: QConfig
    target: TargetName | None
    settings: BlockReconstructionSettings
    defaults: Values
    of_quantizers: Values
    """The values that were chosen for unset settings of the quantizers."""


class Start(NamedTuple):
    """A network with uncalibrated quantizers, and its settings."""

    network: MattingModel
    qconfig: QConfig
    settings: BlockReconstructionSettings
    float_layers: Sequence[str] | None
    chosen: Values
    """The values that were chosen for all unset settings."""
    slim: Path | None
    slim_model: MattingModel | None
    searches_later: bool
    """Whether each block finds the ranges of its weights when it begins."""


def choose(
    given: BlockReconstructionSettings,
    qconfig: QConfig | str | Mapping[str, object],
    target: TargetName | Literal["auto"] | None,
) -> Choices:
    """Choose and check the settings, before any weights are read."""
    if isinstance(qconfig, str):
        qconfig = QConfig(qconfig)
    elif isinstance(qconfig, Mapping):  # from the hyperparameters of a checkpoint
        qconfig = QConfig(**qconfig)  # type: ignore[arg-type]
    defaults, settings = given.defaults(qconfig.bits), given.chosen(qconfig.bits)
    qconfig, target, of_quantizers = choose_quantizers(qconfig, target, defaults)
    settings.require_placement(qconfig)
    find_rounding(settings.rounding)  # fail early if a custom class has an error
    find_solver(settings.solver)
    return Choices(qconfig, target, settings, defaults, of_quantizers)


def make_start(
    teacher: MattingModel,
    slim: PathOption | None,
    given: BlockReconstructionSettings,
    choices: Choices,
    float_layers: Sequence[str] | Literal["auto"] | None,
) -> Start:
    """Put quantizers into a copy of the float network, or of its slim model."""
    qconfig, settings, chosen = choices.qconfig, choices.settings, dict(choices.of_quantizers)
    slim = None if slim is None else latest_slim(slim)
    slim_model = None if slim is None else load_slim_of(teacher, slim)
    floats = teacher if slim_model is None else slim_model
    if float_layers == AUTO:
        float_layers = choose_float_layers(floats, qconfig, choices.target, settings.solves) or None
        chosen["float_layers"] = float_layers
    if float_layers:
        require_modules(floats, float_layers)
        qconfig = qconfig.with_float(float_layers)
    # A custom rounding may keep anything of the grid that it is created with.
    searches_later = settings.rounding in get_args(RoundingName)
    network = quantize_network(floats, qconfig, search_later=searches_later)
    network.target = choices.target
    settings = without_unused(settings, given, network)
    chosen |= {name: getattr(settings, name) for name in left_out(given)}
    return Start(network, qconfig, settings, float_layers, chosen, slim, slim_model, searches_later)

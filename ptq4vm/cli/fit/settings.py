"""Resolve the settings of a fit with the rules in :mod:`ptq4vm.settings.decide`."""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import Any

from jsonargparse import ArgumentParser, Namespace

from ptq4vm.cli.fit.checkpoints import choose_start, describe_start
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.jobs import require_resumable
from ptq4vm.models.base import MattingModel
from ptq4vm.models.custom_network import is_path, open_network, with_any_weights
from ptq4vm.models.registry import origin_of
from ptq4vm.phases import (
    BlockReconstructionModule,
    BlockReconstructionSettings,
    GACSettings,
    PTQPhase,
    SlimSettings,
)
from ptq4vm.phases.fitting.checkpoints import CONTRACT, WholeCheckpoints
from ptq4vm.phases.fitting.initial_model import (
    Seed,
    latest_checkpoint,
    latest_slim,
    load_initial_model,
)
from ptq4vm.phases.fitting.resume_fingerprint import to_jsonable
from ptq4vm.phases.fitting.seeds import SEEDS
from ptq4vm.pipeline.recipe import open_recipe
from ptq4vm.settings.choices import import_class, require_known_classes
from ptq4vm.settings.decide import (
    Job,
    Values,
    changed,
    data_arguments,
    decide,
    is_auto,
    keep_stored,
)
from ptq4vm.settings.explicit import Source, explicit_keys
from ptq4vm.settings.network import merge_network


def open_given_network(given: Namespace, sources: Sequence[Source]) -> str | None:
    """Load ``--network``, or a custom network from the phase or recipe, and return its name."""
    choice, of_phase = merge_network(sources), given.get("model.init_args.network")
    if choice is None and isinstance(of_phase, str) and is_path(of_phase):
        choice = of_phase
    if choice is None and of_phase is None and given.get("recipe") not in (None, "auto"):
        of_recipe = open_recipe(given.recipe).network
        choice = of_recipe if is_path(of_recipe) else None
    name = None if choice is None else open_network(choice)
    if name is not None and of_phase not in (None, name, choice):
        raise PTQ4VMError(f"--network is {name}, but --model.network {of_phase}. Give only one.")
    return name


def decide_fit(
    settings: Namespace,
    sources: Sequence[Source],
    network: str | None,
    resumed: str | None,
    seed: Seed,
    scored: str | Path | None,
) -> list[str]:
    """Finalize the settings in place. Return messages about the initial model and the changes.

    Args:
        settings: settings of the command.
        sources: the config files and options behind the settings, in order.
        network: result of :func:`open_given_network`.
        resumed: Lightning checkpoint to resume from, if any.
        seed: seed of the command.
        scored: the checkpoint or the result that the command scores; None for a fit.
    """
    model = settings.model.init_args
    if network is not None:
        settings.network = origin_of(network) or network  # lets config.yaml reproduce the fit
        if "network" in model:  # GAC gets its network from its checkpoint instead
            model.network = network
    is_file = resumed is not None and Path(resumed).is_file()
    stopped = WholeCheckpoints().load_checkpoint(resumed) if is_file else {}
    if is_file and scored is None:
        require_resumable(stopped, resumed)
    contract = stopped.get(CONTRACT)
    start: list[str] = []
    # The phase reports a missing model later, and --print_config works without a model.
    with suppress(PTQ4VMError):
        if "checkpoint" in model:
            model.checkpoint, start = choose_start(model.checkpoint, seed, stopped, scored)
        elif model.get("slim") is not None:
            checksum = contract.get("slim") if isinstance(contract, dict) else None
            model.slim = latest_slim(model.slim, seed, checksum)
            start = [describe_start(model.slim, seed)]

    kind = import_class(settings.model.class_path)
    is_same = isinstance(contract, dict) and contract.get("phase") == kind.__name__

    def resumed_settings(values: Values) -> tuple[object, Values] | None:
        if not is_same:  # the fit is new, or the phase will report the mismatch
            return None
        kept = keep_stored(values, _stored_values(stopped, values), explicit_keys(sources))
        require_known_classes(kept, values, resumed)
        return resumed, kept

    # Don't adapt the settings to the network when resuming without a matching resume fingerprint:
    # nothing would restore the fit's original data settings.
    known = _find_network(settings.model) if resumed is None or is_same else None
    job = Job(sources, known, issubclass(kind, BlockReconstructionModule), resumed_settings)
    groups = {"model": model, "data": settings.data, "trainer": settings.trainer}
    given = to_jsonable({name: group.as_dict() for name, group in groups.items()})
    values, notes = decide(given, job)
    for name, group in groups.items():
        for key, value in changed(given[name], values[name]).items():
            if key == "source":
                group.source.init_args = Namespace(**value["init_args"])
            else:
                group[key] = Namespace(**value) if key == "qconfig" else value
    # The values are final.
    settings.follow_network = settings.follow_rounding = settings.no_photographs = None
    settings.saved_target = model.get("target")
    return [*start, *notes]


def _find_network(model: Namespace) -> MattingModel | None:
    """Return the phase's network, or None on an error, which the phase will report later."""
    arguments = model.init_args
    with suppress(PTQ4VMError, TypeError, ValueError):
        if isinstance(arguments.get("network"), str):
            return with_any_weights(arguments.network, arguments.get("downsample_ratio", 1.0))
        if "checkpoint" in arguments and not isinstance(arguments.get("weights"), Namespace):
            return load_initial_model(latest_checkpoint(arguments.checkpoint))[0]
        parser = ArgumentParser()  # only the user's code knows the network, so build the phase
        parser.add_subclass_arguments(PTQPhase, "model", fail_untyped=False)
        return parser.instantiate(Namespace(model=model)).model.teacher  # type: ignore[no-any-return]
    return None


def _stored_values(checkpoint: dict[str, Any], today: Values) -> Values:
    """Return the current values, overridden by the values stored in a checkpoint.

    The overrides cover every setting that recipes and shipped config files provide.
    """
    contract = checkpoint[CONTRACT]
    model = {"qconfig": today["model"].get("qconfig", {}) | contract["qconfig"]}
    for kind in (BlockReconstructionSettings, GACSettings, SlimSettings):
        for field in fields(kind):
            is_optional = field.default is None
            if field.name not in ("flow", "flow_weights") and (
                field.name in contract or is_optional
            ):
                model[field.name] = contract.get(field.name)
    if contract.get("flow") == "dis":  # for RAFT, the fingerprint lacks the path of the weights
        model |= {"flow": "dis", "flow_weights": None}
    if "target" in checkpoint.get("hyper_parameters", {}):
        model["target"] = checkpoint["hyper_parameters"]["target"]
    # Block reconstruction sets its own epochs.
    trainer = {} if "granularity" in contract else {"max_epochs": contract.get("max_epochs")}
    if stopping := contract.get("callbacks", {}).get("EarlyStopping"):  # it counts validations
        trainer["check_val_every_n_epoch"] = stopping.get("check_val_every_n_epoch")
    data = data_arguments(contract["data"]) if contract.get("data") else {}
    source = today["data"].get("source")
    saved = checkpoint.get(VideoMattingDataModule.CHECKPOINT_HYPER_PARAMS_KEY, {}).get("source")
    if is_auto(source) and is_auto(saved):
        photographs = {"photographs": saved["init_args"]["photographs"]}
        data["source"] = source | {"init_args": source["init_args"] | photographs}
    return {
        "model": {name: model.get(name, value) for name, value in today["model"].items()},
        "data": today["data"] | data,
        "trainer": today["trainer"] | trainer,
    }


def join_seeds(settings: Namespace, given: Namespace) -> None:
    """If only one of ``seed_everything`` and ``data.seed`` is set, copy it to the other.

    Raises:
        PTQ4VMError: ``seed_everything`` is outside of the range that Lightning takes.
    """
    seed = given.get("seed_everything")
    if isinstance(seed, int) and not 0 <= seed < SEEDS:
        raise PTQ4VMError(f"Expected seed_everything from 0 to {SEEDS - 1}, got {seed}.")
    if "seed_everything" not in given:
        settings.seed_everything = settings.data.seed % SEEDS
    elif "data.seed" not in given and not isinstance(settings.seed_everything, bool):
        settings.data.seed = settings.seed_everything


def require_effect(settings: Namespace) -> None:
    """Refuse settings that Lightning would accept and then ignore.

    Raises:
        PTQ4VMError: A scheduler has no optimizer, or a value uses ``${...}`` interpolation.
    """
    if settings.get("lr_scheduler") is not None and settings.get("optimizer") is None:
        raise PTQ4VMError(
            "--lr_scheduler needs --optimizer: the phase's own optimizer has its own schedule. "
            "Give both, or neither."
        )
    for name, value in settings.items():
        if isinstance(value, str | Path) and "${" in os.path.expandvars(value):
            raise PTQ4VMError(
                f"{name} is {value}, but configurations have no interpolation. Write the value "
                "itself, or give it as an option."
            )


def optimizer_settings(settings: Namespace) -> dict[str, Any]:
    """Return the optimizer and scheduler settings that override the phase's defaults, if any."""
    names = [name for name in ("optimizer", "lr_scheduler") if settings.get(name) is not None]
    return {name: settings[name].as_dict() for name in names}

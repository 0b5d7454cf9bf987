"""Recording and finding the float model that a quantized model was made from."""

import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.probe import PROBE, Probe, require_same_network, take_probe
from ptq4vm.model_files import record_of
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.models.download import are_official
from ptq4vm.models.registry import list_models, origin_of
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.files import cache_folder, read_json, write_json

FLOAT_MODEL = "float_model"
"""Key of the float model's description in the header of a checkpoint or an exported model."""
FLOAT_WEIGHTS = "float_weights"
"""Key of the path of the float weights in the record of a fit."""


def describe_float_model(
    network: MattingModel, weights: str | Path | None, probe: Probe | None = None
) -> dict[str, Any]:
    """Return the weights path, the checksum and the output fingerprint of a float model.

    The cache notes the path, since the file of a model has only its last part.

    Args:
        network: the float model, before BatchNorm is folded.
        weights: ``official``, a file, or None for a model that was given in memory.
        probe: the model's output fingerprint, if it is already computed.
    """
    if weights == "official" and origin_of(network.name) is not None:
        weights = None  # The weights come from the user's function and may change.
    checksum = weights_checksum(network)
    if weights is not None and weights != "official":
        weights = str(Path(weights).resolve())
        with suppress(PTQ4VMError):  # without a cache, the fit's record still has the path
            write_json(_note_of(checksum), {"weights": weights})
    described = {"weights": weights, "checksum": checksum}
    probe = probe or take_probe(network)
    return described if probe is None else {**described, PROBE: probe}


def _note_of(checksum: object) -> Path:
    return cache_folder() / "float_weights" / f"{short_hash({'checksum': checksum})}.json"


def without_folder(recorded: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Keep only the file name of the weights in a description, since models get shared."""
    if recorded is None or recorded.get("weights") is None:
        return recorded
    return {**recorded, "weights": Path(recorded["weights"]).name}


def with_folder(recorded: Any, model: Path) -> Any:
    """Undo :func:`without_folder` for a model that is in the folder of its fit."""
    weights = record_of(model).get(FLOAT_WEIGHTS)
    if not isinstance(recorded, Mapping) or not isinstance(weights, str):
        return recorded
    is_there = Path(weights).name == recorded.get("weights") and Path(weights).is_file()
    return {**recorded, "weights": weights} if is_there else recorded


def without_path(recorded: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Remove the local weights path from a description, since exported models get shared."""
    if recorded is None or recorded.get("weights") == "official":
        return recorded
    return {**recorded, "weights": None}


def find_weights(name: str, recorded: Mapping[str, Any] | None, weights: str | None = None) -> str:
    """Return the float weights of a quantized model: ``official``, or a file.

    Args:
        name: registry name of the network.
        recorded: ``float_model`` of the quantized model. Without it, the official weights are
            assumed.
        weights: explicit weights, which take precedence. A warning is issued if they differ from
            the recorded weights.

    Raises:
        PTQ4VMError: The recorded weights are unknown, missing or changed, and none are given.
    """
    if name not in list_models():
        raise PTQ4VMError(
            f"The network {name!r} is unknown here. Name its function with --network my_file.make, "
            "or give the config.yaml of its fit with --config."
        )
    if not isinstance(recorded, Mapping):
        return weights or "official"
    stored = recorded.get("weights")
    if weights is not None:
        if _are_recorded(name, weights, recorded):
            _require_same_code(name, weights, recorded)
        else:
            warnings.warn(
                f"This model was quantized from {stored or 'other weights'}, not from {weights}.",
                stacklevel=2,
            )
        return weights
    candidate = str(stored or "official")
    try:
        are_same = _are_recorded(name, candidate, recorded)
    except PTQ4VMError:
        problem = "which can't be read here"
    else:
        if are_same:
            _require_same_code(name, candidate, recorded)
            return candidate
        problem = "which have changed since"
    if stored is not None and (noted := _find_noted(name, recorded)):
        _require_same_code(name, noted, recorded)
        return noted
    if stored is None and origin_of(name) is not None:
        raise PTQ4VMError(
            f"The function that makes {name} returns other weights than this model was quantized "
            "from. Give it the same arguments and files, or quantize again."
        )
    origin = "weights of its own" if stored is None else f"the weights {stored}, {problem}"
    raise PTQ4VMError(
        f"This model was quantized from {origin}. Put their file back, or name it: with "
        "--weights in `release`, `evaluate`, `adapt` and `web`, or with --model.weights in a fit. "
        "In Python, pass the float network: GACModule takes weights=network, and load_fit the "
        'option "network".'
    )


def _find_noted(name: str, recorded: Mapping[str, Any]) -> str | None:
    """Return the file from which a fit on this machine last read these weights, if it has them."""
    try:
        weights = str(read_json(_note_of(recorded.get("checksum"))).get("weights"))
        return weights if _are_recorded(name, weights, recorded) else None
    except PTQ4VMError:  # the note or the file is missing
        return None


def _require_same_code(name: str, weights: str, recorded: Mapping[str, Any]) -> None:
    if PROBE in recorded:
        require_same_network(float_network(name, weights), recorded[PROBE], "This model")


def _are_recorded(name: str, weights: str, recorded: Mapping[str, Any]) -> bool:
    # The official weights are published in several files, with and without folded BatchNorm.
    if recorded.get("weights") == "official" and are_official(weights):
        return True
    return weights_checksum(float_network(name, weights)) == recorded.get("checksum")

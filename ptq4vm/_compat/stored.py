"""Earlier formats of stored files, and their translation to the current ones.

A reader passes what it parsed through :func:`upgrade`, and sees current names only. Format 1 has
two spellings: one of the first release, and one of the second, which has the current names.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from pickle import UnpicklingError
from typing import TYPE_CHECKING, Any, Literal

from ptq4vm._compat import stored_runs
from ptq4vm._compat.names import import_current
from ptq4vm._compat.settings import current_qconfig
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.files import read_json, validate

if TYPE_CHECKING:  # exported models are read without PyTorch
    from torch import Tensor, nn

Kind = Literal["checkpoint", "fit", "graph", "results", "run", "scores", "sensitivity", "verdict"]
NUMBER = "format_version"
"""Key of the number of a file's format; files without it are of format 1."""


def latest(kind: Kind) -> int:
    """Return the number of the format to which files of a kind are translated."""
    return len(_TRANSLATIONS[kind]) + 1


def upgrade(kind: Kind, content: Mapping[str, Any], where: Path | str, **facts: Any) -> Any:
    """Return the content of a file as this version writes it.

    Content that doesn't fit the number of its format is returned unchanged: the reader's own checks
    name what is wrong.

    Args:
        kind: what the file holds.
        content: parsed content of the file.
        where: path of the file, for the error message.
        facts: what an earlier format left out and something beside the content tells, for the
            translation of this kind.

    Raises:
        PTQ4VMError: the number is that of a later format, or none.
    """
    number = content.get(NUMBER, 1)
    if type(number) is not int or number < 1:
        raise PTQ4VMError(
            f"Expected the number of a format in {where}, got {number!r}. Make the file anew."
        )
    if number > latest(kind):
        raise PTQ4VMError(
            f"Expected a file of format {latest(kind)} or earlier, got format {number} in {where}, "
            "written by a later version of ptq4vm. Update ptq4vm."
        )
    translated = content
    try:
        for translate in _TRANSLATIONS[kind][number - 1 :]:
            translated = translate(translated, **facts)
    except (AttributeError, LookupError, StopIteration, TypeError, ValueError, ZeroDivisionError):
        return content
    return {**translated, NUMBER: latest(kind)}


def read_stored(
    kind: Kind, path: Path, form: Any, expected: str, remedy: str = "Remove it.", **facts: Any
) -> Any:
    """Read a JSON file of any format, and check the type of its present content.

    Args:
        kind: what the file holds.
        path: file to read.
        form: expected type, as for :func:`ptq4vm.utils.files.validate`.
        expected: description of the content, for the error message.
        remedy: remedy for other content, for the error message.
        facts: as for :func:`upgrade`.

    Raises:
        PTQ4VMError: the file doesn't exist, isn't JSON, is of a later format or has another type.
    """
    content = upgrade(kind, read_json(path), path, **facts)
    return validate(content, form, expected, path, remedy)


def saved_framing(checkpoint: Any, key: str) -> bool:
    """Return whether a fit, by path, URL or open file, has saved the framing of its data."""
    import fsspec
    import torch

    is_open = hasattr(checkpoint, "seek")
    with nullcontext(checkpoint) if is_open else fsspec.open(str(checkpoint)) as file:
        file.seek(0)
        try:
            content = torch.load(file, map_location="cpu", weights_only=True)
        except UnpicklingError:  # it has objects of the user's, which only the user may unpickle
            warnings.warn('For a fit of version 0.2, give framing="center"', stacklevel=3)
            return True
    return "framing" in content.get(key, {})


# ---- quantized checkpoints -----------------------------------------------------------------------


def _checkpoint(header: Mapping[str, Any]) -> dict[str, Any]:
    provenance = header.get("made")
    if header["qconfig"].get("equalize"):
        # Its weights are no longer the float network's, times a known γ.
        provenance = {"phase": "equalization", "then": provenance}
    return {**header, "qconfig": current_qconfig(header["qconfig"]), "made": provenance}


def without_wrappers(
    header: Mapping[str, Any], tensors: "Mapping[str, Tensor]", network: "nn.Module"
) -> tuple[dict[str, Any], dict[str, "Tensor"]]:
    """Return a header and its tensors with today's names of layers.

    The second release's have what ``torch.compile`` and DataParallel put around a user's modules.

    Args:
        header: header of the file.
        tensors: tensors of the file, by name.
        network: float network that the header names.
    """

    def named(name: str) -> str:
        kept_parts = []
        module: Any = network
        for part in name.split("."):
            child = None if module is None else module._modules.get(part)
            if module is not None and child is None and part in ("_orig_mod", "module"):
                continue
            kept_parts.append(part)
            module = child
        return ".".join(kept_parts)

    qconfig = dict(header["qconfig"])
    qconfig["layer_bits"] = {named(key): x for key, x in qconfig["layer_bits"].items()}
    qconfig["ignored_modules"] = [named(key) for key in qconfig["ignored_modules"]]
    layers = {named(key): bits for key, bits in header["layers"].items()}
    return (
        {**header, "qconfig": qconfig, "layers": layers},
        {named(key): value for key, value in tensors.items()},
    )


def complete_tensors(
    tensors: "Mapping[str, Tensor]", initial: "Mapping[str, Tensor]", made: Any
) -> "dict[str, Tensor]":
    """Return the tensors of a quantized network with those that the first release didn't have.

    These are scales and shifts of all inputs, 1 and 0, and the γ absorbed by all weight scales, 1
    after block reconstruction. Otherwise γ isn't known, and stays missing.

    Args:
        tensors: tensors of the file, by name.
        initial: tensors of the network before it is loaded.
        made: provenance of the file.
    """
    gamma_is_known = made == {"phase": "block_reconstruction"}
    missing: dict[str, Any] = {}
    for ending in (".input_scale", ".input_shift", *([".absorbed"] if gamma_is_known else [])):
        defaults = {name: value for name, value in initial.items() if name.endswith(ending)}
        if tensors.keys().isdisjoint(defaults):
            missing |= defaults
    return with_linear_scales({**missing, **tensors}, initial)


def with_linear_scales(
    tensors: "Mapping[str, Tensor]", initial: "Mapping[str, Tensor]"
) -> "dict[str, Tensor]":
    """Return the tensors with input scales of linear layers, 1 and 0, if they are of format 2."""
    missing = {}
    for name, value in initial.items():
        if name.endswith((".input_scale", ".input_shift")) and value.dim() == 1:
            missing[name] = value.new_full(value.shape, float(name.endswith("scale")))
    return {**missing, **tensors} if tensors.keys().isdisjoint(missing) else dict(tensors)


# ---- fits ----------------------------------------------------------------------------------------


def former_contract(
    checkpoint: Any,
    now: Mapping[str, Any],
    initial: "Mapping[str, Tensor]",
    learned: Sequence[str],
    path: str | Path | None,
) -> dict[str, Any] | None:
    """Complete a checkpoint of a fit of the first release, which has no contract, in place.

    Args:
        checkpoint: Lightning's checkpoint.
        now: contract of the present fit.
        initial: tensors of the module before it loads the checkpoint.
        learned: names of its parameters that learn.
        path: of the checkpoint, if the fit is to go on; it then must have the same float weights.

    Returns:
        The contract of the present fit; None if the checkpoint is of something else.

    Raises:
        PTQ4VMError: the fit began with other weights.
    """
    try:
        names = list(checkpoint["state_dict"])
        is_quantized = any(name.endswith("_quantizer.scale") for name in names)
        if not is_quantized or any(name.endswith(".absorbed") for name in names):
            return None
        if path is not None:
            _require_weights(checkpoint["state_dict"], initial, path)
        _complete_fit(checkpoint, initial, learned)
    except (AttributeError, LookupError, RuntimeError, TypeError, ValueError):
        return None  # no fit of ours
    return dict(now)


def _require_weights(
    state: Mapping[str, Any], initial: "Mapping[str, Tensor]", path: str | Path
) -> None:
    """Check that a fit began with the weights of this module, not with equalized ones."""
    from torch import allclose

    for name, value in initial.items():
        stored = state.get(name)
        compared = name.endswith(".weight") and getattr(stored, "shape", None) == value.shape
        if compared and not allclose(stored, value.to(stored.device)):  # type: ignore[arg-type, union-attr]
            raise PTQ4VMError(
                f"Expected a fit that began with the weights of this one, got {path}, where those "
                f"of {name} are others. Begin anew, without a checkpoint; `ptq4vm test` takes it "
                "as it is."
            )
    warnings.warn(
        f"{path} is of an earlier version and doesn't say with which settings and clips it was "
        "made. The fit goes on with the present ones.",
        stacklevel=2,
    )


def _complete_fit(
    checkpoint: dict[str, Any], initial: "Mapping[str, Tensor]", learned: Sequence[str]
) -> None:
    provenance = {"phase": "block_reconstruction"}  # the module knows what the fit began with
    for key in ("state_dict", "current_model_state"):  # the latter beside averaged weights
        if key in checkpoint:
            checkpoint[key] = complete_tensors(checkpoint[key], initial, provenance)
    if checkpoint["state_dict"].pop("unused", None) is not None:
        checkpoint["optimizer_states"] = []  # of a parameter that stood in where nothing learned
    if any(".affine." in name for name in learned):
        _split_first_group(checkpoint, [name for name in learned if not name.endswith(".latent")])


def _split_first_group(checkpoint: dict[str, Any], names: Sequence[str]) -> None:
    """Divide the parameters of these names into activation scales and others, two groups today."""
    for adam in checkpoint["optimizer_states"]:
        first, *latents = adam["param_groups"]
        indices = dict(zip(names, first["params"], strict=True))
        scales = [index for name, index in indices.items() if "put_quantizer." in name]
        others = [index for index in first["params"] if index not in scales]
        adam["param_groups"] = [first | {"params": group} for group in (scales, others)] + latents
    for schedule in checkpoint["lr_schedulers"]:
        of_groups = {name: value for name, value in schedule.items() if isinstance(value, list)}
        schedule.update({name: [*value[:1], *value] for name, value in of_groups.items()})


# ---- exported graphs -----------------------------------------------------------------------------


def _graph(description: Mapping[str, Any], *, inputs: int) -> dict[str, Any]:
    """Add the signature, in which graphs differed only by the number of states."""
    if "layout" in description:
        return dict(description)
    layout = {"states": inputs - 1, "mattes": ["fgr", "pha"], "ignored": [], "batch": 1}
    layout |= {"frame_bits": 32, "short_start": False}
    # Only where a graph said so, for any target: some can't be loaded otherwise.
    return {"exact_sums": False, **description, "layout": layout}


_RVM_STATES = {"rvm_mobilenetv3": (16, 20, 40, 64), "rvm_resnet50": (16, 32, 64, 128)}


def _graph_states(description: Mapping[str, Any], *, inputs: int) -> dict[str, Any]:
    """Add channels and strides of the states, where a runtime can't tell them."""
    channels = _RVM_STATES.get(description["network"])
    if description["size"] is not None or channels is None:
        return dict(description)
    states = [[count, stride] for count, stride in zip(channels, (2, 4, 8, 16), strict=True)]
    return {"states": states, "working_multiple": 1, **description}


def _graph_masks(description: Mapping[str, Any], *, inputs: int) -> dict[str, Any]:
    """Change nothing: graphs before format 4 take no mask."""
    return dict(description)


_TRANSLATIONS: dict[Kind, tuple[Callable[..., dict[str, Any]], ...]] = {
    "checkpoint": (_checkpoint, dict),  # format 3 scales the inputs of linear layers
    "fit": (dict, dict),  # format 3 has more epochs, see retrained_fits.py
    "graph": (_graph, _graph_states, _graph_masks),
    "results": (stored_runs.results,),
    "run": (stored_runs.run_settings,),
    "scores": (stored_runs.scores,),
    "sensitivity": (stored_runs.sensitivity,),
    "verdict": (dict,),  # format 2 adds fog
}
"""For each kind of file, the translations from format 1 to 2, from 2 to 3, and so on."""


def state_shapes_by_network(
    description: Mapping[str, Any], path: Path, size: tuple[int, int]
) -> list[tuple[int, ...]]:
    """Return the shapes of the states of an exported model that doesn't describe them."""
    import torch

    network = network_of(description, path)
    src = torch.zeros(1).expand(description["layout"].batch, 3, *size)  # which takes no memory
    return [tuple(state.shape) for state in network.initial_state(src)]


def network_of(description: Mapping[str, Any], path: Path) -> Any:
    """Create the network of an exported model, with any weights."""
    arguments = {**description["arguments"], "downsample_ratio": description["downsample_ratio"]}
    return import_current("models.registry").create_described(
        description["network"], arguments, path
    )

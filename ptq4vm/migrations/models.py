"""Migrations of the header and the tensors of a quantized model.

Format 1 has two spellings: that of the first release, and that of the second, which is current.
"""

from collections.abc import Mapping
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from ptq4vm.migrations.configs import current_qconfig

if TYPE_CHECKING:
    from torch import Tensor, nn


def rename_settings(header: Mapping[str, Any]) -> dict[str, Any]:
    """Return a header of format 1 with the current names of its settings."""
    provenance = header.get("made")
    if header["qconfig"].get("equalize"):
        # Its weights are no longer the float network's, times a known γ.
        provenance = {"phase": "equalization", "then": provenance}
    return {**header, "qconfig": current_qconfig(header["qconfig"]), "made": provenance}


def drop_unused_layer_bits(header: Mapping[str, Any]) -> dict[str, Any]:
    """Keep the keys of ``layer_bits`` that name a layer. Up to format 3, others had no effect."""
    qconfig = header["qconfig"]
    named = {key: bits for key, bits in qconfig["layer_bits"].items() if key in header["layers"]}
    return {**header, "qconfig": {**qconfig, "layer_bits": named}}


def without_target(header: Mapping[str, Any]) -> dict[str, Any]:
    """Return a header of format 4, which has no target and no ranges of the layers' outputs."""
    return {**header, "target": None, "output_ranges": None}


def name_retrained_blocks(provenance: Mapping[str, Any], network: Any) -> list[str]:
    """Return the retrained blocks of a model, from its provenance.

    Version 0.4 stored only True, and meant the encoder. Later fits of GAC passed that on.
    """
    stored = provenance.get("retrained_blocks") or provenance.get("retrained") or []
    if stored is not True:
        return list(stored)
    encoder = takewhile(lambda block: block.state is None, network.blocks())
    return [block.name for block in encoder]


def without_wrappers(
    header: Mapping[str, Any], tensors: Mapping[str, Tensor], network: nn.Module
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return a header and its tensors with the current names of layers.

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
    tensors: Mapping[str, Tensor], initial: Mapping[str, Tensor], provenance: Any = None
) -> dict[str, Tensor]:
    """Return the tensors of a quantized network with those that earlier formats didn't have.

    The first release lacks the scales and shifts of all inputs, 1 and 0, and format 2 lacks those
    of linear layers. The first release also lacks the γ that the weight scales have absorbed. It is
    1 after block reconstruction. Otherwise it isn't known, and stays missing.

    Args:
        tensors: tensors of the file, by name.
        initial: tensors of the network before it is loaded.
        provenance: provenance of the file.
    """
    inputs = {}
    for name, value in initial.items():
        if name.endswith((".input_scale", ".input_shift")):
            inputs[name] = value.new_full(value.shape, float(name.endswith("scale")))
    groups = [inputs, {name: value for name, value in inputs.items() if value.dim() == 1}]
    if provenance == {"phase": "block_reconstruction"}:
        groups.append({name: x for name, x in initial.items() if name.endswith(".absorbed")})
    complete = dict(tensors)
    for group in groups:
        if tensors.keys().isdisjoint(group):  # a file that lacks only some of them is damaged
            complete |= group
    return complete


def upgrade_state(state: Mapping[str, Tensor], initial: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the state of a phase in a Lightning checkpoint, with the tensors that it has now."""
    state = {name: value for name, value in state.items() if name != "unused"}  # a stand-in
    return complete_tensors(state, initial, {"phase": "block_reconstruction"})

"""States of the first exported models, whose files don't describe them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any


def state_shapes_by_network(
    description: Mapping[str, Any], path: Path, size: tuple[int, int]
) -> list[tuple[int, ...]]:
    """Return the shapes of the states of an exported model, by creating its network in PyTorch."""
    import torch

    from ptq4vm.models.registry import create_described

    arguments = {**description["arguments"], "downsample_ratio": description["downsample_ratio"]}
    network = create_described(description["network"], arguments, path)
    src = torch.zeros(1).expand(description["layout"].batch, 3, *size)  # which takes no memory
    return [tuple(state.shape) for state in network.initial_state(src)]

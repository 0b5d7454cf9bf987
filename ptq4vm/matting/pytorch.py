"""This package's only entry point to PyTorch, for GPUs and for models without an export."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ptq4vm.errors import ModelError


def open_in_pytorch(model: Any, **options: Any) -> Any:
    """Return the backend for a model that has no exported file; see :func:`open_model`.

    Raises:
        ModelError: PyTorch isn't installed.
    """
    try:
        from ptq4vm.deploy.backends import open_backend
    except ModuleNotFoundError as error:
        raise ModelError(
            f"{model} isn't an exported model, and {error.name} isn't installed, which would open "
            "it. Name a file such as RUN/w8a8/model.onnx, or install all of ptq4vm."
        ) from error
    return open_backend(model, **options)


def state_shapes_by_network(
    description: Mapping[str, Any], path: Path, size: tuple[int, int]
) -> list[tuple[int, ...]]:
    """Return the shapes of the states of an exported model that doesn't describe them."""
    from ptq4vm.deploy.backends import list_state_shapes

    return list_state_shapes(description, path, size)

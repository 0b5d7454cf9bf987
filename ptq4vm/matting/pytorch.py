"""This package's only entry point to PyTorch, for GPUs and for models without an export."""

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

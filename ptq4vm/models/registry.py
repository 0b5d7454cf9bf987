"""Model registry."""

import copy
import difflib
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.model_files import refuse_slim
from ptq4vm.models.base import MattingModel
from ptq4vm.models.download import WEIGHTS, Report, fetch_weights
from ptq4vm.models.weights import load_weights
from ptq4vm.settings.choices import Choice
from ptq4vm.utils.annotations import user_signature

_FACTORIES: dict[str, Callable[..., MattingModel]] = {}
_TRAINED: dict[str, tuple[MattingModel, Choice]] = {}
"""Networks that a function of the user has returned with their weights, and that function."""
_CUSTOM_NETWORK = (
    "For a network of your own, give --network my_file.make, a function that returns it by "
    "from_module (docs/your-network.md), or register it first."
)


def register_model[Factory: Callable[..., MattingModel]](name: str) -> Callable[[Factory], Factory]:
    """Return a decorator that registers a model factory for :func:`create_model`.

    The decorated class or function must return a :class:`MattingModel`. It replaces an earlier
    definition from the same module or notebook, so a cell can run again.

    Raises:
        PTQ4VMError: The name is built in, or another module has registered it.
    """
    if name in _FACTORIES and _is_built_in(name):
        raise _taken(name)

    def register(factory: Factory) -> Factory:
        if _has_factory(name) and _FACTORIES[name].__module__ != factory.__module__:
            raise _taken(name)
        _FACTORIES[name] = factory
        _TRAINED.pop(name, None)
        return factory

    return register


def _has_factory(name: str) -> bool:
    """Return whether a name is registered, other than by :func:`register_copies`."""
    return name in _FACTORIES and getattr(_FACTORIES[name], "func", None) is not _copied


def _taken(name: str) -> PTQ4VMError:
    return PTQ4VMError(f"The model name {name!r} is taken. Choose another.")


def _copied(network: MattingModel, downsample_ratio: float = 1.0) -> MattingModel:
    network = copy.deepcopy(network)
    network.downsample_ratio = downsample_ratio
    return network


def register_copies(network: MattingModel) -> None:
    """Register a network in memory under its name; :func:`create_model` copies it.

    Another one that was registered so under the same name is replaced.

    Raises:
        PTQ4VMError: The name is registered otherwise.
    """
    if _has_factory(network.name):
        raise _taken(network.name)
    register_model(network.name)(partial(_copied, network))


def register_trained(network: MattingModel, origin: Choice) -> None:
    """Let :func:`float_network` return copies of this network, whose weights are the default.

    Raises:
        PTQ4VMError: It has the name of a built-in network.
    """
    if network.name not in _FACTORIES:
        register_copies(network)
    elif _is_built_in(network.name):
        raise PTQ4VMError(
            f"{network.name} is built in. Name it as the network, and give its file as weights."
        )
    _TRAINED[network.name] = network, origin


def origin_of(name: str) -> Choice | None:
    """Return the user's function that has returned a trained network; None for other networks."""
    return _TRAINED[name][1] if name in _TRAINED else None


def list_models() -> tuple[str, ...]:
    """Return the registered names, sorted."""
    return tuple(sorted(_FACTORIES))


def callers_models() -> tuple[str, ...]:
    """Return the names that the caller registered, which another interpreter doesn't know."""
    return tuple(name for name in list_models() if not _is_built_in(name))


def _is_built_in(name: str) -> bool:
    factory = _FACTORIES[name]
    return factory.__module__.startswith("ptq4vm.") and getattr(factory, "__name__", None) == name


def create_model(
    name: str, weights: str | Path | None = None, *, report: Report | None = None, **kwargs: Any
) -> MattingModel:
    """Create a network in eval mode with frozen parameters, ready for quantization.

    Args:
        name: One of :func:`list_models`.
        weights: None for random weights, ``official`` for the published ones (downloaded if not
            cached), or a weights file.
        report: Callback that receives one line of text per download message.
        kwargs: Arguments of the network, e.g. ``downsample_ratio``.

    Raises:
        PTQ4VMError: The name or an argument is unknown, or the weights are unavailable or do not
            fit.

    Example:
        >>> import torch
        >>> from ptq4vm.models import create_model
        >>> network = create_model("rvm_mobilenetv3", downsample_ratio=0.5)  # random weights
        >>> src = torch.rand(1, 3, 64, 96)
        >>> state = network.initial_state(src)
        >>> len(state), tuple(state[0].shape)
        (4, (1, 16, 16, 24))
        >>> tuple(network.forward_frame(src, state).pha.shape)
        (1, 1, 64, 96)
    """
    if name not in _FACTORIES:
        close = difflib.get_close_matches(name, _FACTORIES, n=1, cutoff=0.7)
        hint = f"Did you mean {close[0]}?" if close else _CUSTOM_NETWORK
        raise PTQ4VMError(f"Unknown model {name!r}. Available: {', '.join(list_models())}. {hint}")
    factory = _FACTORIES[name]
    try:
        # Before the call, so that a TypeError inside the factory isn't taken for a wrong name.
        user_signature(factory).bind(**kwargs)
    except TypeError as error:
        raise PTQ4VMError(
            f"{name} can't be created with the arguments {', '.join(kwargs)}: {error}. Correct the "
            "argument."
        ) from error
    network = factory(**kwargs)
    if weights == "official":
        try:
            weights = fetch_weights(name, report=report)
        except PTQ4VMError:
            if name in WEIGHTS:
                raise
            # That error offers the weights of other networks, which this one can't load.
            raise PTQ4VMError(
                f"{name!r} has no published weights. Name the file of its weights: with "
                "--model.weights in a fit and in `quantize`, or as the model in `matte` and "
                "`export`. In Python, pass `weights` or the network itself."
            ) from None
    if weights is not None:
        load_weights(network, weights)
    return network.eval().requires_grad_(False)


_OURS = frozenset(inspect.signature(create_model).parameters) - {"kwargs"}
"""Arguments of :func:`create_model` itself; these may name files and callables."""


def create_described(name: str, arguments: Mapping[str, Any], where: Path) -> MattingModel:
    """Create the network that a file describes, with random weights.

    Args:
        name: Registry name from the file.
        arguments: Arguments from the file.
        where: Path of the file, for error messages.

    Raises:
        PTQ4VMError: The network or an argument is unknown, or :func:`require_own` rejects one.
    """
    require_own(arguments, where)
    return create_model(name, **arguments)


def require_own(arguments: Mapping[str, Any], where: Path) -> None:
    """Check that arguments from a file belong to the network and contain no path.

    Raises:
        PTQ4VMError: An argument is one of :func:`create_model` itself, or its value is an absolute
            path, a path with ``..``, or a URL.
    """
    for key, value in arguments.items():
        if key in _OURS:
            raise PTQ4VMError(
                f"{where} sets {key!r}, which isn't an argument of the network itself. Create the "
                "file again."
            )
        if isinstance(value, str) and (
            Path(value).is_absolute() or ".." in Path(value).parts or "://" in value
        ):
            raise PTQ4VMError(
                f"{where} has a path among the arguments of the network, {key}={value!r}, which "
                "isn't allowed. Create the file again."
            )


def float_network(
    network: str | MattingModel, weights: str | Path = "official", downsample_ratio: float = 1.0
) -> MattingModel:
    """Return the float network, made from its name unless it is given in memory.

    A network of another precision is copied to float32, in which calibration computes.

    Args:
        network: registry name, or a network.
        weights: ``official``, or a file of float weights; only with a name.
        downsample_ratio: fraction of the frame's size at which the network's body works; only with
            a name.

    Raises:
        PTQ4VMError: A network in memory is quantized, isn't of a registered name, or is given with
            ``weights`` or ``downsample_ratio``; or as for :func:`create_model`.
    """
    if weights is None:
        raise PTQ4VMError(
            "Expected weights to be official or a file, got None. Leave it out for the official "
            "ones."
        )
    if isinstance(network, str) and network in _TRAINED:
        trained = _copied(float_network(_TRAINED[network][0]), downsample_ratio)
        if weights != "official":
            load_weights(trained, weights)
        return trained.eval().requires_grad_(False)
    if isinstance(network, str):
        refuse_slim(Path(weights))
        return create_model(network, weights=weights, downsample_ratio=downsample_ratio)
    if not isinstance(network, MattingModel):
        raise PTQ4VMError(
            f"Expected a name or a MattingModel as the network, got {type(network).__name__}. Wrap "
            "a PyTorch module with ptq4vm.models.from_module; see docs/your-network.md."
        )
    if (weights, downsample_ratio) != ("official", 1.0):
        raise PTQ4VMError(
            f"A network in memory has its own weights and downsample_ratio, so weights {weights} "
            f"and downsample_ratio {downsample_ratio:g} can't be applied. Leave them out."
        )
    if network.qconfig is not None:
        raise PTQ4VMError(
            f"{network.name} is quantized already. Use the float network that it was made from."
        )
    if network.name not in list_models():
        raise PTQ4VMError(
            f"{network.name!r} isn't registered, so its checkpoints couldn't be loaded. Decorate "
            f"its class with register_model, or choose one of {', '.join(list_models())}."
        )
    tensors = network.state_dict().values()
    if any(tensor.is_floating_point() and tensor.dtype != torch.float32 for tensor in tensors):
        return copy.deepcopy(network).float()
    return network

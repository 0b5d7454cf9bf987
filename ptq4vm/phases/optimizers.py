"""Optimizers of the phases, their parameter groups and learning rates."""

import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import lightning.pytorch as L
import torch
from torch import Tensor, nn

from ptq4vm.graph.replay import Replayed
from ptq4vm.phases.losses import cosine
from ptq4vm.quantizers import (
    LearnedScaleFakeQuantize,
    NearestRounding,
    QuantizedLayer,
    find_rounding,
)
from ptq4vm.settings.phases import ReconstructionSettings
from ptq4vm.utils.progress import print_notes

_MOMENTUM = 0.9
_ITERATIONS = 5
_QUINTIC = (3.4445, -4.775, 2.0315)
"""Published Newton-Schulz coefficients, which drive the singular values close to 1."""


def learned_roundings(layers: Iterable[QuantizedLayer]) -> list[nn.Parameter]:
    """Return the rounding parameters: AdaRound's V, or the learned integer weights."""
    parameters: list[nn.Parameter] = []
    for layer in layers:
        parameters.extend(layer.weight_quantizer.rounding.parameters())
    return parameters


def range_quantizers(layers: Iterable[QuantizedLayer]) -> list[LearnedScaleFakeQuantize]:
    """Return the quantizers of the layers' inputs and outputs."""
    return [quantizer for layer in layers for quantizer in layer.activation_quantizers]


def learned_affine(layers: Iterable[QuantizedLayer]) -> list[nn.Parameter]:
    """Return γ and β."""
    parameters: list[nn.Parameter] = []
    for layer in layers:
        if layer.affine is not None:
            parameters.extend(layer.affine.parameters())
    return parameters


@torch.no_grad()
def has_moved_weights(layers: Iterable[QuantizedLayer]) -> bool:
    """Return whether training changed any integer weight from its initial value."""
    moved = []
    for layer in layers:
        quantizer = layer.weight_quantizer
        initial = NearestRounding().codes(layer.weight, quantizer.grid)
        moved.append((quantizer.codes(layer.weight) != initial).any())
    return bool(torch.stack(moved).any())


def report_unchanged_weights(trainer: L.Trainer, name: str, rate: float) -> None:
    """Say that a learning rate has had no effect, so that nobody tunes it in vain."""
    if not trainer.fast_dev_run and rate > 0:  # type: ignore[attr-defined]
        effect = f"{name} {rate:g} had no effect; that takes a higher rate or more steps"
        print_notes([f"weights     the steps changed no integer weight, so {effect}"])


def make_optimizer(
    layers: Iterable[QuantizedLayer],
    settings: ReconstructionSettings,
    retrained: Sequence[dict[str, Any]] = (),
    replay: bool = False,
) -> torch.optim.Adam:
    """Return Adam for these layers, with the groups ``rounding``, ``affine`` and ``scales``.

    Any ``retrained`` groups are appended, and the optimizer is then a :class:`MuonAdam` with
    this ``replay``.
    """
    layers = list(layers)
    groups = [
        {"params": learned_roundings(layers), "lr": settings.rounding_lr, "name": "rounding"},
        {"params": learned_affine(layers), "lr": settings.affine_lr, "name": "affine"},
    ]
    if settings.learn_scales:
        quantizers = range_quantizers(layers)
        groups += scale_groups(quantizers, settings.scale_lr, absolute=settings.absolute_scales)
    groups = [group for group in (*groups, *retrained) if group["params"]]
    if retrained:
        return MuonAdam(groups, replay=replay, fused=True)
    return torch.optim.Adam(groups, fused=True)


def complete_optimizer_(optimizer: torch.optim.Optimizer, retrained: list[dict[str, Any]]) -> None:
    """Add missing retraining groups to a custom optimizer, and warn that it replaces Muon."""
    if isinstance(optimizer, MuonAdam):
        return
    warnings.warn(
        f"Your optimizer {type(optimizer).__name__} also replaces Muon, with which the retrained "
        "blocks are tuned. To solve these blocks instead, set retrain_factor to 0.",
        stacklevel=1,
    )
    known = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    for group in retrained:
        if known.isdisjoint(group["params"]):
            optimizer.add_param_group({name: group[name] for name in ("params", "name", "lr")})


def forget_parameters_(
    optimizers: Sequence[torch.optim.Optimizer], finished: Iterable[nn.Module]
) -> None:
    """Remove the optimizer state of finished modules, to keep it out of checkpoints."""
    for parameter in nn.ModuleList(finished).parameters():
        for optimizer in optimizers:
            optimizer.state.pop(parameter, None)


def scale_groups(
    quantizers: Sequence[LearnedScaleFakeQuantize], lr: float, *, absolute: bool
) -> list[dict[str, Any]]:
    """Return Adam's parameter groups for activation quantizers, named ``scales``.

    Args:
        quantizers: activation quantizers. With ``absolute``, either their ranges must be set or
            :func:`set_learning_rates` must be called before every step.
        lr: learning rate of log scales and zero points.
        absolute: ``lr`` applies to the scales instead of their logarithms. An Adam step of ``lr``
            in a scale s is a step of ``lr`` / s in log s, so each scale gets its own group.
    """
    groups: list[dict[str, Any]] = [{"params": [], "lr": lr, "name": "scales"}]
    for quantizer in quantizers:
        for parameter in quantizer.parameters():
            if not parameter.requires_grad:
                continue
            if absolute and parameter is quantizer.log_scale:
                scale_lr = lr * float(_inverse_scale(parameter))
                name = f"scale/{len(groups)}"  # LearningRateMonitor needs unique names
                groups.append({"params": [parameter], "lr": scale_lr, "name": name})
            else:
                groups[0]["params"].append(parameter)
    return groups


def _inverse_scale(log_scale: Tensor) -> Tensor:
    """Return 1 / scale, the factor that converts a scale's learning rate to log space.

    Published rates assume per-tensor quantization, so the largest scale is used. The tiny scale of
    an almost constant channel would make the rate far too high for the other channels.
    """
    return log_scale.detach().max().neg().exp()


def set_learning_rates(
    optimizer: torch.optim.Optimizer,
    layers: Sequence[QuantizedLayer],
    settings: ReconstructionSettings,
    progress: float,
) -> None:
    """Apply cosine decay to a block's learning rates; some roundings keep a constant rate.

    Args:
        optimizer: optimizer from :func:`make_optimizer`.
        layers: the block's layers.
        settings: settings of the reconstruction.
        progress: fraction of the steps that are done.
    """
    rates = {"affine": settings.affine_lr, "scales": settings.scale_lr, "scale": settings.scale_lr}
    if find_rounding(settings.rounding)[0].decays:
        rates["rounding"] = settings.rounding_lr
    log_scale_ids = {id(quantizer.log_scale) for quantizer in range_quantizers(layers)}
    absolute = []
    for group in optimizer.param_groups:
        name, _, _ = str(group.get("name")).partition("/")
        if name in rates:
            group["lr"] = rates[name] * cosine(progress)
        # Reading a scale syncs the device, so skip other blocks' scales, which have no gradient.
        if name == "scale" and id(group["params"][0]) in log_scale_ids:
            absolute.append(group)
    if absolute:
        factors = torch.stack([_inverse_scale(group["params"][0]) for group in absolute])
        for group, factor in zip(absolute, factors.tolist(), strict=True):
            group["lr"] *= factor


class Muon(torch.optim.Optimizer):
    """Muon (Jordan et al., 2024) for convolutions: momentum, orthogonalized for each tensor.

    The inputs of a convolution are strongly correlated, so a few directions dominate its gradient,
    and Adam learns the others slowly. ``torch.optim.Muon`` takes only matrices. Steps have a root
    mean square of about each group's ``lr``.
    """

    def __init__(self, groups: Iterable[dict[str, Any]]) -> None:
        super().__init__(groups, defaults={})

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step; return the loss of the closure."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        _step_muon(self.param_groups, self.state, _directions)
        return loss


class MuonAdam(torch.optim.Adam):
    """Adam that takes a :class:`Muon` step instead for parameter groups marked ``muon``.

    With two optimizers, Lightning would neither clip nor accumulate gradients.

    Args:
        groups: parameter groups.
        replay: replay the orthogonalization as a CUDA graph.
        options: as for Adam.
    """

    def __init__(self, groups: Iterable[Any], replay: bool = False, **options: Any) -> None:
        super().__init__(groups, **options)
        self._directions = Replayed(_directions, enabled=replay)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step; return the loss of the closure."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        groups = [group for group in self.param_groups if group.get("muon")]
        _step_muon(groups, self.state, self._directions)
        for group in groups:
            for parameter in group["params"]:
                parameter.grad = None  # Adam skips parameters without a gradient
        super().step()
        return loss


def _step_muon(
    groups: Iterable[dict[str, Any]],
    states: dict[Tensor, Any],
    find_directions: Callable[[Sequence[Tensor]], list[Tensor]],
) -> None:
    for group in groups:
        parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
        if not parameters:
            continue
        for parameter in parameters:
            if not states[parameter]:  # Adam's load_state_dict requires a "step" entry
                states[parameter].update(momentum=torch.zeros_like(parameter), step=torch.zeros(()))
        gradients = [parameter.grad for parameter in parameters]
        momenta = [states[parameter]["momentum"] for parameter in parameters]
        torch._foreach_lerp_(momenta, gradients, 1 - _MOMENTUM)
        nesterov = torch._foreach_lerp(gradients, momenta, _MOMENTUM)
        torch._foreach_sub_(parameters, find_directions(nesterov), alpha=group["lr"])


def _directions(updates: Sequence[Tensor]) -> list[Tensor]:
    """Return each update orthogonalized, with a root mean square of about 1."""
    directions = []
    for update in updates:
        rows = len(update) if update.dim() > 1 else 1
        direction = orthogonalize(update.reshape(rows, -1))
        directions.append(direction.view(update.shape) * max(direction.shape) ** 0.5)
    return directions


def orthogonalize(matrix: Tensor) -> Tensor:
    """Push the singular values towards 1 by Newton-Schulz iteration; tiny ones stay small."""
    if len(matrix) > matrix.shape[1]:  # the transpose has a smaller Gram matrix
        return orthogonalize(matrix.T).T.contiguous()
    linear, cubic, quintic = _QUINTIC
    x = matrix / (matrix.norm() + 1e-12)
    for _ in range(_ITERATIONS):
        square = x @ x.T
        polynomial = torch.addmm(square, square, square, beta=cubic, alpha=quintic)
        x = torch.addmm(x, polynomial, x, beta=linear)
    return x

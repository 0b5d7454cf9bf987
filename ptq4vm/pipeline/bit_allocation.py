"""Mixed-precision bit allocation within a budget of bit operations."""

from collections.abc import Sequence

import numpy as np
from scipy.optimize import Bounds, LinearConstraint, milp

from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.sensitivity import BASE_BITS, Sensitivity, combined_errors
from ptq4vm.quantizers import canonical_bits, parse_bits

CANDIDATE_BITS = ("W3A4", "W4A8", "W8A8")


def choose_bits(
    sensitivity: Sensitivity,
    base: str = BASE_BITS,
    candidates: Sequence[str] = CANDIDATE_BITS,
    budget: float = 0.0,
) -> dict[str, str]:
    """Choose the bits of each layer that minimize the sum of the layers' errors.

    This solves an integer program. Each layer gets the base bits or one of the candidates, and its
    error comes from :func:`combined_errors`. The total bit operations, Σ MACs × weight bits ×
    activation bits, may exceed the total at the base bits by at most ``budget``. Layers with fewer
    bits thus pay for layers with more. Layers with fixed bits keep them. The objective assumes that
    the errors of single layers add up.

    Args:
        sensitivity: measured layers.
        base: bits of the layers that are not changed.
        candidates: other bits to choose from.
        budget: extra bit operations, as a fraction of the total at the base bits. The total
            includes the fixed layers.

    Returns:
        Bits by layer name, without layers at the base bits and without fixed layers.

    Raises:
        PTQ4VMError: invalid bits, a negative budget, or bits without measurements.
    """
    base = canonical_bits(base)
    options = [base]
    for bits in map(canonical_bits, candidates):
        if bits != base:
            options.append(bits)
    if not budget >= 0:
        raise PTQ4VMError(f"Expected a budget of at least 0, got {budget}.")
    free_layers = [layer for layer in sensitivity.layers if layer.fixed is None]
    if not free_layers or len(options) == 1:
        return {}

    errors = combined_errors(free_layers, options, base)
    macs = np.array([layer.macs for layer in free_layers], dtype=float)
    products = np.array([_product(bits) for bits in options])
    added_operations = macs[:, None] * (products - _product(base))
    total_operations = sum(
        layer.macs * _product(layer.fixed or base) for layer in sensitivity.layers
    )
    scale = 1e4 / total_operations  # the solver's tolerance is absolute
    choices = _solve(errors, load=added_operations * scale, limit=budget * total_operations * scale)

    changed = {}
    for layer, choice in zip(free_layers, choices, strict=True):
        if options[choice] != base:
            changed[layer.name] = options[choice]
    return changed


def _solve(errors: np.ndarray, load: np.ndarray, limit: float) -> np.ndarray:
    """Choose one option per layer to minimize the total error, within a limit on total load.

    Args:
        errors: (layers, options).
        load: (layers, options).
        limit: maximum sum of the chosen loads.

    Returns:
        Indices of the options, (layers,).
    """
    # There is one binary variable per layer and option. The variables of each layer sum to 1.
    choices_per_layer = np.kron(np.eye(len(errors)), np.ones(errors.shape[1]))
    solution = milp(
        errors.ravel(),
        integrality=np.ones(errors.size),
        bounds=Bounds(0, 1),
        constraints=[
            LinearConstraint(choices_per_layer, 1, 1),
            LinearConstraint(load.ravel()[None], -np.inf, limit),
        ],
        # Presolve is no faster here, and some HiGHS releases print to the terminal after it.
        options={"mip_rel_gap": 0.0, "presolve": False},
    )
    if solution.x is None:
        raise RuntimeError(f"the integer program was not solved: {solution.message}")
    return solution.x.reshape(errors.shape).argmax(1)


def _product(bits: str) -> int:
    # Bit operations of one multiply-accumulate.
    weight_bits, activation_bits = parse_bits(bits)
    return weight_bits * activation_bits

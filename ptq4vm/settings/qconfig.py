"""Quantization configuration as frozen, self-validating dataclasses."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any, Literal, Self, get_args

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.choices import Choice, require_choice
from ptq4vm.utils.values import use_builtin_fields_

Grid = Literal["affine", "unsigned", "symmetric"]
Granularity = Literal["per_tensor", "per_channel"]
RangeMethod = Literal["minmax", "percentile", "mse"]
Placement = Literal["deploy", "full", "paper"]
WeightRange = Literal["auto", "full", "safe"]


@dataclass(frozen=True)
class QuantSpec:
    """Quantization scheme of one tensor."""

    bits: int
    grid: Grid = "affine"
    granularity: Granularity = "per_tensor"
    range_method: Choice = "mse"
    fits_pairs: bool = False
    """Limit the weights so that a sum of two products with 8-bit activations fits 16 bits."""

    def __post_init__(self) -> None:
        if not 2 <= self.bits <= 8:
            raise PTQ4VMError(
                f"Expected 2 to 8 bits, got {self.bits}. Choose e.g. W8A8, W4A8 or W4A4."
            )
        require_choices(self, grid=Grid, granularity=Granularity)
        require_choice("range_method", self.range_method, get_args(RangeMethod))

    @property
    def quant_min(self) -> int:
        """Lowest code."""
        return -(2 ** (self.bits - 1)) if self.grid == "symmetric" else 0

    @property
    def quant_max(self) -> int:
        """Highest code."""
        return 2 ** (self.bits - 1) - 1 if self.grid == "symmetric" else 2**self.bits - 1


@dataclass(frozen=True)
class QConfig:
    """Quantization configuration of a network.

    Args:
        bits: ``W<weight bits>A<activation bits>``, e.g. W8A8, W4A8, W4A4.
        placement: Positions of the activation quantizers. ``deploy`` quantizes inputs and weights
            of convolutions and linear layers, and suits every runtime: exports add the output
            grids that some need. ``full`` calibrates them too, with one scale for all channels.
            ``paper`` quantizes weights and the output of each layer's activation function, much
            like the published code; docs/method.md lists the differences.
        first_last_bits: Bits of weights and activations of the first and the last executed layer.
        weight_grid: Grid of weights below 8 bits. A fit warns if it has no effect.
            ``auto`` is symmetric, unless BIQ solves weights of fewer than 8 bits and chooses.
            ``affine`` fits best, and code minus zero point still fits the int8 that runtimes
            multiply. 8-bit weights are always symmetric, as runtimes require.
        weight_granularity: One weight scale for each output channel, or one for all.
        weight_range: Integer kernels add two products in 16 bits on CPUs without VNNI. ``safe``
            widens the scales of 8-bit weights so that these sums fit; with ``full``, they may
            saturate. ``auto`` is ``safe`` for the CPU runtimes, else ``full``.
        activation_grid: Grid of the activations. ``affine`` fits every tensor, and becomes unsigned
            for non-negative data. ``unsigned`` is refused if any activation is negative.
        depthwise_granularity: Quantize the input of depthwise convolutions per tensor or per
            channel. Channels don't mix, so per-channel scales fold into the weight scales. With
            one scale, ``scale_inputs`` of block reconstruction equalizes the channel ranges.
            ``auto`` is per channel if the target supports it, as the CPU runtimes do.
        range_method: Range calibration method: minmax, percentile, mse, or the path of a custom
            class; see :class:`RangeFinder`.
        ignored_modules: Dotted names of submodules that stay float in calibration. In a command,
            ``ignored_modules+ NAME`` adds a name. BIQ adds its ``float_layers``. RVM's refiner
            runs only at downsample_ratio < 1. Calibration measures its ranges, and exports for
            OpenVINO and ONNX Runtime make its layers integer.
        small_layers: Keep the smallest layers at 8-bit weights, up to this fraction of all weights.
            These layers cause much of the error at 4 bits, and take little space.
        layer_bits: Bits by the name of a layer or a parent module, or by a glob pattern:
            ``{"decoder": "W8A8", "*.gru": "W6A8"}``. They override ``bits``, ``first_last_bits``
            and ``small_layers``. If several keys match a layer, the key that matches the fewest
            layers wins. A key that matches no quantized layer is an error.

    Raises:
        PTQ4VMError: A value is invalid, or the placement doesn't support the granularity.

    Example:
        >>> from ptq4vm import QConfig
        >>> qconfig = QConfig("W4A8", weight_grid="affine", layer_bits={"project_mat.conv": "W8A8"})
        >>> qconfig.bits, qconfig.first_last_bits
        ('W4A8', 8)
    """

    bits: str = "W8A8"
    placement: Placement = "deploy"
    first_last_bits: int = 8
    weight_grid: Grid | Literal["auto"] = "auto"
    weight_granularity: Granularity = "per_channel"
    weight_range: WeightRange = "auto"
    activation_grid: Grid = "affine"
    depthwise_granularity: Granularity | Literal["auto"] = "auto"
    range_method: Choice = "mse"
    ignored_modules: Sequence[str] = field(default_factory=lambda: ["refiner"])
    small_layers: float = 0.0
    layer_bits: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        use_builtin_fields_(self)
        require_choices(self, placement=Placement, weight_range=WeightRange)
        if not 0.0 <= self.small_layers < 1.0:
            raise PTQ4VMError(
                "Expected small_layers to be a share from 0 to below 1, got "
                f"{self.small_layers!r}. Try 0.05."
            )
        if self.placement != "deploy" and self.depthwise_granularity == "per_channel":
            raise PTQ4VMError(
                "depthwise_granularity per_channel needs placement deploy, because placement "
                f"{self.placement} quantizes outputs. Change one of them."
            )
        if isinstance(self.ignored_modules, str) or not isinstance(self.layer_bits, Mapping):
            raise PTQ4VMError(
                "Expected ignored_modules to be a list and layer_bits to map names to bits, got "
                f"{self.ignored_modules!r} and {self.layer_bits!r}. Correct them."
            )
        # The parser appends only to a list. The dataclass is frozen.
        object.__setattr__(self, "ignored_modules", list(self.ignored_modules))
        # Building the specs validates the bit widths.
        for key, bits in self.layer_bits.items():
            if 32 in parse_bits(bits):
                raise PTQ4VMError(
                    f"layer_bits can't give {key} the bits {bits}. To keep it in float, add it to "
                    "ignored_modules."
                )
        for bits in self._all_bits():
            self._specs(bits)

    def _all_bits(self) -> tuple[str, ...]:
        edge = f"W{self.first_last_bits}A{self.first_last_bits}"
        return (self.bits, edge, *self.layer_bits.values())

    @property
    def uses_weight_grid(self) -> bool:
        """True if any weights have fewer than 8 bits."""
        return any(parse_bits(bits)[0] < 8 for bits in self._all_bits())

    @property
    def fewest_activation_bits(self) -> int:
        """Fewest bits of any activation."""
        return min(parse_bits(bits)[1] for bits in self._all_bits())

    def require_used(self) -> None:
        """Check that ``weight_grid`` has an effect if it is set.

        Raises:
            PTQ4VMError: ``weight_grid`` is given, and all weights have 8 bits.
        """
        if self.weight_grid not in ("auto", "symmetric") and not self.uses_weight_grid:
            raise PTQ4VMError(
                f"weight_grid {self.weight_grid} has no effect on 8-bit weights, which are always "
                "symmetric. Leave it out, or choose bits such as W4A8."
            )

    def chosen(self, weight_grid: Grid = "symmetric") -> Self:
        """Return the configuration with these values for the settings that are left out."""
        grid = weight_grid if self.weight_grid == "auto" else self.weight_grid
        depthwise = self.depthwise_granularity.replace("auto", "per_tensor")
        return replace(self, weight_grid=grid, depthwise_granularity=depthwise)  # type: ignore[arg-type]

    def used(self) -> Self:
        """Return the configuration as a model has it: nothing is left out, and no grid unused."""
        return (self if self.uses_weight_grid else replace(self, weight_grid="auto")).chosen()

    def _specs(self, bits: str, *, depthwise: bool = False) -> tuple[QuantSpec, QuantSpec]:
        weight_bits, activation_bits = parse_bits(bits)
        safe = self.weight_range == "safe"
        # Runtimes multiply weights as int8, so 8-bit weights can't have a zero point. With the safe
        # range, 7-bit weights can't either, since pairs of products could saturate.
        most_bits_with_zero_point = 6 if safe else 7
        grid = self.weight_grid if weight_bits <= most_bits_with_zero_point else "auto"
        granularity = self.depthwise_granularity if depthwise else "auto"
        weight_spec = QuantSpec(
            bits=weight_bits,
            grid="symmetric" if grid == "auto" else grid,
            granularity=self.weight_granularity,
            range_method=self.range_method,
            fits_pairs=safe and weight_bits == 8 and not depthwise,
        )
        activation_spec = QuantSpec(
            bits=activation_bits,
            grid=self.activation_grid,
            granularity="per_tensor" if granularity == "auto" else granularity,
            range_method=self.range_method,
        )
        return weight_spec, activation_spec

    def specs(
        self, layer: str, *, edge: bool, depthwise: bool = False
    ) -> tuple[QuantSpec, QuantSpec]:
        """Return the weight spec and the activation spec of a layer.

        Parents and patterns in ``layer_bits`` must be resolved first, by :meth:`bits_by_layer`.

        Args:
            layer: Dotted name of the layer.
            edge: True for the first and the last executed layer.
            depthwise: True for a depthwise convolution.
        """
        default = f"W{self.first_last_bits}A{self.first_last_bits}" if edge else self.bits
        return self._specs(self.layer_bits.get(layer, default), depthwise=depthwise)

    def bits_by_layer(self, layers: Collection[str]) -> dict[str, str]:
        """Resolve ``layer_bits``: return the bits of each layer that a key matches.

        Args:
            layers: Names of all quantized layers.

        Raises:
            PTQ4VMError: A key matches no layer, or equally specific keys disagree on a layer.
        """
        keys_by_layer: dict[str, list[str]] = {}
        ranks = {}
        for key in self.layer_bits:
            matched = [layer for layer in layers if matches_layer(layer, str(key))]
            if not matched:
                raise PTQ4VMError(
                    f"The key {key!r} of layer_bits matches no quantized layer. Name a layer such "
                    f"as {next(iter(layers), '')!r}, its parent, or a pattern, outside of "
                    "ignored_modules."
                )
            # Among keys for the same layers, prefer a layer's own name, then the longer key.
            ranks[key] = len(matched), key not in layers, -len(str(key).replace("*", ""))
            for layer in matched:
                keys_by_layer.setdefault(layer, []).append(key)
        bits = {}
        for layer, keys in keys_by_layer.items():
            best = min(ranks[key] for key in keys)
            winners = [key for key in keys if ranks[key] == best]
            if len({parse_bits(self.layer_bits[key]) for key in winners}) > 1:
                raise PTQ4VMError(
                    f"The keys {winners} of layer_bits are equally specific, but give {layer} "
                    "different bits. Add that layer as a key."
                )
            bits[layer] = self.layer_bits[winners[0]]
        return bits

    def with_small_layers(self, weights: Mapping[str, int]) -> Self:
        """Return the configuration with ``small_layers`` resolved into ``layer_bits``.

        Args:
            weights: Number of weights of each layer that is quantized.
        """
        weight_bits, activation_bits = parse_bits(self.bits)
        share = 0.0 if weight_bits == 8 else self.small_layers
        remaining = share * sum(weights.values())
        small_layer_bits = {}
        for name, count in sorted(weights.items(), key=lambda item: item[1]):
            remaining -= count
            if remaining < 0:
                break
            small_layer_bits[name] = f"W8A{activation_bits}"
        return replace(self, small_layers=0.0, layer_bits=small_layer_bits | dict(self.layer_bits))

    def with_float(self, modules: Iterable[str]) -> Self:
        """Return the configuration with these modules added to ``ignored_modules``."""
        added = [name for name in modules if not self.is_float(name)]
        return replace(self, ignored_modules=[*self.ignored_modules, *dict.fromkeys(added)])

    def states_bits(self, layer: str) -> bool:
        """Return whether a key of ``layer_bits`` matches the layer."""
        return any(matches_layer(layer, str(key)) for key in self.layer_bits)

    def is_float(self, layer: str) -> bool:
        """Return whether the layer is in one of the ``ignored_modules``."""
        return any(layer == name or layer.startswith(f"{name}.") for name in self.ignored_modules)

    def to_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict ``d``. ``QConfig(**d)`` rebuilds the configuration."""
        return asdict(self)


def matches_layer(layer: str, key: str) -> bool:
    """Return whether a name or a glob pattern matches a layer or one of its parents."""
    is_named = f"{layer}.".startswith(f"{key}.")  # A name may contain brackets.
    return is_named or fnmatchcase(layer, key) or fnmatchcase(layer, f"{key}.*")


def require_choices(settings: object, **choices: Any) -> None:
    """Check that settings have one of the values of a Literal.

    Args:
        settings: object with the settings as attributes.
        choices: the Literal type of each setting, by name.

    Raises:
        PTQ4VMError: a setting has a value that its Literal doesn't allow.
    """
    for name, literal in choices.items():
        if (value := getattr(settings, name)) not in get_args(literal):
            raise PTQ4VMError(
                f"Expected {name} to be {' or '.join(get_args(literal))}, got {value!r}."
            )


def parse_bits(bits: str) -> tuple[int, int]:
    """Parse bits: ``W4A8`` -> (4, 8).

    Raises:
        PTQ4VMError: The text is malformed.
    """
    match = re.fullmatch(r"[Ww](\d{1,9})[Aa](\d{1,9})", str(bits))
    if match is None:
        raise PTQ4VMError(
            f"Expected bits as W<weights>A<activations>, got {bits!r}. Choose e.g. W8A8, W4A8 or "
            "W4A4."
        )
    return int(match[1]), int(match[2])


def canonical_bits(bits: str) -> str:
    """Return bits in upper case: ``w4a8`` -> ``W4A8``.

    Raises:
        PTQ4VMError: See :func:`parse_bits`.
    """
    weight_bits, activation_bits = parse_bits(bits)
    return f"W{weight_bits}A{activation_bits}"


def stored_weight_bits(bits: str) -> int:
    """Return the bits in which an ONNX file stores weights: it has no widths but 4 and 8."""
    return 4 if parse_bits(bits)[0] <= 4 else 8


def bits_of(label: str) -> str:
    """Return the bits of a recipe's label: ``W4A8_mixed`` -> ``W4A8``."""
    return label.partition("_")[0]

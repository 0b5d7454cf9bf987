"""Factors for each channel, joined and moved to small maps while a network is traced.

Each integer layer multiplies its input and its output by such factors, in a pass over the whole
map. Positive factors commute with concatenation, splitting, pooling, resizing and gating. So those
of a layer and of its readers become one multiplication, wherever that is cheapest. Operations are
repeated with moved factors, and the exporters drop the results that nothing reads.
"""

from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import SymBool, Tensor
from torch.fx.experimental.symbolic_shapes import statically_known_true
from torch.overrides import TorchFunctionMode, wrap_torch_function
from torch.utils.weak import WeakIdKeyDictionary

Factors = NDArray[np.float32]
"""Positive, (C, 1, 1) for maps or (C,) for rows. NumPy keeps their products out of the trace."""

_JOINS = ("cat", "concat", "concatenate")
_SPLITS = ("chunk", "split", "split_with_sizes")
_POOLS = ("adaptive_avg_pool2d", "avg_pool2d", "max_pool2d")
_RESIZES = ("interpolate", "upsample_bilinear2d", "upsample_nearest2d")


@wrap_torch_function(lambda x, factors: (x,))
def scale_channels(x: Tensor, factors: Factors) -> Tensor:
    """Multiply the channels of x. :class:`JoinedFactors` may move the multiplication."""
    return x * torch.tensor(factors, device=x.device)


class _Origin(NamedTuple):
    """The call that has computed a map."""

    func: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    sources: list[Tensor]
    versions: list[int]
    """Of the result and the sources. An operation in place changes them."""


class JoinedFactors(TorchFunctionMode):
    """Context of a trace, in which :func:`scale_channels` takes as few passes as possible."""

    def __init__(self) -> None:
        super().__init__()
        self._origins = WeakIdKeyDictionary()

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        name = _name(func)
        if func is scale_channels and args[1].ndim == 3:
            return self._scale(*args)
        if name in (*_POOLS, *_SPLITS) and args and (scaled := self._as_scaled(args[0])):
            source, factors = scaled
            return self._scale_results(func(source, *args[1:], **kwargs), factors)
        result = func(*args, **kwargs)
        if _is_map(result) and args and (sources := _find_sources(name, args, result)):
            self._note(result, func, args, kwargs, sources)
        return result

    def _note(self, result: Tensor, func: Any, args: Any, kwargs: Any, sources: Any) -> None:
        versions = [x._version for x in (result, *sources)]
        self._origins[result] = _Origin(func, args, kwargs, sources, versions)

    def _origin(self, x: Tensor) -> _Origin | None:
        origin = self._origins.get(x)
        if origin is None or origin.versions != [each._version for each in (x, *origin.sources)]:
            return None
        return origin

    def _as_scaled(self, x: Tensor) -> tuple[Tensor, Factors] | None:
        """Return the map and the factors whose product x is, if it is one."""
        origin = self._origin(x)
        return origin.args if origin is not None and origin.func is scale_channels else None

    def _scale(self, x: Tensor, factors: Factors) -> Tensor:
        """Return x times the factors, which are applied as early as possible."""
        origin = self._origin(x)
        if origin is None:
            result = scale_channels(x, factors)
            self._note(result, scale_channels, (x, factors), {}, [x])
            return result
        if origin.func is scale_channels:
            source, earlier = origin.args
            return self._scale(source, earlier * factors)
        if _name(origin.func) in _JOINS:  # runtimes then quantize each part where it is computed
            pairs = zip(origin.sources, _divide(factors, origin.sources), strict=True)
            parts = [self._scale(part, own) for part, own in pairs]
            return origin.func(parts, *origin.args[1:], **origin.kwargs)
        if _name(origin.func) == "mul":
            features, gate = origin.sources
            return self._scale_gate(features, gate, factors)
        source = self._scale(origin.sources[0], factors)
        return origin.func(source, *origin.args[1:], **origin.kwargs)

    def _scale_gate(self, x: Tensor, gate: Tensor, factors: Factors) -> Tensor:
        """Return x times a gate of one pixel, which takes the factors and those of x."""
        x, own = self._as_scaled(x) or (x, 1)
        return x * self._scale(gate, own * factors)

    def _scale_results(self, results: Any, factors: Factors) -> Any:
        """Scale a map after its pooling or splitting, where its readers can join their factors."""
        if isinstance(results, Tensor):
            return self._scale(results, factors)
        pairs = zip(results, _divide(factors, results), strict=True)
        return type(results)(self._scale(part, own) for part, own in pairs)


def _name(func: Any) -> str:
    return str(getattr(func, "__name__", "")).partition(".")[0]  # from_module calls cat.default


def _is_map(x: Any) -> bool:
    return isinstance(x, Tensor) and x.dim() == 4


def _is_pixel(x: Tensor) -> bool:
    return _is_known(x.shape[2] == 1) and _is_known(x.shape[3] == 1)


def _is_known(condition: Any) -> bool:
    """Evaluate a condition on sizes. An open size of torch.export must not be constrained by it."""
    return statically_known_true(condition) if isinstance(condition, SymBool) else bool(condition)


def _channels(x: Tensor) -> int:
    return int(x.shape[1])


def _find_sources(name: str, args: tuple[Any, ...], result: Tensor) -> list[Tensor]:
    """Return the maps to which the factors of a result can move; none if they stay."""
    if name in _JOINS:
        return list(args[0]) if all(map(_is_map, args[0])) else []
    if name not in (*_RESIZES, "__getitem__", "mul"):
        return []
    maps = [x for x in args[:2] if _is_map(x) and _channels(x) == _channels(result)]
    if name == "mul":
        maps.sort(key=_is_pixel)
        return maps if [*map(_is_pixel, maps)] == [False, True] else []
    if name == "__getitem__":
        is_crop = isinstance(args[1], tuple) and all(type(index) is slice for index in args[1])
        return maps if is_crop else []
    return [x for x in maps if not _is_known(result.shape[2] < x.shape[2])]


def _divide(factors: Factors, parts: Any) -> list[Factors]:
    """Return the factors of each part of a map. Parts that aren't channels all get the same."""
    ends = list(accumulate(map(_channels, parts)))
    return np.split(factors, ends[:-1]) if ends[-1] == len(factors) else [factors] * len(ends)

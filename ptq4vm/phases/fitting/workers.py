"""Results of a fit that ran in worker processes.

With ``ddp_notebook`` and ``ddp_spawn``, Lightning fits copies of the module and its callbacks in
worker processes, and returns only a state dict. The workers therefore put their results in it.
"""

from collections.abc import Mapping
from typing import Any
from uuid import uuid4
from weakref import WeakValueDictionary

import lightning.pytorch as L

_ORIGINALS: WeakValueDictionary[str, ReportingCallback] = WeakValueDictionary()
"""Callbacks created in this process, keyed by a token that their worker copies share."""


class ReportingCallback(L.Callback):
    """Callback that receives the results of its copy when the fit runs in worker processes."""

    def __init__(self) -> None:
        self.token = uuid4().hex
        _ORIGINALS[self.token] = self

    def results(self) -> dict[str, Any]:
        """Return the results that this callback collected during the fit, as built-in types."""
        raise NotImplementedError

    def take_results(self, results: Mapping[str, Any]) -> None:
        """Adopt the :meth:`results` of this callback's copy in a worker process."""
        raise NotImplementedError


def collect_results(trainer: L.Trainer) -> dict[str, Any]:
    """Return the results of a worker's callbacks."""
    callbacks: list[L.Callback] = trainer.callbacks  # type: ignore[attr-defined]
    return {each.token: each.results() for each in callbacks if isinstance(each, ReportingCallback)}


def deliver_results(results: Mapping[str, Any]) -> None:
    """Pass a result of :func:`collect_results` to the original callbacks."""
    for token in results.keys() & _ORIGINALS.keys():
        _ORIGINALS[token].take_results(results[token])

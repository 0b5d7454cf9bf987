"""Fits in forked or spawned workers, as with ``ddp_notebook`` and ``ddp_spawn``.

Lightning fits copies of the module and its callbacks there, and returns only a state dict. The
workers therefore put their results in it.
"""

import multiprocessing
from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from uuid import uuid4
from weakref import WeakValueDictionary

import lightning.pytorch as L
import torch

from ptq4vm.fitting.resume.checkpoints import RESULTS
from ptq4vm.fitting.written import WrittenModel
from ptq4vm.graph.checkpoint import set_ranges_, stored_ranges
from ptq4vm.models.base import MattingModel

_ORIGINALS: WeakValueDictionary[str, ReportingCallback] = WeakValueDictionary()
"""Callbacks created in this process, keyed by a token that their worker copies share."""


class Workers:
    """Tells a phase's copy in a worker from the original, and carries its results back."""

    def __init__(self) -> None:
        self._process = multiprocessing.current_process().name

    @property
    def is_copy(self) -> bool:
        """Whether this is another process than the one that has created the phase."""
        return multiprocessing.current_process().name != self._process

    def limit_threads(self, trainer: L.Trainer) -> None:
        """Limit a forked worker to one thread, or it would deadlock on its parent's threads."""
        launcher = trainer.strategy.launcher
        if self.is_copy and launcher is not None and launcher.is_interactive_compatible:
            torch.set_num_threads(1)

    def add_results_(
        self, state: dict[str, Any], written: WrittenModel, trainer: L.Trainer
    ) -> None:
        """Add the results of a finished fit to a worker's state dict."""
        if written.unfolded is None or trainer.strategy.launcher is None:
            return
        callbacks: list[L.Callback] = trainer.callbacks  # type: ignore[attr-defined]
        reporting = [each for each in callbacks if isinstance(each, ReportingCallback)]
        state[RESULTS] = {
            "state": written.trained_state(state),
            "ranges": stored_ranges(written.unfolded),
            "output": written.path and str(written.path),
            "kept_start": written.kept_start,
            "callbacks": {each.token: each.results() for each in reporting},
        }

    def take_results(
        self, results: Mapping[str, Any], written: WrittenModel, network: MattingModel
    ) -> None:
        """Fold a network that has a worker's tensors, and give the callbacks their results."""
        set_ranges_(network, results["ranges"])
        written.path = results["output"] and Path(results["output"])
        written.fold_(network)
        for token in results["callbacks"].keys() & _ORIGINALS.keys():
            _ORIGINALS[token].take_results(results["callbacks"][token])


class ReportingCallback(L.Callback, ABC):
    """Callback that receives the results of its copy when the fit runs in worker processes."""

    def __init__(self) -> None:
        self.token = uuid4().hex
        _ORIGINALS[self.token] = self

    @abstractmethod
    def results(self) -> dict[str, Any]:
        """Return the results that this callback collected during the fit, as built-in types."""

    @abstractmethod
    def take_results(self, results: Mapping[str, Any]) -> None:
        """Adopt the :meth:`results` of this callback's copy in a worker process."""

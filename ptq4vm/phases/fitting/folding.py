"""Folds the learned parameters after a fit, and keeps an unfolded copy to load checkpoints.

With ``ddp_notebook`` and ``ddp_spawn``, Lightning fits copies of the module and its callbacks in
worker processes, and returns only a state dict. The workers therefore put their results in it.
"""

import multiprocessing
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from uuid import uuid4
from weakref import WeakValueDictionary

import lightning.pytorch as L
import torch

from ptq4vm.graph.loading import fold_learned_
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.fitting.checkpoints import RESULTS
from ptq4vm.phases.fitting.snapshot import snapshot
from ptq4vm.phases.fitting.trainer_checks import is_fast_dev_run
from ptq4vm.utils import distributed

_ORIGINALS: WeakValueDictionary[str, "ReportingCallback"] = WeakValueDictionary()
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


class FoldingModule(L.LightningModule):
    """Module whose roundings, γ and β are folded into its network when the fit ends."""

    network: Any
    output: Path | None

    def __init__(self) -> None:
        super().__init__()
        self._unfolded: list[MattingModel] = []  # in a list, to hide it from Lightning
        self._process = multiprocessing.current_process().name

    @property
    def _is_finished(self) -> bool:
        return bool(self._unfolded)

    @property
    def _is_copy(self) -> bool:
        return multiprocessing.current_process().name != self._process

    def _limit_threads_of_fork(self) -> None:
        """Limit a forked worker to one thread, or it would deadlock on its parent's threads."""
        if not self._is_copy:
            return
        launcher = self.trainer.strategy.launcher
        if launcher is not None and launcher.is_interactive_compatible:
            torch.set_num_threads(1)

    def writes(self, trainer: L.Trainer) -> bool:
        """Return whether a fit ends with a quantized checkpoint."""
        return self.output is not None and not is_fast_dev_run(trainer)

    def _finish(self, save: Callable[..., object] | None = None, *arguments: Any) -> None:
        """Fold the learned parameters into the network in place, and keep an unfolded copy.

        Args:
            save: writes the model on rank 0. It is called even if the network can't be copied.
            arguments: arguments for ``save``.
        """
        try:
            unfolded = snapshot(self.network)
        finally:
            fold_learned_(self.network)
            if save is not None and self.writes(self.trainer):
                distributed.run_on_main(save, *arguments)
        self._unfolded = [unfolded.cpu()]

    def _unfold(self) -> None:
        """Restore the unfolded network, whose tensors match the fit's checkpoints."""
        if self._unfolded:
            self.network = self._unfolded.pop().to(self.device)

    def _unfolded_state(self) -> dict[str, Any]:
        state = super().state_dict()
        others = {name: state[name] for name in state if not name.startswith("network.")}
        return {**self._unfolded[0].state_dict(prefix="network."), **others}

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """After the fit, save the unfolded tensors, to match checkpoints saved during the fit."""
        if self._is_finished:
            checkpoint["state_dict"] = self._unfolded_state()
            if "current_model_state" in checkpoint:  # added by WeightAveraging
                checkpoint["current_model_state"] = checkpoint["state_dict"]

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Return the state dict; a worker process adds its results once the fit is finished."""
        state = super().state_dict(*args, **kwargs)
        if self._is_finished and self._is_copy and self.trainer.strategy.launcher is not None:
            callbacks: list[L.Callback] = self.trainer.callbacks  # type: ignore[attr-defined]
            reporting = [each for each in callbacks if isinstance(each, ReportingCallback)]
            state[RESULTS] = {
                "state": self._unfolded_state(),
                "refiner_ranges": self.network.refiner_ranges,
                "output": self.output and str(self.output),
                "callbacks": {callback.token: callback.results() for callback in reporting},
            }
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Load a state dict. If it holds a worker's results, adopt them and fold the network."""
        if RESULTS not in state_dict:
            return super().load_state_dict(state_dict, *args, **kwargs)
        results = state_dict[RESULTS]
        self._unfold()
        loaded = super().load_state_dict(results["state"])
        self.network.refiner_ranges = results["refiner_ranges"]
        self.output = results["output"] and Path(results["output"])
        self._finish()
        for token in results["callbacks"].keys() & _ORIGINALS.keys():
            _ORIGINALS[token].take_results(results["callbacks"][token])
        return loaded

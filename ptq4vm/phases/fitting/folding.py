"""The end of a fit: its network becomes the written model, and still takes the fit's checkpoints.

With ``ddp_notebook`` and ``ddp_spawn``, Lightning fits copies of the module and of its callbacks,
and brings back only a state dictionary. The results of the copies travel in it.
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
"""Callbacks that were created in this process, by the token that their copies share."""


class ReportingCallback(L.Callback):
    """Callback that gets the results of its copy, if a fit runs in other processes."""

    def __init__(self) -> None:
        self.token = uuid4().hex
        _ORIGINALS[self.token] = self

    def results(self) -> dict[str, Any]:
        """Return what the fit has given this callback, as plain values."""
        raise NotImplementedError

    def take_results(self, results: Mapping[str, Any]) -> None:
        """Take the :meth:`results` of a copy."""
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
        """Use one thread in a forked copy: it would wait forever for its parent's threads."""
        if not self._is_copy:
            return
        launcher = self.trainer.strategy.launcher
        if launcher is not None and launcher.is_interactive_compatible:
            torch.set_num_threads(1)

    def writes(self, trainer: L.Trainer) -> bool:
        """Return whether a fit ends with a quantized checkpoint."""
        return self.output is not None and not is_fast_dev_run(trainer)

    def _finish(self, save: Callable[..., object] | None = None, *arguments: Any) -> None:
        """Put every weight on its grid, in place, and keep the network as the fit had it.

        Args:
            save: writes the model, in rank 0. It is called even if the network can't be copied.
            arguments: its arguments.
        """
        try:
            unfolded = snapshot(self.network)
        finally:
            fold_learned_(self.network)
            if save is not None and self.writes(self.trainer):
                distributed.run_on_main(save, *arguments)
        self._unfolded = [unfolded.cpu()]

    def _unfold(self) -> None:
        """Go back to the network as the fit had it, which has the tensors of its checkpoints."""
        if self._unfolded:
            self.network = self._unfolded.pop().to(self.device)

    def _unfolded_state(self) -> dict[str, Any]:
        state = super().state_dict()
        others = {name: state[name] for name in state if not name.startswith("network.")}
        return {**self._unfolded[0].state_dict(prefix="network."), **others}

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Give a checkpoint that is saved after the fit the same tensors as one during it."""
        if self._is_finished:
            checkpoint["state_dict"] = self._unfolded_state()
            if "current_model_state" in checkpoint:  # of WeightAveraging
                checkpoint["current_model_state"] = checkpoint["state_dict"]

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Return the tensors; in a copy that has finished its fit, all results too."""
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
        """Load tensors; with the results of a copy, end as that copy did."""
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

"""The end of a fit: its network becomes the written model, and still takes the fit's checkpoints.

With ``ddp_notebook`` and ``ddp_spawn``, Lightning fits copies of the module and of its callbacks,
and brings back only a state dictionary. The results of the copies travel in it.
"""

import copy
import multiprocessing
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from uuid import uuid4
from weakref import WeakValueDictionary

import lightning.pytorch as L

from ptq4vm.graph.loading import fold_learned_
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.checkpoints import RESULTS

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


class FinishingModule(L.LightningModule):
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

    def _fold(self) -> None:
        """Put every weight on its grid, in place, and keep the network as the fit had it."""
        self._unfolded = [copy.deepcopy(self.network).cpu()]
        fold_learned_(self.network)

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
        is_copy = multiprocessing.current_process().name != self._process
        if self._is_finished and is_copy and self.trainer.world_size > 1:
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
        self._fold()
        for token in results["callbacks"].keys() & _ORIGINALS.keys():
            _ORIGINALS[token].take_results(results["callbacks"][token])
        return loaded

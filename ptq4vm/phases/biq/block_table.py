"""The table of BIQ's blocks in Weights & Biases. It shows where the error arises."""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.loggers import WandbLogger

from ptq4vm.fitting.artifacts import log_table
from ptq4vm.fitting.recording.end_of_fit import has_taken_last_step
from ptq4vm.graph import quantized_layers
from ptq4vm.quantizers.clipping import counting_clipped
from ptq4vm.utils import distributed

_DIFFERENCE = "val/mad_to_float"
_NO_BLOCK = 0


class BlockTable(L.Callback):
    """Logs ``blocks`` at the end of a fit, from the validations that the fit runs anyway.

    A validation's rise covers all blocks since the previous validation. The clipped activations
    are counted in the last validation.
    """

    def __init__(self) -> None:
        self._differences: dict[int, float] = {}
        """Difference to float, by the number of blocks that were finished at the validation."""
        self._clipped: dict[str, tuple[int, int]] = {}
        """Numbers of clipped values and of all values, by layer."""
        self._counting = ExitStack()

    def state_dict(self) -> dict[str, Any]:  # noqa: D102
        return {"differences": self._differences, "clipped": self._clipped}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:  # noqa: D102
        self._differences, self._clipped = state_dict["differences"], state_dict["clipped"]

    def on_validation_batch_start(self, trainer: L.Trainer, phase: Any, *_: Any) -> None:  # noqa: D102
        if phase.is_fitting and has_taken_last_step(trainer):
            with phase._validation_mode():
                layers = quantized_layers(phase.network)
            counts = self._counting.enter_context(counting_clipped(layers))
            self._counting.callback(self._add_counts, counts)

    def on_validation_batch_end(self, *_: Any) -> None:  # type: ignore[override]  # noqa: D102
        self._counting.close()

    on_exception = on_validation_batch_end  # type: ignore[assignment]

    def _add_counts(self, counts: Mapping[str, Any]) -> None:
        for name, count in counts.items():
            clipped, values = self._clipped.get(name, (0, 0))
            self._clipped[name] = clipped + int(count.clipped), values + count.values

    def on_validation_end(self, trainer: L.Trainer, phase: Any) -> None:
        """Keep the difference, if the validation comes before the first block or after a block."""
        if not phase.is_fitting:
            return
        if trainer.sanity_checking:
            scores, finished = phase.initial_scores, _NO_BLOCK
        elif phase.finished_layers and trainer.is_last_batch:
            names = [block.name for block in phase.learned_blocks]
            scores, finished = trainer.callback_metrics, names.index(phase.stage.blocks[-1]) + 1
        else:
            return
        if _DIFFERENCE in scores:
            self._differences[finished] = float(scores[_DIFFERENCE])

    def on_fit_end(self, trainer: L.Trainer, phase: Any) -> None:
        """Log the table."""
        of_ranks = distributed.gather(self._clipped)
        if not trainer.is_global_zero:
            return
        differences = dict(self._differences)
        if phase.slim is None:  # the float model is the start
            differences.setdefault(_NO_BLOCK, 0.0)
        rows = []
        for number, block in enumerate(phase.learned_blocks, 1):
            row: dict[str, Any] = {"number": number, "block": block.name}
            row |= _describe_rise(differences, number)
            row |= _describe_clipping(of_ranks, list(phase.layers[block.name]))
            rows.append(row)
        for logger in trainer.loggers:
            if isinstance(logger, WandbLogger):
                log_table(logger, "blocks", rows)


def _describe_rise(differences: Mapping[int, float], number: int) -> dict[str, Any]:
    """Return the cells of a block's validation; None where there was none."""
    difference = differences.get(number)
    previous = max((each for each in differences if each < number), default=None)
    if difference is None or previous is None:
        return {"difference": difference, "rise": None, "rise since block": None}
    rise = difference - differences[previous]
    return {"difference": difference, "rise": rise, "rise since block": previous}


def _describe_clipping(
    of_ranks: list[dict[str, tuple[int, int]]], layers: list[str]
) -> dict[str, Any]:
    """Return the block's layer that clips the largest share of its activations, and that share.

    In a share of the whole block, the large maps would hide the gates.
    """
    shares = {}
    for name in layers:
        counts = [of_rank[name] for of_rank in of_ranks if name in of_rank]
        if values := sum(values for _, values in counts):
            shares[name] = sum(clipped for clipped, _ in counts) / values
    worst = max(shares, key=shares.__getitem__, default=None)
    share = None if worst is None else shares[worst]
    return {"clipped share": share, "clipped layer": worst if share else None}

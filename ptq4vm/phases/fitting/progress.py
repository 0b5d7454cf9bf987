"""Progress bars of a fit: Lightning's TQDM bar, with the name of the block."""

from typing import Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import RichProgressBar, TQDMProgressBar

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.phases.fitting.trainer_checks import max_epochs
from ptq4vm.utils.progress import Bar, WorkBar


class FitProgressBar(TQDMProgressBar):
    """Names the block or epoch in the bar, and writes few lines if the output is a log."""

    def init_train_tqdm(self) -> Any:
        """Return a bar for any loop. Its label is set when the loop starts."""
        return Bar(disable=self.is_disabled, leave=False)

    init_sanity_tqdm = init_validation_tqdm = init_test_tqdm = init_predict_tqdm = init_train_tqdm

    def on_train_epoch_start(self, trainer: L.Trainer, *_: Any) -> None:
        """Label the bar, such as ``block 3/24 backbone.features.2``."""
        super().on_train_epoch_start(trainer)
        phase, epochs = trainer.lightning_module, max_epochs(trainer)
        label = f"{getattr(phase, 'epoch_is', 'epoch')} {trainer.current_epoch + 1}"
        if epochs > 0:
            label += f"/{epochs}"
        if name := getattr(getattr(phase, "block", None), "name", None):
            label += f" {name}"
        self.train_progress_bar.set_description(label)

    def get_metrics(self, trainer: L.Trainer, pl_module: L.LightningModule) -> dict[str, Any]:
        """Leave out the logger's version, to make room for the label."""
        metrics = super().get_metrics(trainer, pl_module)
        metrics.pop("v_num", None)
        return metrics


class _DataBar(WorkBar):
    """The bar that a Trainer lends to its datamodule, unlike a callback of the user."""


def show_progress_(trainer: L.Trainer, data: VideoMattingDataModule | None) -> None:
    """Replace Lightning's default bar, and give the datamodule a bar if the trainer has one.

    The default, Rich's bar, prints nothing into a log until the fit ends.
    """
    bar = trainer.progress_bar_callback
    if type(bar) is RichProgressBar and vars(bar) == vars(RichProgressBar()):
        callbacks: list[L.Callback] = trainer.callbacks  # type: ignore[attr-defined]
        callbacks[callbacks.index(bar)] = FitProgressBar()
    if data is not None and (data.progress is None or isinstance(data.progress, _DataBar)):
        data.progress = None if bar is None else _DataBar(transient=True)

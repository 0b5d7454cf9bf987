"""Loggers that can receive pictures of your footage. Lightning's own trackers get only numbers.

The choice belongs to the logger, so it holds with any list of callbacks.
"""

from typing import Any

from lightning.pytorch.loggers import Logger, TensorBoardLogger, WandbLogger


class WandbPictureLogger(WandbLogger):
    """Lightning's logger for Weights & Biases, with a switch for pictures.

    Args:
        log_pictures: also log frames and videos of your clips, and the report of `quantize`.
        kwargs: as for Lightning's logger.
    """

    def __init__(self, *, log_pictures: bool = False, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.log_pictures = log_pictures


class TensorBoardPictureLogger(TensorBoardLogger):
    """Lightning's logger for TensorBoard, with a switch for pictures.

    Args:
        log_pictures: also log frames of your clips.
        kwargs: as for Lightning's logger.
    """

    def __init__(self, *, log_pictures: bool = False, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.log_pictures = log_pictures


def wants_pictures(logger: Logger) -> bool:
    """Return whether the user has turned pictures on for a tracker."""
    return isinstance(logger, WandbPictureLogger | TensorBoardPictureLogger) and logger.log_pictures

from .clip import ClipResult
from .frames import matte
from .jobs import MatteSettings, matte_clips, matte_video, name_outputs
from .live import Screen, matte_live
from .opening import RuntimeName, open_model
from .outputs import MatteOutputs
from .runner import MatteReport
from .runtimes.model import (
    Backend,
    ExportedModel,
    MatteFunction,
    OutputNames,
    Precision,
    Ratio,
    auto_downsample_ratio,
)
from .runtimes.sessions import RUNTIMES, Runtime

__all__ = [
    "RUNTIMES",
    "Backend",
    "ClipResult",
    "ExportedModel",
    "MatteFunction",
    "MatteOutputs",
    "MatteReport",
    "MatteSettings",
    "OutputNames",
    "Precision",
    "Ratio",
    "Runtime",
    "RuntimeName",
    "Screen",
    "auto_downsample_ratio",
    "matte",
    "matte_clips",
    "matte_live",
    "matte_video",
    "name_outputs",
    "open_model",
]

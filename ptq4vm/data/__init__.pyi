from .calibration.dataset import CalibrationSet
from .calibration.transforms import ClipAugmentation
from .datamodule import VideoMattingDataModule
from .inputs import Auto
from .sources.base import ClipSource, DataSettings, LayeredSource, Layers, SourceSettings, compose
from .sources.builtin import Builtin
from .sources.composites import Composites, CutOuts
from .sources.image_folders import EvaluationTree
from .sources.public import fetch_public_data
from .sources.videos import Videos

__all__ = [
    "Auto",
    "Builtin",
    "CalibrationSet",
    "ClipAugmentation",
    "ClipSource",
    "Composites",
    "CutOuts",
    "DataSettings",
    "EvaluationTree",
    "LayeredSource",
    "Layers",
    "SourceSettings",
    "VideoMattingDataModule",
    "Videos",
    "compose",
    "fetch_public_data",
]

from .data import VideoMattingDataModule
from .deploy import export
from .graph import load_model
from .matting import matte_video
from .phases import BlockReconstructionModule, GACModule
from .pipeline import evaluate, quantize
from .pipeline.lightning_cli.loader import load_fit
from .settings.qconfig import QConfig

__version__: str
__all__ = [
    "BlockReconstructionModule",
    "GACModule",
    "QConfig",
    "VideoMattingDataModule",
    "evaluate",
    "export",
    "load_fit",
    "load_model",
    "matte_video",
    "quantize",
]

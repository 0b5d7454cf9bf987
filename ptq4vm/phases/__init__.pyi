from .base import PTQPhase
from .biq.module import BlockReconstructionModule, BlockReconstructionSettings
from .gac.module import GACModule, GACSettings
from .matting_module import MattingModule
from .slim.module import SlimModule, SlimSettings
from .solver.custom import Solver

__all__ = [
    "BlockReconstructionModule",
    "BlockReconstructionSettings",
    "GACModule",
    "GACSettings",
    "MattingModule",
    "PTQPhase",
    "SlimModule",
    "SlimSettings",
    "Solver",
]

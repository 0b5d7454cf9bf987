"""Published methods by name, with all settings as their authors chose them.

The values and training lengths are in ``lightning_configs/paper/base.yaml``.
"""

from dataclasses import replace

from ptq4vm.recipes import read_settings, recipes_folder
from ptq4vm.settings.phases import BlockReconstructionSettings, GACSettings

_PAPER = read_settings(recipes_folder().parent / "paper" / "base.yaml")
_QDROP = BlockReconstructionSettings(**_PAPER["block_reconstruction"])
_GAC = GACSettings(**_PAPER["gac"])
METHODS: dict[str, BlockReconstructionSettings | GACSettings] = {
    "brecq": replace(_QDROP, drop_prob=0.0),
    "qdrop": _QDROP,
    "gac": _GAC,
    "gac_ofa": replace(_GAC, flow_weight=0.05),
}
"""Phase settings by method. GAC, with or without OFA, runs after BRECQ or QDrop.

BRECQ follows the comparison in arXiv 2506.10840, and learns rounding and scales together. The
original BRECQ code learns all rounding first and the scales afterwards.
"""

"""Published methods by name, with all settings as their authors chose them.

The values and training lengths are in ``lightning_configs/published``.
"""

from dataclasses import replace

from ptq4vm.recipes import recipes_folder
from ptq4vm.settings.fit_files import BIQ, GAC, phase_settings
from ptq4vm.settings.phases import BlockReconstructionSettings, GACSettings

_FOLDER = recipes_folder().parent / "published"
_BIQ = BlockReconstructionSettings(**phase_settings(_FOLDER / "biq.yaml", BIQ)[BIQ])
_GAC = GACSettings(**phase_settings(_FOLDER / "gac.yaml", GAC)[GAC])
METHODS: dict[str, BlockReconstructionSettings | GACSettings] = {
    "brecq": replace(_BIQ, drop_prob=0.0),
    "qdrop": replace(_BIQ, drop_prob=0.5),
    "gac": replace(_GAC, flow_weight=0.0),
    "gac_ofa": _GAC,
}
"""Phase settings by method. GAC, with or without OFA, runs after BRECQ or QDrop.

BRECQ follows the comparison in arXiv 2506.10840, and learns rounding and scales together. The
original BRECQ code learns all rounding first and the scales afterwards.
"""

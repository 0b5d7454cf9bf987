"""Published methods by name, with all settings as their authors chose them.

How long each of them learns is in ``lightning_configs/published/``.
"""

from dataclasses import replace

from ptq4vm.settings.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.settings.qconfig import QConfig

_QDROP = BlockReconstructionSettings(
    rounding="adaround",
    rounding_lr=1e-3,  # Adam's default, which BRECQ's and QDrop's code use
    rounding_weight=0.01,
    warmup=0.2,
    scale_lr=4e-5,
    absolute_scales=True,
    drop_prob=0.5,
)
_GAC = GACSettings(
    affine="per_layer",
    lr=1e-4,
    absolute_scales=True,
    max_grad_norm=0.0,
    truth_weight=1.0,
    teacher_weight=0.0,
    l1_weight=0.0,
    mse_weight=1.0,
    fgr_weight=0.0,
    state_weight=0.0,
    flow_weight=0.0,
)
METHODS: dict[str, BlockReconstructionSettings | GACSettings] = {
    "brecq": replace(_QDROP, drop_prob=0.0),
    "qdrop": _QDROP,
    "gac": _GAC,
    "gac_ofa": replace(_GAC, flow_weight=0.05),
}
"""Settings of the phase by method: BRECQ and QDrop, and GAC, without and with OFA, after either.

BRECQ is as in the comparison of arXiv 2506.10840: it learns roundings and scales together. BRECQ's
own code learns the scales after all roundings.
"""


def published_qconfig(bits: str) -> QConfig:
    """Return the quantizers of arXiv 2506.10840, on which it compares these methods."""
    return QConfig(
        bits,
        placement="paper",
        weight_grid="symmetric",
        activation_grid="symmetric",
        range_method="minmax",
    )

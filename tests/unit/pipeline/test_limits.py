"""Numbers that no job can have are refused when the settings are created."""

import pytest

from ptq4vm import VideoMattingDataModule
from ptq4vm.data.sources.base import LEAST
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import create_model
from ptq4vm.settings.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.settings.slim import SlimSettings


@pytest.mark.parametrize("value", [10**19, float("inf"), float("nan")])
@pytest.mark.parametrize(
    ("kind", "names"),
    [
        (VideoMattingDataModule, list(LEAST)),
        (BlockReconstructionSettings, ["rounding_lr", "retrain_factor", "retrain_scale_lr"]),
        (GACSettings, ["lr", "window", "warmup_steps", "flow_weight"]),
        (SlimSettings, ["crop", "lead_in", "lr"]),
    ],
)
def test_absurd_numbers_are_refused(kind, names, value):
    for name in names:
        with pytest.raises(PTQ4VMError, match=name):
            kind(**{name: value})


def test_enlarged_frames_are_limited():
    with pytest.raises(PTQ4VMError, match="pixels"):
        VideoMattingDataModule(height=8000, enlarge=4)


@pytest.mark.parametrize("expansions", [[10**6] * 14, [0] * 14, [8]])
def test_expansions_are_limited_by_the_published_network(expansions):
    with pytest.raises(PTQ4VMError, match="expansions"):
        create_model("rvm_mobilenetv3", expansions=expansions)

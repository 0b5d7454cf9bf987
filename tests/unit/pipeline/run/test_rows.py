from dataclasses import asdict, replace

import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.pipeline import DEFAULT_ROWS, Method, QuantizeSettings
from ptq4vm.settings.method import check_rows
from ptq4vm.settings.published import METHODS


def test_the_papers_steps_follow_from_each_other():
    assert list(check_rows(DEFAULT_ROWS)) == ["rtn", "biq", "gac", "ofa"]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ({}, "at least one method"),
        ({"gac": Method("GAC", start="biq")}, "gac .*none.*'biq'"),
        ({"gac": Method("GAC", start="biq"), "biq": Method("BIQ")}, "gac .*'biq'"),
        (
            {"a": Method("A"), "b": Method("B", start="a", qconfig={"bits": "W4A4"})},
            "method b .*qconfig of a",
        ),
        ({"../a": Method("A")}, r"letters, digits.*'\.\./a'"),
    ],
)
def test_rows_that_do_not_follow_are_refused(rows, message):
    with pytest.raises(PTQ4VMError, match=message):
        check_rows(rows)


def test_a_published_method_has_exactly_its_published_settings():
    rows = {
        "brecq": Method("BRECQ", method="brecq"),
        "gac": Method("BRECQ + GAC", start="brecq", method="gac", options={"window": 2}),
    }
    own = BlockReconstructionSettings(scale_inputs=True, rounding="codes", affine_lr=1e-3)
    settings = QuantizeSettings(rows=rows, block_reconstruction=own, gac=GACSettings(average=0.9))
    assert settings.options(rows["brecq"]) == METHODS["brecq"]
    assert settings.options(rows["gac"]) == replace(METHODS["gac"], window=2)
    # A run folder has the settings themselves, which say the same in every version.
    stored = settings.plain()["rows"]["brecq"]
    assert stored["options"] | {"solver": None} == asdict(METHODS["brecq"])
    assert settings.options(Method(**stored)) == METHODS["brecq"]


@pytest.mark.parametrize("options", [{"method": "gac"}, {"method": "brecq", "start": "biq"}])
def test_a_published_method_of_the_other_phase_is_refused(options):
    with pytest.raises(PTQ4VMError, match="'mine'"):
        Method("mine", **options)

"""The help of `ptq4vm fit`."""

import re

import pytest
from jobs import execute


def test_the_short_help_names_bits_and_target(capsys):
    assert execute("fit --help") == 0
    text = capsys.readouterr().out
    assert "--model.qconfig.bits" in text
    assert "--model.target" in text


@pytest.mark.slow
def test_the_full_help_lists_the_settings_of_each_phase(capsys):
    with pytest.raises(SystemExit):
        execute("fit --help=all")
    text = capsys.readouterr().out
    for name in ("qconfig.bits", "target", "rounding_lr", "checkpoint", "flow_weight", "widths"):
        assert re.search(f"--model.{name}[ ,]", text)  # a second name may follow
    assert "--data.num_sequences " in text

import warnings

from ptq4vm import cli


def test_only_own_warnings_for_the_user_are_a_plain_line():
    usual = warnings.formatwarning
    with cli._own_warnings_in_one_line():
        ptq4vms = warnings.formatwarning("Take care.", UserWarning, cli.__file__, 3)
        torchs = warnings.formatwarning("Take care.", UserWarning, "/lib/torch/nn.py", 3)
    assert ptq4vms == "ptq4vm: Take care.\n"
    assert "UserWarning: Take care." in torchs
    assert warnings.formatwarning is usual

"""Tests of the answers to mistyped options."""

import pytest
from jobs import refused

from ptq4vm.cli.commands.quantize import make_options
from ptq4vm.cli.parsing.early_check import check_options
from ptq4vm.errors import PTQ4VMError

TINY = "--model BlockReconstructionModule --model.network tiny"


@pytest.mark.parametrize(
    ("line", "parts"),
    [
        ("quantise", "quantise|quantize?"),
        ("matte clip.mp4 --aplha a.mp4", "--aplha|--alpha?"),
        ("evaluate MODEL --data . --clps 3", "--clps|--clips?"),
        ("quantize --data.num_sequenzes 4", "--data.num_sequenzes|--data.num_sequences?"),
        ("quantize --block_steps many", "--block_steps|int|many"),
        ("quantize --qconfig.range_method foo", "range_method|minmax|foo"),
        ("quantize --data.source Videos --data.source.video x", "Videos|--data.source.videos?"),
        (f"fit {TINY} --model.drop_prb 0", "drop_prb|--model.drop_prob?"),
        (f"fit {TINY} --trainer.mx_epochs 3", "--trainer.mx_epochs|--trainer.max_epochs?"),
        (f"fit {TINY} --trainer.max_epochs x", "--trainer.max_epochs|int|x"),
    ],
)
def test_a_mistyped_option_is_answered_in_a_line(line, parts, capsys):
    answer = refused(capsys, line)
    for part in parts.split("|"):
        assert part in answer
    assert "usage" not in answer
    assert len(answer) < 250


@pytest.mark.parametrize("command", ["quantize", "fit"])
@pytest.mark.parametrize("text", ["", "# nothing yet\n"])
def test_an_empty_configuration_is_called_empty(tmp_path, capsys, command, text):
    (tmp_path / "mine.yaml").write_text(text)
    assert "mine.yaml is empty" in refused(capsys, f"{command} --config {tmp_path}/mine.yaml")


def test_a_mistyped_setting_of_a_file_is_answered_in_a_line(tmp_path, capsys):
    (tmp_path / "mine.yaml").write_text("data: {heigt: 64}")
    assert "--data.height?" in refused(capsys, f"quantize --config {tmp_path}/mine.yaml")


@pytest.mark.parametrize(
    "line",
    [
        "--print_config --gac.lr 1",
        "--data.source+ Videos --data.source.videos v --data.seed -1 --block_steps 3",
        "--trainer.devices 2 --rows.brecq.options.warmup=0 --config mine.yaml --bits [W4A4]",
    ],
)
def test_the_early_check_leaves_options_to_lightning(line):
    check_options(make_options(), line.split())
    with pytest.raises(PTQ4VMError, match="--gac_epochs"):
        check_options(make_options(), [*line.split(), "--gac_epochs", "many"])

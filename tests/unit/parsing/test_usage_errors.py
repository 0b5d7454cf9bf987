"""Tests of the answers to mistyped options."""

import pytest
from jobs import refused

TINY = "--model BlockReconstructionModule --model.network tiny"


@pytest.mark.parametrize(
    ("line", "parts"),
    [
        ("quantise", "quantise|quantize?"),
        ("matte clip.mp4 --aplha a.mp4", "--aplha|--alpha?"),
        ("evaluate MODEL --data . --clps 3", "--clps|--clips?"),
        ("quantize --data.num_sequenzes 4", "--data.num_sequenzes|--data.num_sequences?"),
        ("quantize --block_steps 3", "--block_steps"),
        ("quantize --bits W4A8 --model.qconfig.bits W6A6", "--bits|--model.qconfig.bits"),
        ("sensitivity modnet --sequenzes 3", "--sequenzes|--sequences?"),
        ("matte clip.mp4 --runtime x", "--runtime|openvino|pytorch|value: x"),
        ("quantize --data.source no.Such", "--data.source|no.Such|No module named 'no'"),
        (f"fit {TINY} --model.qconfig.weight_grid 3", "--model.qconfig.weight_grid|affine|3"),
        ("quantize --model.granularity blok", "--model.granularity|block"),
        ("sensitivity modnet --qconfig.placement ful", "--qconfig.placement|full"),
        ("quantize --data.eval_chunk many", "--data.eval_chunk|int|many"),
        ("quantize --model.qconfig.range_method foo", "range_method|minmax|foo"),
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
    assert len(answer.strip().splitlines()) == 1


@pytest.mark.parametrize("command", ["quantize", "fit"])
@pytest.mark.parametrize("text", ["", "# nothing yet\n"])
def test_an_empty_configuration_is_called_empty(tmp_path, capsys, command, text):
    (tmp_path / "mine.yaml").write_text(text)
    assert "mine.yaml is empty" in refused(capsys, f"{command} --config {tmp_path}/mine.yaml")


def test_a_mistyped_setting_of_a_file_is_answered_in_a_line(tmp_path, capsys):
    (tmp_path / "mine.yaml").write_text("data: {heigt: 64}")
    assert "--data.height?" in refused(capsys, f"quantize --config {tmp_path}/mine.yaml")

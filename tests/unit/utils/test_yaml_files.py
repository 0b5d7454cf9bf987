"""Tests of settings as people write them."""

from pathlib import Path

import pytest
import yaml
from jobs import refused

from ptq4vm import cli
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.yaml_files import quote_names, read_yaml


@pytest.mark.parametrize("name", ["0012", "0008", "20250101_120000", "2025-01-01", "10:11:12"])
def test_names_of_digits_are_kept(name):
    text = f"# {name}\nclips: [anna, {name}]  # as typed\n{name}: '{name}'\nrate: 0.01\n"
    assert yaml.safe_load(quote_names(text)) == {"clips": ["anna", name], name: name, "rate": 0.01}


def test_numbers_and_broken_files_stay_as_they_are():
    for text in ("a: [1, 10, 0.05, 1e-4, -3, 0]", "a: '0012"):
        assert quote_names(text) == text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_settings_are_read_in_their_encoding(tmp_path, encoding):
    path = tmp_path / "a.yaml"
    path.write_bytes("output: runs/büro\n".encode(encoding))
    assert read_yaml(path) == {"output": "runs/büro"}


def test_an_unknown_encoding_is_named(tmp_path):
    (tmp_path / "a.yaml").write_bytes("output: büro".encode("cp1252"))
    with pytest.raises(PTQ4VMError, match=r"a\.yaml .*UTF-8"):
        read_yaml(tmp_path / "a.yaml")


def test_variables_are_expanded(tmp_path, monkeypatch):
    monkeypatch.setenv("SCRATCH", "/scratch/me")
    monkeypatch.delenv("UNSET", raising=False)
    (tmp_path / "a.yaml").write_text("data: [$SCRATCH/clips, '${SCRATCH}/b', $UNSET/c, 5]")
    expected = ["/scratch/me/clips", "/scratch/me/b", "$UNSET/c", 5]
    assert read_yaml(tmp_path / "a.yaml") == {"data": expected}


def test_commands_read_settings_as_they_are_meant(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("SCRATCH", "/scratch/me")
    path = tmp_path / "mine.yaml"
    text = "trainer:\n  default_root_dir: $SCRATCH/büro\ndata:\n  root: $SCRATCH/clips\n"
    path.write_text(text, encoding="utf-8")
    words = ["--config", str(path), "--data.held_out", "[0012, 13, 20250101_120000]"]
    with pytest.raises(SystemExit):
        cli.main(["fit", "--config=fit/gac_w8a8.yaml", *words, "--print_config"])
    settings = yaml.safe_load(capsys.readouterr().out)
    assert Path(settings["trainer"]["default_root_dir"]) == Path("/scratch/me/büro")
    assert Path(settings["data"]["root"]) == Path("/scratch/me/clips")
    assert settings["data"]["held_out"] == ["0012", 13, "20250101_120000"]


@pytest.mark.parametrize(
    "line", ["base:\u00a0quick", "\u00a0 root: /clips", "  -\u202fW8A8", "\u200bbits: W8A8"]
)
def test_a_space_copied_from_a_web_page_is_named_with_its_line(tmp_path, line):
    (tmp_path / "a.yaml").write_text(f"data:\n{line}\n", encoding="utf-8")
    with pytest.raises(PTQ4VMError, match=r"a\.yaml: Line 2 .* space U\+"):
        read_yaml(tmp_path / "a.yaml")


@pytest.mark.parametrize("option", ["fit --config", "quantize --config", "quantize --recipe"])
@pytest.mark.parametrize("text", ["data:\n\troot: clips", "seed_everything: 1\n\tdata: {}"])
def test_a_tab_is_named_with_its_file_and_line(tmp_path, option, text, capsys):
    (tmp_path / "a.yaml").write_text(text)
    assert "a.yaml: Line 2 has a tab" in refused(capsys, option, tmp_path / "a.yaml")


def test_special_spaces_in_a_name_are_kept(tmp_path):
    name = "Screenshot -\u00a09.41.00\u202fAM.png"
    (tmp_path / "a.yaml").write_text(f"file: {name}\n", encoding="utf-8")
    assert read_yaml(tmp_path / "a.yaml") == {"file": name}


def test_a_double_key_is_named_with_its_file(tmp_path):
    (tmp_path / "a.yaml").write_text("data: {seed: 1}\ndata: {root: clips}\n")
    with pytest.raises(PTQ4VMError, match=r"a\.yaml: data is given twice.* 1 and 2"):
        read_yaml(tmp_path / "a.yaml")

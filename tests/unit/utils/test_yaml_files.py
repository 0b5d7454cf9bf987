"""Tests of settings as people write them."""

import locale
from pathlib import Path

import pytest
import yaml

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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_settings_are_read_in_their_encoding(tmp_path, monkeypatch, encoding):
    monkeypatch.setattr(locale, "getencoding", lambda: "cp1252")  # as on Windows
    path = tmp_path / "a.yaml"
    path.write_bytes("output: runs/büro\n".encode(encoding))
    assert read_yaml(path) == {"output": "runs/büro"}


def test_an_unknown_encoding_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr("locale.getencoding", lambda: "UTF-8")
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
    path.write_text("output: $SCRATCH/büro\ndata:\n  root: $SCRATCH/clips\n", encoding="utf-8")
    words = ["--config", str(path), "--data.held_out", "[0012, 13, 20250101_120000]"]
    with pytest.raises(SystemExit):
        cli.main(["quantize", *words, "--print_config"])
    settings = yaml.safe_load(capsys.readouterr().out)
    assert Path(settings["output"]) == Path("/scratch/me/büro")
    assert Path(settings["data"]["root"]) == Path("/scratch/me/clips")
    assert settings["data"]["held_out"] == ["0012", 13, "20250101_120000"]


def test_spaces_copied_from_a_web_page_are_ordinary_ones(tmp_path):
    text = (
        "base:\u00a0quick\n"
        "data:\n\u00a0 root:\u202f/clips\n\u2003\u200b\u2003bits:\n  -\u00a0W8A8\n"
        "\u200bfile: Screenshot -\u00a09.41.00\u202fAM.png\n"
    )
    (tmp_path / "a.yaml").write_text(text, encoding="utf-8")
    assert read_yaml(tmp_path / "a.yaml") == {
        "base": "quick",
        "data": {"root": "/clips", "bits": ["W8A8"]},
        "file": "Screenshot -\u00a09.41.00\u202fAM.png",
    }

"""Recipes by name, and the bases of fit files."""

import configparser
from pathlib import Path

import pytest

from ptq4vm import cli
from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_recipe, find_shipped, list_recipes, with_bases

ROOT = Path(__file__).parents[2]


def test_recipes_are_the_shipped_files_and_have_a_line_of_help():
    files = {path.stem for path in (ROOT / "lightning_configs" / "quantize").glob("*.yaml")}
    assert set(list_recipes()) == files
    assert all(len(text) > 10 and text[-1] != ":" for text in list_recipes().values())


def test_an_unknown_recipe_is_refused_with_the_names_there_are():
    with pytest.raises(PTQ4VMError, match=r"demo, fast, .*'w3a3'"):
        find_recipe("w3a3")


def test_a_shipped_file_is_found_unless_the_user_has_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shipped = ROOT / "lightning_configs/demo/gac.yaml"
    assert find_shipped("demo/gac.yaml") == shipped
    assert find_shipped("lightning_configs/demo/gac.yaml") == shipped
    assert find_shipped("fit/missing.yaml") is find_shipped("../setup.cfg") is None
    (tmp_path / "demo").mkdir()
    (tmp_path / "demo/gac.yaml").touch()
    assert find_shipped("demo/gac.yaml") is None


def test_a_base_can_be_a_shipped_file(tmp_path):
    path = tmp_path / "mine.yaml"
    path.write_text("base: lightning_configs/fit/biq_w8a8.yaml\n")
    assert with_bases(path)[-2] == ROOT / "lightning_configs/fit/biq_w8a8.yaml"


def test_a_file_follows_its_bases(tmp_path):
    (tmp_path / "base.yaml").write_text("a: 1\n")
    (tmp_path / "middle.yaml").write_text("base: base.yaml\n")
    path = tmp_path / "mine.yaml"
    path.write_text("base: middle.yaml\n")
    assert [file.name for file in with_bases(path)] == ["base.yaml", "middle.yaml", "mine.yaml"]


@pytest.mark.parametrize("base", ["recipe.yaml", "missing.yaml"])
def test_a_base_that_is_missing_or_itself_is_refused(tmp_path, base):
    path = tmp_path / "recipe.yaml"
    path.write_text(f"base: {base}\n")
    with pytest.raises(PTQ4VMError, match=f"recipe.yaml .*{base}"):
        with_bases(path)


@pytest.mark.parametrize("text", [b"data: [", b"\xff\xfe", b"- 1", b"data: 5"])
@pytest.mark.parametrize("option", ["--config", "--recipe"])
def test_a_file_that_is_no_configuration_is_refused(tmp_path, capsys, option, text):
    path = tmp_path / "mine.yaml"
    path.write_bytes(text)
    try:
        status = cli.main(["quantize", "--data", str(tmp_path), option, str(path)])
    except SystemExit as end:  # of the command's parser
        status = end.code
    assert status == 2
    assert "Traceback" not in capsys.readouterr().err


def test_the_wheel_lists_every_package():
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    lines = config["options"]["packages"].split("\n")
    listed = {line for line in lines if line and line[0] != "#"}
    folders = [path.parent.relative_to(ROOT) for path in (ROOT / "ptq4vm").rglob("__init__.py")]
    assert listed == {"ptq4vm.lightning_configs", *(".".join(folder.parts) for folder in folders)}

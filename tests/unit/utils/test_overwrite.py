"""Tests of the checks that keep outputs from replacing inputs and the user's files."""

from pathlib import Path

import pytest

from ptq4vm.errors import OutputError
from ptq4vm.utils.overwrite import recorded_write, require_not_inputs, require_replaceable


@pytest.fixture(autouse=True)
def _clip(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("in").mkdir()
    Path("in/clip").write_text("footage")


@pytest.mark.parametrize("output", ["in/clip", "new/../in/clip", "soft", "hard", "link/clip", "in"])
def test_an_input_is_refused_under_any_name(output):
    Path("soft").symlink_to("in/clip")
    Path("hard").hardlink_to("in/clip")
    Path("link").symlink_to("in")
    with pytest.raises(OutputError, match="input"):
        require_not_inputs([None, output], ["official", None, Path("in/clip").absolute()])
    require_not_inputs(["in/other"], ["in", "in/clip"])


def test_the_code_of_a_network_is_refused():
    Path("mine.py").write_text("def make(): ...")
    with pytest.raises(OutputError, match=r"mine\.py"):
        require_not_inputs(["mine.py"], [])


@pytest.mark.parametrize("second", ["./a", "a/b"])
def test_outputs_that_overlap_are_refused(second):
    with pytest.raises(OutputError, match="output"):
        require_not_inputs(["a", second], [])


def test_only_recorded_and_unchanged_files_are_replaceable():
    page = Path("in/page")
    for text in ("first", "second"):
        require_replaceable([page])
        with recorded_write(page) as part:
            part.write_text(text)
    page.write_text("edited")
    Path("in/dangling").symlink_to("nowhere")
    for path in (page, Path("in/clip"), Path("in/dangling")):
        with pytest.raises(OutputError, match=path.name):
            require_replaceable([path])


def test_a_file_that_appears_during_the_work_is_kept():
    table = Path("table.csv")
    with pytest.raises(OutputError, match="--overwrite"), recorded_write(table):
        table.write_text("the user's")
    assert table.read_text() == "the user's"
    with recorded_write(table, overwrite=True) as part:
        part.write_text("ours")
    assert table.read_text() == "ours"


def test_a_named_output_may_be_an_empty_file_or_a_link_to_an_earlier_output():
    Path("in/table").touch()
    Path("link").symlink_to("in/table")
    for text in ("first", "second"):
        with recorded_write(Path("link")) as part:
            part.write_text(text)
    assert Path("in/table").read_text() == "second"

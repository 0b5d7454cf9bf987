"""Tests that YAML beyond any real use is refused before it is expanded."""

import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.yaml_files import parse_yaml, read_yaml


def chain(levels, form):
    lines = [f"a{n}: &a{n} " + form.replace("X", f"*a{n - 1}") for n in range(1, levels)]
    return "\n".join(["a0: &a0 {x: 1}", *lines])


TOO_LARGE = {
    "aliases": chain(9, "[X,X,X,X,X,X,X,X,X,X]"),
    "merges": chain(30, "{<<: [X, X]}"),
    "deep aliases": chain(100, "[X]"),
    "cycle": "a: &a [*a]",
    "deep": "[" * 500 + "]" * 500,
    "long text": f"a: &a {'x' * 100_000}\nb: [{'*a,' * 1000}]",
}


@pytest.mark.parametrize("kind", TOO_LARGE)
def test_absurd_settings_are_refused(kind):
    with pytest.raises(PTQ4VMError, match="aliases"):
        parse_yaml(TOO_LARGE[kind])


def test_ordinary_aliases_are_expanded():
    assert parse_yaml("a: &a {x: [1]}\nb: {<<: *a, y: 2}")["b"] == {"x": [1], "y": 2}


def test_a_huge_file_is_refused(tmp_path):
    (tmp_path / "big.yaml").write_text("#" * 10_000_001)
    with pytest.raises(PTQ4VMError, match=r"big\.yaml"):
        read_yaml(tmp_path / "big.yaml")

"""Tests of validating JSON from external files."""

from dataclasses import dataclass
from typing import Any, Literal, TypedDict

import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.files import parse_json, parse_number, read_json, validate


class Method(TypedDict):
    name: str
    metrics: dict[str, float | None]


@dataclass(frozen=True)
class Config:
    __pydantic_config__ = {"extra": "forbid"}  # noqa: RUF012
    bits: str
    kind: Literal["a", "b"] = "a"
    names: tuple[str, ...] = ()


@pytest.mark.parametrize("text", ["[" * 10_000 + "]" * 10_000, "1" * 5000, '"\\ud800"', "{", ""])
def test_json_that_nothing_can_work_with_is_refused(text, tmp_path):
    with pytest.raises(ValueError):  # noqa: PT011  (includes JSONDecodeError)
        parse_json(text)
    path = tmp_path / "file.json"
    path.write_text(text)
    with pytest.raises(PTQ4VMError, match=r"file\.json as JSON"):
        read_json(path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_is_read_as_editors_save_it(tmp_path, encoding):
    path = tmp_path / "file.json"
    path.write_bytes('{"büro": [Infinity, 0.1]}\r\n'.encode(encoding))
    assert read_json(path) == {"büro": [float("inf"), 0.1]}


def test_what_is_no_file_is_refused(tmp_path):
    for path in (tmp_path, tmp_path / "none"):
        with pytest.raises(PTQ4VMError, match="JSON"):
            read_json(path)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (3, float), (float("nan"), float), (float("inf"), float), ("x", str), (None, str | None),
        ([1, 2], list[int]), ([1, 2], tuple[int, int]), ({"a": [1.5]}, dict[str, list[float]]),
        ({"bits": "W4A4", "names": ["x"]}, Config),
        ({"name": "x", "metrics": {"mad": None}, "more": 1}, Method), ([], list[Method]),
        ({"x": [{}]}, Any),
    ],
)  # fmt: skip
def test_values_of_the_kind_pass(value, kind):
    assert validate(value, kind, "a thing", "file", "") is value


@pytest.mark.parametrize(
    ("value", "kind", "problem"),
    [
        (True, float, "True, not a valid number"),
        (True, int, "True, not a valid integer"),
        (1.0, int, "1.0, not a valid integer"),
        (3, str | None, "3, not a valid string"),
        ([1, 2, 3], tuple[int, int], "at most 2 items .*3"),
        ([1, None], list[int], "None, not a valid integer, for 1"),
        (
            [[{"name": "x", "metrics": {"mad": "low"}}]],
            list[list[Method]],
            "'low', not a valid number, for 0.0.metrics.mad",
        ),
        ([{"name": "x"}], list[Method], "nothing for 0.metrics"),
        ({}, Config, "nothing for bits"),
        ({"bits": "x", "kind": "c"}, Config, "'c', not 'a' or 'b', for kind"),
        ({"bits": "x", "more": 1}, Config, "an unknown setting for more"),
        ([], dict, "not an object"),
    ],
)
def test_values_of_another_kind_are_refused_by_their_key(value, kind, problem):
    with pytest.raises(PTQ4VMError, match=f"a thing in file.*{problem}\\. Remove it"):
        validate(value, kind, "a thing", "file", "Remove it.")


def test_the_numbers_of_a_log():
    assert [parse_number(text) for text in ("1", "-2e3", "inf")] == [1.0, -2000.0, float("inf")]
    for text in ("", "many", "1e308"):
        with pytest.raises(ValueError, match=r"limit|float"):
            parse_number(text)


def test_an_error_shows_little_of_a_large_value():
    value = {"x" * 5000: ["y" * 5000]}
    with pytest.raises(PTQ4VMError) as caught:
        validate(value, dict[str, float], "numbers", "file", "")
    assert len(str(caught.value)) < 300

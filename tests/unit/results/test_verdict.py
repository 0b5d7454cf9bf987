"""The rules of a verdict, and the advice after a failure."""

import json
from dataclasses import replace

import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.results.advice import failure_lines, what_to_try
from ptq4vm.results.verdict import ClipScore, Limits, Verdict, leading_verdict, read_verdicts
from ptq4vm.results.verdict_tables import verdict_lines


def clip(difference, name="anna.mp4", noise=1.0, **others):
    return ClipScore(name, 8, (4, 4), difference, None, noise=noise, **others)


def verdict(*clips, limits=(1.0,), **others):
    fields = {"file": "model.onnx", "bits": "W8A8", **others}
    return Verdict(clips=list(clips), **fields).with_limits(Limits(*limits))


@pytest.mark.parametrize(("differences", "limits", "rules"), [
    ([0.3, 3.0], (1.0,), []),
    ([0.3, 3.1], (1.0,), ["difference.worst_clip"]),
    ([0.3, 3.1], (1.0, 4.0), []),
    ([0.3, 3.1], (None, 3.0), ["difference.worst_clip"]),
    ([0.5, 2.2], (1.0,), ["difference.mean"]),
    ([0.5, 8.0], (1.0,), ["difference.mean", "difference.worst_clip"]),
])  # fmt: skip
def test_the_mean_and_the_worst_clip_have_limits(differences, limits, rules):
    values = verdict(*map(clip, differences), limits=limits).values()
    assert (values["failed_rules"], values["passed"]) == (rules, not rules)


@pytest.mark.parametrize("limits", [(0.0,), (1.0, -1.0), (float("nan"),), (1.0, float("inf"))])
def test_limits_are_positive_numbers(limits):
    with pytest.raises(PTQ4VMError, match="positive"):
        Limits(*limits)


@pytest.mark.parametrize("quiet", [{"fog": 0.1}, {"noise": 0.01}])
def test_a_quiet_clip_can_raise_the_mean_but_not_lower_it(quiet):
    people = clip(0.5), clip(8.0)
    assert verdict(*people).difference == pytest.approx(2)
    assert verdict(*people, clip(0.001, **quiet)).difference == pytest.approx(2)
    assert verdict(*people, clip(16.0, **quiet)).difference == pytest.approx(4)
    assert verdict(clip(0.0, **quiet)).passed


def test_a_failure_names_its_rule_and_clip_and_says_what_to_try():
    failed = verdict(clip(0.1), clip(5.0, "room.mp4", fog=0.5), clip(0.1), bits="W4A8")
    other = verdict(clip(0.5), file="model.tflite", runtime="litert")
    assert leading_verdict([other, failed]) is failed
    assert failed.worst_first[0].name == "room.mp4"
    rule, *steps = failure_lines([other, failed])
    assert "model.onnx has 5.00 times camera noise in alpha on room.mp4" in rule
    assert "limit of 3 " in rule
    for advice in ("model.tflite", "--recipe smallest", "without people", "--max_worst_clip"):
        assert advice in " ".join(steps)
    assert "--outputs alpha" in what_to_try([verdict(clip(0.5, foreground=2.0))])[0]
    assert failure_lines([other]) == []


def test_tables_name_the_runtime_that_judged_and_show_no_control_characters():
    place = {"runtime": "onnxruntime", "runtime_version": "1.2", "cpu": "x86_64 VNNI"}
    judged = verdict(clip(9.0, "a\x1b[2J\nb.mp4"), target="tensorrt", **place)
    lines = verdict_lines([judged], by_clip=True) + failure_lines([judged])
    assert "Judged in ONNX Runtime 1.2 (not in TensorRT) on x86_64 VNNI." in lines
    assert all(line.isprintable() for line in lines)


def test_a_verdict_of_format_3_keeps_its_rules(tmp_path):
    scored = {"name": "a", "frames": 8, "size": [4, 4], "difference": 0.1, "flicker": None}
    clips = [scored, scored | {"difference": 5.0}, scored | {"difference": None, "fog": 9.0}]
    file = {"file": "model.onnx", "clips": clips, "max_difference": 1.0, "passed": True}
    (tmp_path / "verdict.json").write_text(json.dumps({"format_version": 3, "files": [file]}))
    (stored,) = read_verdicts(tmp_path)
    assert (stored.passed, stored.difference) == (True, pytest.approx(0.5**0.5))
    assert "no clip" in failure_lines([replace(stored, clips=stored.clips[2:])])[0]

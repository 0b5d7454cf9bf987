"""What a fit says about its result and its start."""

from ptq4vm.pipeline.scoring.summary import FitScores
from ptq4vm.reporting.results import Fidelity, Scores


def last_line(result):
    errors = {"float_model": (0, 0), "noise": (1, 1), "start": (2, 8), "result": result}
    scores, per_frame = {}, {}
    for name, (easy, hard) in errors.items():
        scores[name] = Scores({}, Fidelity((easy + hard) / 2, None), None)
        per_frame[name] = {"easy": {"mad_to_float": [easy]}, "hard": {"mad_to_float": [hard]}}
    return FitScores(**scores, per_frame=per_frame).lines()[-1]


def test_a_gain_in_both_means_is_told_once():
    assert "50.0% closer" in last_line((1, 4))


def test_a_gain_does_not_hide_that_the_plain_mean_rose():
    assert "+20.0%" in last_line((1, 11))


def test_a_worse_model_is_called_worse():
    zero, one, two = (Scores({}, Fidelity(mad, 0.0), None) for mad in (0.0, 1.0, 2.0))
    assert "worse: 100.0%" in FitScores(zero, one, result=two, start=one).lines()[-1]
    assert "50.0% closer" in FitScores(zero, one, result=one, start=two).lines()[-1]

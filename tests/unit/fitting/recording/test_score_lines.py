"""What a fit says about its result and its start."""

import numpy as np
import pytest
from scipy import stats

from ptq4vm.fitting.recording.scores import FitScores
from ptq4vm.results.rows import Fidelity, Scores
from ptq4vm.settings.scoring import FLOAT_ALPHA

START = (2, 8, 3, 5, 4, 6)
BETTER = (1, 7, 2, 3, 3, 5)
WORSE = (3, 9, 5, 7, 5, 8)
MIXED = (3, 7, 2, 9, 5, 6.5)


def by_model(result):
    errors = {"noise": [1] * len(result), "start": START[: len(result)], "result": result}
    return {
        model: {f"clip{n}": {"mad_to_float": [error]} for n, error in enumerate(clips)}
        for model, clips in errors.items()
    }


def scores_of(result, held_out=None):
    means = (0, 1, np.mean(result), np.mean(START[: len(result)]))
    scores = [Scores({}, Fidelity(mad, None), None) for mad in means]
    return FitScores(*scores, by_model(result), by_model(held_out) if held_out else {})


def test_the_interval_is_that_of_a_paired_t_test():
    low, high = np.expm1(stats.ttest_rel(np.log(MIXED), np.log(START)).confidence_interval())
    scores = scores_of(MIXED)
    logged = scores.logged()
    assert logged["change/evaluation/low"] == pytest.approx(low)
    assert logged["change/evaluation/high"] == pytest.approx(high)
    assert logged["change/evaluation/mean"] == pytest.approx(scores.change() - 1)
    assert f"{low:+.1%} to {high:+.1%}), 2 of 6 clips improved" in scores.lines()[-1]


@pytest.mark.parametrize(
    ("result", "said"),
    [(BETTER, "closer"), (WORSE, "worse"), (MIXED, "no clear change"), (WORSE[:3], "can't tell")],
)
def test_only_an_interval_above_zero_is_called_worse(result, said):
    scores = scores_of(result)
    assert said in scores.lines()[-1]


@pytest.mark.parametrize(
    ("filmed", "in_poor_light", "got_worse"),
    [(1.1, 0.7, False), (0.9, 1.3, True), (1.5, 0.7, True), (0.9, 1.05, False)],
)
def test_poor_light_counts_as_much_as_the_clips_as_filmed(filmed, in_poor_light, got_worse):
    poor_light = by_model([in_poor_light * error for error in START])
    scores = scores_of([filmed * error for error in START])._replace(poor_light=poor_light)
    assert scores.got_worse == got_worse
    for shown in (scores, scores.with_start_as_result()):
        assert f"in poor light    {in_poor_light - 1:+.1%} (95%" in "".join(shown.lines())


def test_the_mean_on_held_out_people_decides_which_model_is_better():
    assert scores_of(BETTER, held_out=WORSE).got_worse
    assert scores_of(BETTER, held_out=MIXED).got_worse
    assert not scores_of(WORSE, held_out=BETTER).got_worse
    assert scores_of(WORSE[:1]).got_worse
    assert scores_of([np.nan]).got_worse


def test_the_logged_result_is_the_model_that_was_kept():
    logged = scores_of(WORSE).with_start_as_result().logged()
    assert logged["result/mad_to_float"] == logged["start/mad_to_float"] == np.mean(START)
    assert logged["last/mad_to_float"] == np.mean(WORSE)


def test_a_clip_without_a_person_does_not_count():
    scores = scores_of(BETTER)
    scores.per_frame["noise"]["clip0"][FLOAT_ALPHA] = [0.0]
    assert "5 of 5 clips" in scores.lines()[-1]


def test_a_gain_does_not_hide_that_the_plain_mean_rose():
    assert "+20.0%" in scores_of((1, 11)).lines()[-1]

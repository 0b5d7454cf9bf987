"""The score "times camera noise"."""

import pytest

from ptq4vm.fitting.recording.scores import FitScores
from ptq4vm.results.camera_noise import noise_ratio
from ptq4vm.results.rows import Fidelity, Scores

ERRORS = {
    "easy": {"mad_to_float": [1.0, 7.0]},
    "hard": {"mad_to_float": [50.0, 50.0]},
    "room": {"mad_to_float": [0.25, 0.25]},
}
NOISE = {
    "easy": {"mad_to_float": [0.5, 0.5], "float_alpha": [0.0, 0.3]},
    "hard": {"mad_to_float": [100.0, 100.0], "float_alpha": [0.2, 0.2]},
    "room": {"mad_to_float": [900.0, 900.0], "float_alpha": [3e-4, 1e-5, 0.0, 0.0, 0.0]},
}


def test_each_clip_with_a_person_counts_alike():
    assert noise_ratio(ERRORS, NOISE) == pytest.approx((8 * 0.5) ** 0.5)
    assert noise_ratio(ERRORS, NOISE, frames=slice(1)) == pytest.approx((2 * 0.5) ** 0.5)
    assert noise_ratio(ERRORS, {"room": NOISE["room"]}) is None


def test_a_fit_prints_the_score_and_the_fog_and_logs_both_ratios():
    result, noise = (Scores({}, Fidelity(mad, 0.0), None) for mad in (1.0, 4.0))
    scores = FitScores(noise, noise, result, per_frame={"result": ERRORS, "noise": NOISE})
    difference, worst, _, fog = scores.lines()
    assert "8.00 times" in worst
    assert "2.00 times camera noise" in difference
    assert "0.25 in room" in fog
    assert scores.logged()["result/noise_ratio"] == pytest.approx(2)
    assert scores.logged()["result/times_noise"] == 0.25

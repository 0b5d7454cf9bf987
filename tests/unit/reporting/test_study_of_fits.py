"""`compare` on fits with several seeds, classes and starts."""

import numpy as np
from folders import write
from jobs import execute
from scipy.stats import ttest_rel

from ptq4vm.errors import flat_settings
from ptq4vm.reporting import Fidelity, ResultRow, read_run, write_metrics
from ptq4vm.reporting.paired import paired_fits
from ptq4vm.reporting.repetitions import differing_settings, group_by_settings

BIQ, GAC = "BlockReconstructionModule", "GACModule"
LAYERS = {f"layer.{number}": "W8A8" for number in range(60)}


def write_fit(root, seed=0, mad=1.0, start=None, bits="W4A4", layers=None, record=None, **fit):
    """Write the folder of a scored fit, of GAC if it has a start; return the folder."""
    folder = root / "lightning_logs" / f"version_{seed}"
    data = dict.fromkeys(("evaluation", "eval_clips", "eval_frames"))
    settings = {
        "format_version": 2,
        "network": "tiny",
        "weights": None,
        "downsample_ratio": 1.0,
        "bits": [bits],
        "qconfig": {"layer_bits": layers or {}},
        "rows": {"fit": {"title": root.name}},
        "data": {**data, "root": "/clips", "size": [32, 48], "seed": seed},
        "fit": {"phase": GAC if start else BIQ, **fit},
    }
    facts = {"seed": seed, "model": "/before/moving/quantized.safetensors", "scored_clips": "a"}
    facts["made"] = {"phase": "gac" if start else "biq"}
    if start is not None:
        earlier = read_run(start)
        stored = flat_settings(earlier.settings) | {"file": "quantized.safetensors"}
        del stored["data.seed"], stored["rows.fit.title"]
        facts["start"] = {"seed": earlier.record["seed"], "settings": stored}
    write(folder / "run.json", {"settings": settings, **facts, **(record or {})})
    row = ResultRow(root.name, bits, "", {}, fidelity=Fidelity(mad, 0.0), method="fit", plan=bits)
    write_metrics(folder / "metrics.json", [row], {})
    return folder


def grouped(*folders):
    return group_by_settings(map(read_run, folders))


def t_test(scores, baselines):
    logs = np.log(scores), np.log(baselines)
    interval = ttest_rel(*logs).confidence_interval()
    change, low, high = 100 * np.expm1([np.mean(logs[0] - logs[1]), *interval])
    return f"{change:+.0f} ({low:+.0f} to {high:+.0f})"


def test_fits_are_paired_with_their_start_and_the_first_row(tmp_path, capsys):
    mads = {"first": [2.0, 4.0, 9.0], "other": [1.0, 2.4, 4.0], "tuned": [0.9, 2.0, 3.9]}
    first = [write_fit(tmp_path / "first", n, mad, lr=1) for n, mad in enumerate(mads["first"])]
    other = [write_fit(tmp_path / "other", n, mad, lr=2) for n, mad in enumerate(mads["other"])]
    tuned = [write_fit(tmp_path / "tuned", n, mad, other[n]) for n, mad in enumerate(mads["tuned"])]
    lone = write_fit(tmp_path / "other", 7, 100.0, lr=2)
    headings, body = paired_fits(grouped(*first, lone, *other[::-1], *tuned))
    column = headings.index("MAD to float")
    pairs = [("other", "first"), ("tuned", "first"), ("tuned", "other")]
    expected = [(fit, base, "3", t_test(mads[fit], mads[base])) for fit, base in pairs]
    assert [(cells[0], cells[1], cells[3], cells[column]) for cells in body] == expected
    assert execute("compare", tmp_path) == 0
    text = capsys.readouterr().out
    assert "paired by seed" in text
    assert f"class={BIQ}, lr=2" in text


def test_fits_of_other_clips_or_seeds_are_not_paired(tmp_path):
    first = [write_fit(tmp_path / "first", seed) for seed in (0, 1)]
    later = [write_fit(tmp_path / "later", seed, lr=2) for seed in (1, 2)]
    moved = [write_fit(tmp_path / "moved", seed, record={"scored_clips": "b"}) for seed in (0, 1)]
    assert paired_fits(grouped(*first, *later, *moved)) is None


def test_rows_name_their_class_if_classes_differ(tmp_path):
    plain = write_fit(tmp_path / "plain", lr=1)
    faster = write_fit(tmp_path / "faster", lr=2)
    mine = write_fit(tmp_path / "mine", phase="Mine", lr=3)
    tuned = write_fit(tmp_path / "tuned", start=plain, lr=4)
    assert differing_settings(grouped(plain, faster)) == [{"lr": 1}, {"lr": 2}]
    assert differing_settings(grouped(plain, mine, tuned)) == [
        {"class": BIQ, "lr": 1},
        {"class": "Mine", "lr": 3},
        {"class": GAC},
    ]


def test_a_mapping_is_one_short_setting(tmp_path, capsys):
    mappings = [{}, {"head": "W8A8"}, LAYERS, LAYERS | {"layer.7": "W4A8"}]
    fits = [write_fit(tmp_path / f"fit{n}", layers=layers) for n, layers in enumerate(mappings)]
    none, one, many, others = (
        row["qconfig.layer_bits"] for row in differing_settings(grouped(*fits))
    )
    assert (none, one) == ({}, {"head": "W8A8"})
    assert many != others
    assert many.startswith("60 entries")
    tuned = [write_fit(tmp_path / f"gac{n}", start=fits[n], layers=mappings[n]) for n in (0, 2)]
    for folders in (fits[:3], fits + tuned):  # side by side, and as rows
        assert execute("compare", *folders) == 0
        assert "layer.59" not in capsys.readouterr().out


def test_settings_that_the_bits_chose_are_left_out(tmp_path):
    def fit(name, bits, lr, is_chosen=True):
        chosen = {"lr": lr} if is_chosen else {}
        return write_fit(tmp_path / name, bits=bits, lr=lr, record={"chosen": chosen})

    eight, four = fit("eight", "W8A8", 1), fit("four", "W4A4", 2)
    assert differing_settings(grouped(eight, four)) == [{}, {}]
    assert differing_settings(grouped(eight, fit("stated", "W4A4", 3, False))) == [
        {"lr": 1},
        {"lr": 3},
    ]
    assert differing_settings(grouped(four, fit("newer", "W4A4", 4))) == [{"lr": 2}, {"lr": 4}]

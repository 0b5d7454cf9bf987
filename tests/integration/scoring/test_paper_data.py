"""`published/` on the data sets as they unpack, and what their scores cover."""

import csv
from pathlib import Path

import pytest
import yaml
from jobs import execute, refused
from layouts import write_video
from scored_data import (
    FIT,
    PUBLISHED,
    SMALL,
    evaluated,
    read,
    results_of,
    write_test_set,
    write_training_data,
)

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_no_report"),
]
GAC = "fit --config fit/gac_ofa_w4a4.yaml --config published/gac.yaml --trainer.max_epochs 1"


@pytest.mark.parametrize("test_set", ["evaluation/videomatte_512x288", "videomatte_512x288"])
def test_both_phases_calibrate_on_the_same_data_and_score_all_frames(test_set):
    write_training_data()
    write_test_set(f"data/{test_set}", frames=10)
    contents = []
    for line, root in ((PUBLISHED, "qdrop_w4a4"), (GAC, "gac_ofa_w4a4")):
        logger = f"--config logger/csv.yaml --trainer.logger.save_dir runs/{root}"
        assert execute(f"{line} --data.root data {logger}", *SMALL) == 0
        (record,) = Path("runs", root).rglob("run.json")
        contents.append(read(record)["settings"]["content"]["calibration"])
        meta = results_of(record.parent)["meta"]
        assert (meta["scored"]["frames"], meta["validated"]["frames"]) == (20, 16)
        logged = record.with_name("hparams.yaml").read_text(encoding="utf-8")
        assert "videomatte_512x288: 2 clips, 20 frames" in logged
    assert contents[0] == contents[1]


def test_our_fits_say_that_they_score_eight_frames(capsys):
    write_training_data()
    write_test_set("data/evaluation/videomatte_512x288", frames=10)
    assert execute(f"{FIT} --data.root data --data.source.photographs false", *SMALL) == 0
    line = "videomatte_512x288: 2 clips, 16 of 20 frames, 48×32, downsample ratio 1"
    line += ", low-resolution protocol"
    assert line in capsys.readouterr().out
    assert execute("compare runs --latex table.tex --csv table.csv") == 0
    assert f"Scored on {line}." in capsys.readouterr().out
    assert r"videomatte\_512x288: 2 clips, 16 of 20 frames" in Path("table.tex").read_text()
    with Path("table.csv").open(encoding="utf-8") as table:
        assert {row["scored"] for row in csv.DictReader(table)} == {line}


def test_calibration_clips_are_not_scored_silently(capsys):
    for name in "abcde":
        write_video(Path("clips", f"{name}.avi"))
    assert execute(f"{FIT} --data.root clips --data.source.photographs false", *SMALL) == 0
    assert "calibration clip" not in capsys.readouterr().out
    assert evaluated("runs/qdrop_w4a4", "clips")["meta"]["scored"]["calibrated"] == 4
    assert "includes 4 calibration clips" in capsys.readouterr().out

    write_test_set("data/evaluation/set")
    both = "--data.source EvaluationTree --data.evaluation evaluation"
    assert execute(f"{FIT} --data.root data {both}", *SMALL) == 0
    assert "includes 2 calibration clips" in capsys.readouterr().out


def test_two_test_sets_name_the_option_that_chooses(capsys):
    write_training_data()
    for name in ("videomatte_512x288", "videomatte_1920x1080"):
        write_test_set(f"data/evaluation/{name}")
    message = refused(capsys, f"{PUBLISHED} --data.root data", *SMALL)
    assert "--data.evaluation evaluation/videomatte_1920x1080" in message


def test_a_published_file_keeps_the_users_source(capsys):
    source = {"class_path": "ptq4vm.data.Videos", "init_args": {"videos": "mine"}}
    settings = {"base": "fit/qdrop_w4a4.yaml", "data": {"source": source}}
    Path("mine.yaml").write_text(yaml.safe_dump(settings))
    with pytest.raises(SystemExit, match="0"):
        execute("fit --config mine.yaml --config published/biq.yaml --print_config")
    printed = yaml.safe_load(capsys.readouterr().out)["data"]["source"]
    assert printed["init_args"]["videos"] == "mine"

import json
import re
from base64 import b64decode
from html import unescape

import numpy as np
import pytest
from folders import CLIPS, FRAMES, make_clips, make_inside, write, write_frames, write_run

from ptq4vm.deploy import Speed
from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.report.page import write_page
from ptq4vm.results.rows import Fidelity, Scores, write_scores, write_speeds
from ptq4vm.results.run_folder import read_run
from ptq4vm.results.verdict import ClipScore, Verdict, write_verdicts
from ptq4vm.video import open_frames


def page(run, clips=None, bits=("W8A8", "W4A8"), **options):
    clips = make_clips(bits) if clips is None else clips
    write_page(read_run(run), clips, make_inside(bits), run / "report.html", **options)
    return (run / "report.html").read_text()


def pictures(html):
    return json.loads(re.search(r'id="pictures">(.*?)</script>', html, re.DOTALL)[1])


def test_the_page_holds_all_it_shows_and_asks_the_network_for_nothing(tmp_path):
    html = page(write_run(tmp_path / "run"))
    assert not re.search(r"(src|href)=[\"'](?!#|data:)", html)
    assert "http" not in html
    assert "@import" not in html
    clips = pictures(html)
    assert [clip["name"] for clip in clips] == list(CLIPS)
    assert all(
        shot["error"]["W4A8"].startswith("data:image/webp;base64,") for shot in clips[0]["frames"]
    )
    assert clips[0]["frames"][0]["truth"]
    assert not clips[1]["frames"][0]["truth"]
    for text in (
        "9.00 (×1.80)",
        "BIQ + &lt;GAC&gt;",
        "0123456789abcdef",
        "not as it is: an affine grid.",
    ):
        assert text in html
    assert html.count("<polyline") == 2 * len(CLIPS) * 5 + 2
    assert "encoder: rounded to nearest 0.4" in html


def test_what_was_measured_besides_is_shown(tmp_path):
    run = write_run(tmp_path / "run")
    assert "not measured" in page(run)
    assert "quantized alone" not in page(run)
    speed = Speed("w8a8.onnx", "W8A8", "openvino", "78 int8", 3.8, 12.5, 13.0, 80.0, 99.0)
    write_speeds(run / "speed.json", [speed], {"size": "288x512"})
    errors = {"W4A4": {"mad": 3.5, "dtssd": 1.0}}
    write(
        run / "sensitivity.json",
        {"settings": {}, "layers": [{"name": "decoder.last", "errors": errors}]},
    )
    html = page(run)
    assert "12.50" in html
    assert "openvino (78 int8)" in html
    assert "decoder.last: W4A4 3.5" in html


def test_distances_to_float_stand_beside_that_by_camera_noise(tmp_path):
    run = write_run(tmp_path / "run", bits=("W8A8",))
    assert "camera noise" not in page(run, bits=["W8A8"])  # as runs of earlier versions
    write_scores(run / "noise.json", Scores({}, Fidelity(4.0, 1.0), None), "0123456789abcdef")
    write_frames(run / "noise", 3.5)
    html = unescape(page(run, bits=["W8A8"]))
    for text in (
        f"{(7 + (FRAMES - 1) / 2) / (3.5 + (FRAMES - 1) / 2):.2f} times camera noise",
        "2.00 times in first frames",
        "1.54 times in flicker",
        "50% of",
    ):
        assert text in html
    assert '<th scope="col">MAD to float, ×noise</th>' in html


def test_an_old_run_without_frames_is_said_so(tmp_path):
    run = write_run(tmp_path / "run")
    for path in run.rglob("*.frames.json"):
        path.unlink()
    for path in run.rglob("metrics.csv"):
        path.unlink()
    (run / "run.json").unlink()
    html = page(run, clips=[], problem="the <evaluation> was moved")
    for text in (
        "no scores of single frames",
        "no record of versions",
        "the &lt;evaluation&gt; was moved",
    ):
        assert text in html
    assert "Losses" not in html


@pytest.mark.parametrize(("path", "message"), [
    ("w8a8/biq/version_0/metrics.csv", r"biq/version_0/metrics\.csv is damaged"),
    ("w4a8/ofa.frames.json", "as JSON"),
    ("float.frames.json", "Expected numbers by clip"),
    ("sensitivity.json", "as JSON"),
])  # fmt: skip
def test_a_damaged_file_is_told(tmp_path, path, message):
    run = write_run(tmp_path / "run")
    if path == "float.frames.json":
        damaged = '{"clip": {"mad": "many"}}'
    else:
        damaged = "biq/block,biq/hard\nnonsense,1\n"
    (run / path).write_text(damaged)
    with pytest.raises(PTQ4VMError, match=message):
        page(run)
    assert not (run / "report.html").exists()


def test_a_run_that_diverged_is_shown_as_far_as_it_goes(tmp_path):
    run = write_run(tmp_path / "run")
    (run / "w8a8" / "ofa.frames.json").write_text(
        '{"set/clip one": {"mad": [NaN, 1.0], "dtssd": [0.0, Infinity]}}'
    )
    (run / "w8a8" / "ofa" / "version_3" / "metrics.csv").write_text(
        "gac/loss,step\n0.5,9\nnan,19\n"
    )
    (run / "w8a8" / "biq" / "version_0" / "metrics.csv").write_text(
        "biq/block,biq/hard,biq/nearest\n0.0,nan,0.4\n1.0,inf,1.0\n"
    )
    html = page(run)
    assert "nan" not in html.partition('id="pictures"')[0].lower()
    assert html.count("<polyline") == 2 * len(CLIPS) * 5 + 2 - 4


def test_a_row_of_another_run_is_refused(tmp_path):
    run = write_run(tmp_path / "run")
    table = json.loads((run / "metrics.json").read_text())
    table["rows"][1]["method"] = "../biq"
    (run / "metrics.json").write_text(json.dumps(table))
    with pytest.raises(PTQ4VMError, match=r"metrics\.json is damaged"):
        page(run)


def test_the_report_begins_with_difference_speed_and_size(tmp_path):
    run = write_run(tmp_path / "run", bits=("W8A8",))
    write_scores(run / "noise.json", Scores({}, Fidelity(4.0, 1.0), None), "0123456789abcdef")
    write_frames(run / "noise", 14.0)
    speeds = [
        Speed("run/w32a32/model.onnx", "", "openvino", "", 3.8, 300.0, 300.0, 1000 / 300, 99.0),
        Speed("run/w8a8/model.onnx", "", "openvino", "", 3.8, 200.0, 200.0, 1000 / 200, 99.0),
    ]
    write_speeds(run / "speed.json", speeds, {"size": "720x1280"})
    html = unescape(page(run, bits=["W8A8"]))
    figures = re.findall(r"<dd>(.*?)</dd>", html)
    assert figures[0] == "0.58 times camera noise"
    assert "1.50 times" in figures[1]
    assert "3.80 MB" in figures[2]
    assert f"{2 * FRAMES} frames of 2 clips" in html
    assert "ptq4vm matte CLIP --model run " in html
    assert str(run.parent) not in html


def test_each_clip_has_a_video_of_all_models_side_by_side(tmp_path):
    html = page(write_run(tmp_path / "run"))
    videos = re.findall(r'src="data:video/mp4;base64,(.*?)"', html)
    assert len(videos) == len(CLIPS)
    (tmp_path / "clip.mp4").write_bytes(b64decode(videos[0]))
    frames = list(open_frames(tmp_path / "clip.mp4"))
    assert len(frames) == FRAMES
    source, float_alpha, first, second = np.split(frames[0], 4, axis=1)  # 64 pixels wide each
    assert source.min() < 50 < 200 < source.max()
    assert float_alpha.min() > 240
    assert max(first.max(), second.max()) < 15


def test_a_single_photograph_counts_as_one_frame(tmp_path):
    run = write_run(tmp_path / "run", bits=("W8A8",))
    photograph = ClipScore("anna.jpg", 1, (4, 4), 1.35, None)
    write_verdicts(run / "w8a8", [Verdict("model.onnx", [photograph])])
    assert "1 frame of 1 clip" in page(run, bits=["W8A8"])


def test_fog_in_a_clip_without_people_is_reported_and_does_not_count(tmp_path):
    run = write_run(tmp_path / "run", bits=("W8A8",))
    room = ClipScore("room.mp4", 9, (4, 4), None, None, fog=25.0)
    anna = ClipScore("anna.mp4", 9, (4, 4), 1.35, 1.0)
    write_verdicts(run / "w8a8", [Verdict("model.onnx", [anna, room])])
    html = page(run, bits=["W8A8"])
    for text in ("1.35 times camera noise", "9 frames of 1 clip", "2.50 % of alpha", "in room.mp4"):
        assert text in html

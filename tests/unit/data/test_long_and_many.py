"""What is read of long videos and of many depends on the sequences, not on their length."""

import shutil
from itertools import accumulate

import pytest
import torch
from counting import count_reading
from layouts import shot, sign, write_all, write_shots, write_video

from ptq4vm.data import Auto, DataSettings, VideoMattingDataModule, Videos
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.types import MattingOutput, Teacher
from ptq4vm.video.reader import VideoReader

SHOTS = 20 * [25, 14, 41]
CUTS = list(accumulate(SHOTS))[:-1]


@pytest.fixture(scope="module")
def film(tmp_path_factory):
    return write_shots(tmp_path_factory.mktemp("long") / "film.avi", *SHOTS)


def test_a_long_video_is_decoded_around_its_sequences(film, tmp_path, monkeypatch):
    frames, _ = count_reading(monkeypatch)
    data = VideoMattingDataModule(
        film.parent, Videos(".", names=("film",)), held_out=["film"], score_held_out=True,
        num_sequences=8, seq_length=12, height=32, width=48, eval_frames=10, cache_dir=tmp_path,
    )  # fmt: skip
    data.fingerprint()
    assert len(data.evaluation_set[0].src) == 10
    assert frames.total() < 8 * 2 * (8 + 12) + 20
    starts = [position.start for position in data._prepared.positions]
    assert len(set(starts)) == 8
    for start in starts:
        assert not any(start < cut < start + 12 for cut in CUTS)


def test_cuts_are_found_from_a_few_frames_before(film):
    source = Videos(str(film.parent)).open(DataSettings(num_sequences=1))
    assert source.num_frames(0) == sum(SHOTS)
    for start in (0, 17, 24, 790, 1000, 1570):
        within = [cut for cut in CUTS if start < cut < start + 30]
        assert source.cuts(0, start, start + 30) == within


def write_copies(folder, count):
    first = write_video(folder / "000.avi", frames=6)
    for number in range(1, count):
        sign(shutil.copy(first, folder / f"{number:03d}.avi"))


def test_only_clips_that_are_drawn_or_scored_are_opened(tmp_path, monkeypatch):
    write_copies(tmp_path / "clips", 100)
    _, opened = count_reading(monkeypatch)
    settings = {"num_sequences": 6, "seq_length": 3, "cache_dir": tmp_path / "cache"}
    data = VideoMattingDataModule(tmp_path / "clips", Auto(), **settings)
    data.fingerprint()
    data.evaluation_set.fingerprint()
    scored = {chunk.clip for chunk in data.evaluation_set.chunks}
    assert len(scored) == data.settings()["eval_clips"] == 8
    assert len(opened) <= 6 + 8 + 1
    every = VideoMattingDataModule(tmp_path / "clips", Auto(), eval_clips=20, **settings)
    assert every.settings()["eval_clips"] is None  # as in runs that scored all by default
    assert len(every.evaluation_set.chunks) == 20
    by_suffix = VideoMattingDataModule(tmp_path / "clips", Auto(), held_out=["09?.avi"], **settings)
    assert by_suffix.settings()["eval_clips"] == 8


def test_all_held_out_videos_of_few_are_scored(tmp_path):
    write_copies(tmp_path, 44)
    for clips in (None, 3, 20):
        data = VideoMattingDataModule(tmp_path, Auto(), eval_clips=clips)
        assert data.settings()["eval_clips"] == clips


@pytest.mark.parametrize("frames", [3, 8])
def test_scoring_the_first_frames_does_not_look_for_the_end(tmp_path, monkeypatch, frames):
    write_all(tmp_path / "long.avi", shot(0, 9))
    write_all(tmp_path / "short.avi", shot(1, 2))
    source = Videos(".").open(DataSettings(tmp_path))
    monkeypatch.delattr(VideoReader, "count")
    clips = EvaluationChunks(source, 8, frames=frames)
    teacher = Teacher(lambda src: MattingOutput(src, torch.ones_like(src), ()), "all")
    assert clips.find_people(teacher) == {0: 0}
    assert [len(clip.src) for clip in clips] == [frames, 2]

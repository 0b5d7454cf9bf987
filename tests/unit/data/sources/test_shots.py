import threading
import warnings

import pytest
import torch
from layouts import (
    alpha,
    make_flow,
    make_teacher,
    write_all,
    write_backgrounds,
    write_evaluation,
    write_shots,
    write_video,
)

from ptq4vm.data import (
    Builtin,
    Composites,
    CutOuts,
    DataSettings,
    EvaluationTree,
    VideoMattingDataModule,
    Videos,
)
from ptq4vm.data.calibration.sampling import draw_from_all, draw_sequences
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.data.storage import write_tensors
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.reader import VideoReader

SMALL = DataSettings(size=(32, 48))


@pytest.mark.parametrize("name", ["a.avi", "a"])
def test_sequences_lie_within_shots(tmp_path, name):
    write_shots(tmp_path / "v" / name, 9, 8, 7)
    source = Videos(tmp_path / "v").open()
    assert source.num_frames(0) == 24
    assert source.cuts(0, 0, 24) == [9, 17]
    assert source.cuts(0, 9, 17) == []
    within = {0, 1, 2, 3, 4, 9, 10, 11, 12, 17, 18, 19}
    assert {place.start for place in draw_sequences(source, 200, 5, seed=0)} == within
    people = CutOuts(tmp_path / "v", write_backgrounds(tmp_path / "bg")).open(SMALL)
    assert {place.start for place in draw_sequences(people, 40, 5, seed=0)} <= within


def test_sequences_of_clips_without_cuts_are_those_of_before(tmp_path):
    """Compare with a draw that ignores shots: the generator must be consumed equally."""
    write_shots(tmp_path / "a.avi", 20)
    generator = torch.Generator().manual_seed(3)
    expected = []
    for _ in range(10):
        torch.randperm(1, generator=generator)
        expected.append(int(torch.randint(17, (), generator=generator)))
    drawn = draw_sequences(Videos(tmp_path).open(), 10, 4, seed=3)
    assert [place.start for place in drawn] == expected


def test_threads_search_the_videos_and_change_no_sequence(tmp_path, monkeypatch):
    for name, shots in {"a": (20,), "b": (9, 8, 7), "c": (3,), "d": (50,), "e": (6, 40)}.items():
        write_shots(tmp_path / f"{name}.avi", *shots)
    decode, threads = VideoReader._decode_from, []

    def noted(reader, start):
        threads.append(threading.current_thread())
        return decode(reader, start)

    def draw(count, threads):
        source = Videos(tmp_path).open(DataSettings(num_sequences=1))  # the clips count as long
        return [place[1:] for place in draw_sequences(source, count, 5, 0, threads=threads)]

    assert draw(12, threads=3) == draw(12, threads=1)
    for name in "bce":
        (tmp_path / f"{name}.avi").unlink()
    monkeypatch.setattr(VideoReader, "_decode_from", noted)
    draw(4, threads=3)
    assert len(threads) >= 2 + 2  # the counts, and the cuts
    assert threading.main_thread() not in threads


def test_sequences_longer_than_every_shot_are_refused(tmp_path):
    write_shots(tmp_path / "long.avi", 12, 9)
    write_video(tmp_path / "short.avi", frames=3)
    with pytest.raises(PTQ4VMError, match=r"seq_length = 13 .* 12, in .*long\.avi"):
        draw_sequences(Videos(tmp_path).open(), 4, 13, seed=0)


@pytest.mark.slow
def test_cuts_in_folders_of_images_are_looked_for_where_sequences_lie(tmp_path):
    for colors, mattes in (("fg/train/fgr/a", "fg/train/pha/a"), ("ev/s/a/com", "ev/s/a/pha")):
        write_shots(tmp_path / colors, 9, 9)
        write_all(tmp_path / mattes, [alpha(0)] * 18)
    foregrounds = Composites(tmp_path / "fg", write_backgrounds(tmp_path / "bg")).open(SMALL)
    for source in (foregrounds, EvaluationTree(tmp_path / "ev").open()):
        places = draw_sequences(source, 14, 8, seed=0)
        assert {place.start for place in places} == {0, 1, 9, 10}


def test_a_video_is_looked_through_once(tmp_path, monkeypatch):
    path = write_shots(tmp_path / "v" / "a.avi", 9, 8)
    sampled = []
    sample = VideoReader.sample_with_opacity

    def counted(reader, start, stop):
        sampled.append(reader.path.name)
        yield from sample(reader, start, stop)

    monkeypatch.setattr(VideoReader, "sample_with_opacity", counted)

    def shots(cache="renamed"):
        source = Videos(tmp_path / "v").open(DataSettings(cache_dir=tmp_path / cache))
        return source.num_frames(0), source.cuts(0, 0, 17)

    assert shots("cache") == (17, [9])
    (tmp_path / "cache").rename(tmp_path / "renamed")
    assert shots() == (17, [9])
    assert sampled == ["a.avi"]
    (cached,) = (tmp_path / "renamed" / "shots").rglob("*.*")
    cached.write_bytes(cached.read_bytes()[:-1])
    with pytest.warns(UserWarning, match="damaged"):
        assert shots() == (17, [9])
    write_shots(path, 6, 7)
    source = Videos(tmp_path / "v").open(DataSettings(cache_dir=tmp_path / "cache"))
    assert source.cuts(0, 0, 13) == [6]


def test_far_too_long_sequences_are_refused_before_anything_is_read(tmp_path, monkeypatch):
    write_video(tmp_path / "v" / "a.avi", frames=3)
    write_video(tmp_path / "v" / "b.avi", frames=8)

    def read(reader, start):
        yield pytest.fail(f"{reader.path} is read")

    monkeypatch.setattr(VideoReader, "_decode_from", read)
    source = Videos(tmp_path / "v").open()
    with pytest.raises(PTQ4VMError, match=r"seq_length = 1000 .* 8, in clip v/b\.avi"):
        draw_from_all([Builtin().make("train", (32, 48), 1, 2000), source], 4, 1000, 0)
    scenes = CutOuts(tmp_path / "v", write_backgrounds(tmp_path / "bg")).open(SMALL)
    with pytest.raises(PTQ4VMError, match=r"8, in clip v/b\.avi\+"):
        draw_sequences(scenes, 4, 1000, 0)


def test_containers_are_not_trusted_with_little(tmp_path):
    """Accept frame counts of the container that are missing or wrong by less than half."""
    write_video(tmp_path / "a.avi", frames=16)
    for claim in (9, 0, -1, 16):
        source = Videos(tmp_path).open()
        source._clip(0).num_frames = claim
        assert draw_sequences(source, 1, 16, 0)[0].start == 0


@pytest.mark.parametrize("chunk", [3, 25])
def test_cuts_in_evaluation_clips_are_named_once(tmp_path, chunk):
    write_shots(tmp_path / "s/cut/com", 7, 6)
    write_shots(tmp_path / "s/one/com", 13)
    for clip in ("cut", "one"):
        write_all(tmp_path / "s" / clip / "pha", [alpha(0)] * 13)
    chunks = EvaluationChunks(EvaluationTree(tmp_path).open(), chunk)
    with pytest.warns(UserWarning, match=r"s/cut .*frame 7\b") as caught:
        clips = [chunks[index] for index in range(len(chunks))]
    assert len(caught) == 1
    assert {clip.start for clip in clips} == set(range(0, 13, chunk))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for index in range(len(chunks)):
            chunks[index]


def test_built_in_clips_have_no_cuts():
    cutout = lambda src: make_teacher()[0].forward(src).pha  # noqa: E731
    source = Builtin().make("test", (96, 160), 4, 25, cutout=cutout)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        chunks = EvaluationChunks(source, 10)
        for index in range(len(chunks)):
            chunks[index]


def test_each_long_step_reports_its_progress(tmp_path):
    write_video(tmp_path / "vid" / "a.avi")
    write_backgrounds(tmp_path / "bg")
    write_evaluation(tmp_path / "ev")
    module = VideoMattingDataModule(
        tmp_path, CutOuts("vid", "bg"), evaluation="ev",
        height=32, width=48, cache_dir=tmp_path / "cache",
        num_sequences=2,
    )  # fmt: skip
    tasks = {}

    def progress(done, total, task):
        tasks.setdefault(task)

    module.attach(make_teacher()[0], make_flow()[0], progress)
    module.add_references(make_teacher()[0], progress=progress)
    assert list(tasks) == [
        "drawing sequences", "looking for calibration sequences", "calibration sequences",
        "matting evaluation clips with the float model",
    ]  # fmt: skip


def test_sequences_drawn_elsewhere_are_another_set(tmp_path):
    """Use another cache folder if the cuts found in the same files have changed."""
    write_shots(tmp_path / "vid" / "a.avi", 20)
    write_evaluation(tmp_path / "ev")
    folders = []
    for _ in range(2):
        for path in (tmp_path / "cache" / "shots").rglob("*.*"):
            cuts = torch.tensor([4, 8, 12, 16])
            write_tensors(path, {"frames": torch.tensor(20), "cuts": cuts})
        module = VideoMattingDataModule(
            tmp_path, Videos("vid"), evaluation="ev", height=32, width=48,
            cache_dir=tmp_path / "cache", num_sequences=8, seq_length=3,
        )  # fmt: skip
        module.attach(make_teacher()[0], make_flow()[0])
        folders.append(module.calibration_set.folder)
    assert folders[0] != folders[1]


def test_calibration_clips_without_people_are_refused(tmp_path):
    """The empty matte of the built-in portrait is reported only once it is scored."""
    write_shots(tmp_path / "vid" / "a.avi", 8)

    def blind(src, state=None):
        return make_teacher()[0].forward(src, state)._replace(pha=torch.zeros_like(src[:, :, :1]))

    teacher = make_teacher()[0]._replace(forward=blind, key="blind")
    settings = {"height": 32, "width": 48, "num_sequences": 2, "seq_length": 2}
    settings["cache_dir"] = tmp_path / "cache"
    module = VideoMattingDataModule(tmp_path, Videos("vid"), **settings)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(PTQ4VMError, match="no person in the calibration clips"):
            module.attach(teacher, make_flow()[0])
    with pytest.warns(UserWarning, match=r"no person in the built-in portrait"):
        module.val_dataloader()

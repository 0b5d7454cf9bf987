"""Recognition of data layouts, and evaluation on videos kept out of calibration."""

import re
import shutil
import unicodedata
from pathlib import Path

import pytest
import torch
from layouts import (
    make_flow,
    make_teacher,
    picture,
    shot,
    write,
    write_all,
    write_backgrounds,
    write_evaluation,
    write_foregrounds,
    write_video,
)

from ptq4vm.data import Auto, CutOuts, DataSettings, VideoMattingDataModule, Videos
from ptq4vm.data.inputs import DataFolders, discover, held_out_clips
from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.adaptation import _data
from ptq4vm.pipeline.evaluation import open_clips
from ptq4vm.video.folders import list_clips


def write_videos(folder, count):
    folder.mkdir(parents=True, exist_ok=True)
    for number in range(count):
        write_video(folder / f"clip [{number}].mkv")


def test_layouts_are_found_in_the_root_and_below(tmp_path):
    write_foregrounds(tmp_path / "people")
    write_backgrounds(tmp_path / "bg")
    write_evaluation(tmp_path / "judge")
    write_videos(tmp_path / "mine", 1)
    assert discover(tmp_path) == DataFolders("mine", "people", "bg", "judge")
    assert discover(tmp_path / "mine") == DataFolders(videos=".")


def test_videos_of_several_folders_are_taken_unless_one_is_named(tmp_path):
    write_videos(tmp_path / "a", 1)
    write_videos(tmp_path / "b" / "deep", 1)
    assert discover(tmp_path) == DataFolders(".")
    names = Videos(".").open(DataSettings(tmp_path)).names
    assert names == [f"{tmp_path.name}/{clip}/clip [0].mkv" for clip in ("a", "b/deep")]
    assert discover(tmp_path, videos="b").videos == "b"
    write_backgrounds(tmp_path / "c/bg")
    write_backgrounds(tmp_path / "d/bg")
    with pytest.raises(PTQ4VMError, match=r"c/bg, d/bg.*--data.source.backgrounds"):
        discover(tmp_path)
    folders = discover(tmp_path, videos="b", backgrounds="d/bg")
    assert folders == DataFolders("b", backgrounds="d/bg")


@pytest.mark.parametrize("missing", [True, False])
def test_a_root_without_clips_is_refused(tmp_path, missing):
    root = tmp_path / "nothing" if missing else tmp_path
    with pytest.raises(PTQ4VMError, match=re.escape(str(root))):
        discover(root)


def test_every_fifth_clip_is_held_out():
    assert held_out_clips([]) == held_out_clips(["a"]) == []
    assert held_out_clips(["a", "b", "c"]) == ["c"]
    assert held_out_clips(list("abcdefghijk")) == ["e", "j"]


def test_auto_scores_videos_that_calibration_never_sees(tmp_path, monkeypatch):
    write_videos(tmp_path / "clips", 6)
    monkeypatch.chdir(tmp_path)
    data = VideoMattingDataModule(
        Path("clips"), Auto(), num_sequences=4, seq_length=2, height=32, width=48,
        cache_dir=tmp_path / "cache",
    )  # fmt: skip
    teacher, flow = make_teacher()[0], make_flow()[0]
    data.attach(teacher, flow)
    data.add_references(teacher)
    assert data.settings()["sources"] == [
        {"source": "CutOuts", "videos": ".", "backgrounds": None, "photographs": True},
        {"source": "Videos", "names": None, "videos": "."},
    ]
    assert [type(source) for source in data._prepared.settings.sources] == [CutOuts, Videos]
    for source in data._prepared.sources:
        assert not any("[4]" in name for name in source.names)
    clips = [data.evaluation_set[index] for index in range(len(data.evaluation_set))]
    assert {clip.name for clip in clips} == {"clips/clip [4].mkv"}
    assert all(clip.pha is None and clip.float_pha is not None for clip in clips)
    assert torch.isfinite(clips[0].float_pha).all()


@pytest.mark.filterwarnings("ignore:.*only one clip")
def test_auto_adds_the_people_of_photographs_if_asked(tmp_path):
    write_videos(tmp_path, 1)
    data = VideoMattingDataModule(tmp_path, Auto(photographs=True))
    assert {"source": "Builtin"} in data.settings()["sources"]


def write_images(folder, *widths):
    for number, width in enumerate(widths):
        write(folder / f"IMG_{number}.jpg", picture(number, 40, width))


def test_photographs_in_a_folder_of_videos_are_no_clip(tmp_path):
    write_videos(tmp_path, 1)
    write_images(tmp_path / "photographs", 48, 64)
    write_images(tmp_path / "frames", 48, 48)
    names = Videos(".").open(DataSettings(tmp_path)).listed
    assert names == ["clip [0].mkv", "frames"]


def test_hidden_files_are_no_clips(tmp_path):
    """As macOS writes them to memory cards and network disks."""
    clip = write_video(tmp_path / "take.avi")
    (tmp_path / "._take.avi").write_bytes(b"metadata")
    assert list_clips(tmp_path) == [clip]


def test_a_clip_is_told_from_others_of_its_name(tmp_path, monkeypatch):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    files = [write_video(tmp_path / name) for name in ("take.avi", "take.mkv")]
    versions = [tmp_path / "sh010.v001", tmp_path / "sh010.v002"]
    for folder in versions:
        write_images(folder, 48, 48)
    for clip in files:
        data = open_clips(clip, {})
        assert data.evaluation_set.source.names == [f"{tmp_path.name}/{clip.name}"]
    for clip in files + versions:
        data = _data(clip)
        assert data.evaluation_set.source.names == [f"{tmp_path.name}/{clip.name}"]


def test_one_of_two_clips_of_a_name_is_held_out(tmp_path):
    for name in ("take.avi", "take.mkv"):
        write_video(tmp_path / "clips" / name)
    data = VideoMattingDataModule(
        tmp_path / "clips", Auto(), num_sequences=2, seq_length=2, height=32, width=48,
        cache_dir=tmp_path / "cache",
    )  # fmt: skip
    data.setup("fit")
    assert data._prepared.sources[1].names == ["clips/take.avi"]
    assert data.evaluation_set.source.names == ["clips/take.mkv"]


def test_frames_beside_a_folder_of_videos_are_used(tmp_path):
    write_videos(tmp_path / "videos", 1)
    write_images(tmp_path / "frames", 48, 48)
    assert discover(tmp_path) == DataFolders(".")


def test_one_video_is_calibrated_on_and_built_in_clips_are_scored(tmp_path):
    write_videos(tmp_path, 1)
    data = VideoMattingDataModule(tmp_path, Auto(), cache_dir=tmp_path / "cache")
    with pytest.warns(UserWarning, match="built-in clips are scored"):
        settings = data.settings()
    assert settings["evaluation"] is None
    assert settings["held_out"] == []


def test_a_video_may_stand_for_a_folder_of_it_alone(tmp_path):
    clip = tmp_path / "clips" / "clip [0].mkv"
    write_videos(clip.parent, 2)
    (tmp_path / "alone").mkdir()
    shutil.copy(clip, tmp_path / "alone")
    fingerprints = []
    for root in (clip, tmp_path / "alone"):
        data = VideoMattingDataModule(
            root, Auto(), num_sequences=2, seq_length=2, height=32, width=48
        )
        with pytest.warns(UserWarning, match="built-in clips are scored"):
            data.setup("fit")
        fingerprints.append(data.fingerprint())
    assert fingerprints[0] == fingerprints[1]


def test_scoring_held_out_videos_wants_their_names(tmp_path):
    write_videos(tmp_path, 1)
    data = VideoMattingDataModule(tmp_path, Videos("."), score_held_out=True)
    with pytest.raises(PTQ4VMError, match=r"--data\.held_out"):
        data.setup("test")


def test_the_frames_of_one_video_may_stand_for_a_folder_of_it(tmp_path, monkeypatch):
    write_images(tmp_path / "clip", 48, 48)
    assert discover(tmp_path) == discover(tmp_path / "clip") == DataFolders(".")
    above = Videos(".").open(DataSettings(tmp_path))
    monkeypatch.chdir(tmp_path / "clip")
    for root in (tmp_path / "clip", Path()):
        source = Videos(".").open(DataSettings(root))
        assert source.names == above.names == [f"{tmp_path.name}/clip"]
        assert source.fingerprint() == above.fingerprint()


def test_names_of_a_mac_are_those_that_are_typed(tmp_path):
    for name in ("Müller", "bob", "zoë"):
        write_video(tmp_path / f"{unicodedata.normalize('NFD', name)}.avi")
    source = Videos(".").open(DataSettings(tmp_path, held_out=["Müller", "zo?"]))
    assert source.names == [f"{tmp_path.name}/bob.avi"]
    source = Videos(".").open(DataSettings(tmp_path, held_out=["bob"]))
    assert source.names == [f"{tmp_path.name}/Müller.avi", f"{tmp_path.name}/zoë.avi"]


def test_videos_of_one_name_are_told_apart_by_their_folders(tmp_path):
    for card in ("card1", "card2"):
        write_video(tmp_path / card / "DCIM" / "DJI_0001.avi")
    data = VideoMattingDataModule(
        tmp_path, Auto(), num_sequences=2, seq_length=2, height=32, width=48,
        cache_dir=tmp_path / "cache",
    )  # fmt: skip
    data.setup("fit")
    assert data._prepared.sources[1].names == [f"{tmp_path.name}/card1/DCIM/DJI_0001.avi"]
    assert data.evaluation_set.source.names == [f"{tmp_path.name}/card2/DCIM/DJI_0001.avi"]


def test_a_pattern_that_holds_nothing_out_is_refused(tmp_path):
    write_backgrounds(tmp_path / "bg")
    for name in ("anna", "bob", "zoe"):
        write_video(tmp_path / "vid" / f"{name}.avi")
    settings = {"num_sequences": 2, "seq_length": 2, "height": 32, "width": 48}
    sources = [Videos("vid"), CutOuts("vid", "bg")]
    VideoMattingDataModule(tmp_path, sources, held_out=["anna", "room"], **settings).setup("fit")
    data = VideoMattingDataModule(tmp_path, sources, held_out=["anna", "bop", "room"], **settings)
    with pytest.raises(PTQ4VMError, match=r"bop.* anna.avi, bob.avi, zoe.avi, .*room"):
        data.setup("fit")


@pytest.mark.posix
@pytest.mark.parametrize("change", ["linked file", "below a link", "added below a link"])
def test_the_fingerprint_sees_changes_behind_links(tmp_path, change):
    store, root = tmp_path / "store", tmp_path / "clips"
    write_video(store / "monday/a.avi")
    write_video(root / "held_out/eve.avi")
    (root / "people").symlink_to(store)
    (root / "b.avi").symlink_to(write_video(tmp_path / "b.avi"))

    def fingerprint():
        return VideoMattingDataModule(root, num_sequences=8, seq_length=2).fingerprint()

    before = fingerprint()
    assert fingerprint() == before
    changed = {
        "linked file": tmp_path / "b.avi",
        "below a link": store / "monday/a.avi",
        "added below a link": store / "monday/c.avi",
    }
    write_all(changed[change], shot(3, 8))
    assert fingerprint() != before

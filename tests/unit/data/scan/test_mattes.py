"""Mattes are never people, and people are never mattes, whatever their folders are called."""

import re
import shutil

import av
import numpy as np
import pytest
from layouts import HEIGHT, WIDTH, alpha, shot, write_all, write_video
from PIL import Image

from ptq4vm.data import Auto, DataSettings, VideoMattingDataModule, Videos
from ptq4vm.data.scan.inventory import Inventory
from ptq4vm.video import open_frames, open_writer
from ptq4vm.video.folders import list_clips
from ptq4vm.video.sequences import are_photographs


def write_people(folder, names=("anna", "carla")):
    for seed, name in enumerate(names):
        write_all(folder / f"{name}.avi", shot(seed, 8))


def write_matte(path):
    write_all(path, [np.repeat(alpha(t)[..., None], 3, 2) for t in range(8)])


def roles(root):
    data = VideoMattingDataModule(root, Auto(), seq_length=2, height=32, width=48)
    return {path.relative_to(root).as_posix(): role for path, (role, _) in data.roles().items()}


@pytest.mark.parametrize(
    "pattern", ["mattes/{}.avi", "out/{}.avi", "out/run 1/{}_2.avi", "{}_alpha.avi", "out/{}"]
)
def test_mattes_below_the_clips_change_no_role(tmp_path, pattern):
    write_people(tmp_path)
    before = roles(tmp_path)
    for name in ("anna", "carla"):
        write_matte(tmp_path / pattern.format(name))
    after = roles(tmp_path)
    assert {name: after.pop(name) for name in before} == before
    assert set(after.values()) == {"skipped"}


def write_output(path, frames):
    """Write frames as `matte` does."""
    with open_writer(path, (HEIGHT, WIDTH)) as writer:
        for frame in frames:
            writer.write(frame)


@pytest.mark.filterwarnings("ignore:.*left out")
@pytest.mark.parametrize("name", ["green/carla.mp4", "a/b/other.mkv", "over.mp4", "frames"])
def test_what_ptq4vm_wrote_is_no_footage(tmp_path, name):
    write_people(tmp_path)
    before = roles(tmp_path)
    write_output(tmp_path / name, shot(1, 40))
    after = roles(tmp_path)
    assert {name: after.pop(name) for name in before} == before
    assert set(after.values()) == {"skipped"}
    assert list_clips(tmp_path) == [tmp_path / "anna.avi", tmp_path / "carla.avi"]


def test_unsigned_results_of_a_job_are_no_footage(tmp_path):
    write_people(tmp_path)
    (tmp_path / "green").mkdir()
    with av.open(str(tmp_path / "green/carla.mp4"), "w") as file:
        file.metadata["comment"] = "ptq4vm 0123456789abcdef"
        stream = file.add_stream("mpeg4", 25, width=WIDTH, height=HEIGHT)
        file.mux(stream.encode(av.VideoFrame.from_ndarray(shot(1, 1)[0])) + stream.encode())
    assert roles(tmp_path)["green/carla.mp4"] == "skipped"


def test_a_named_folder_of_outputs_is_footage(tmp_path):
    for seed, name in enumerate(["a.mp4", "b.mp4"]):
        write_output(tmp_path / name, shot(seed, 8))
    assert roles(tmp_path) == {"a.mp4": "calibration", "b.mp4": "held out"}
    assert list_clips(tmp_path) == [tmp_path / "a.mp4", tmp_path / "b.mp4"]


@pytest.mark.parametrize("suffix", [".mp4", ""])
def test_mattes_of_ptq4vm_are_true_alpha_only_if_their_folder_is_named(tmp_path, suffix):
    for seed, name in enumerate(["anna", "carla"]):
        write_all(tmp_path / "source" / f"{name}{suffix and '.avi'}", shot(seed, 8))
        write_output(tmp_path / "mattes" / f"{name}{suffix}", map(alpha, range(8)))
    for root in (tmp_path, tmp_path / "source"):
        data = VideoMattingDataModule(root, seq_length=2)
        assert "true alpha" not in {role for role, _ in data.roles().values()}
        assert not data.evaluation_set.has_true_alpha
    named = VideoMattingDataModule(tmp_path / "mattes", seq_length=2)
    assert named.evaluation_set.has_true_alpha
    assert re.search(
        r"true alpha .*mattes, paired with .*source\n", "\n".join([*named.describe(), ""])
    )


def test_a_second_take_from_the_same_studio_is_used(tmp_path):
    write_people(tmp_path)
    take = shot(0, 8)  # anna's room, with another person
    take[:, 8:, 16:32] = 200
    write_all(tmp_path / "day 2" / "anna.avi", take)
    assert roles(tmp_path)["day 2/anna.avi"] != "skipped"


@pytest.mark.parametrize("name", ["alpha", "pha"])
def test_people_in_a_folder_called_alpha_are_people(tmp_path, name):
    write_people(tmp_path / name)
    assert sorted(roles(tmp_path).values()) == ["calibration", "held out"]


def test_grey_footage_is_no_matte(tmp_path):
    write_video(tmp_path / "masks" / "mask.avi")
    assert [entry.kind for entry in Inventory().entries(tmp_path)] == ["video"]


@pytest.mark.filterwarnings("ignore:.*look alike")
@pytest.mark.parametrize(
    ("names", "camera"),
    [("{:04d}.jpg", "Canon"), ("{0:04d}_{1}f.jpg", None)],
    ids=["EXIF", "names"],
)
def test_frames_of_a_camera_or_with_letters_are_one_video(tmp_path, names, camera):
    exif = Image.Exif()
    if camera:
        exif[271] = exif[272] = camera
    (tmp_path / "clip").mkdir()
    for number, frame in enumerate(shot(0, 10, 130, 140)):
        Image.fromarray(frame).save(
            tmp_path / "clip" / names.format(number, "abcdefghij"[number]), exif=exif
        )
    (entry,) = Inventory().entries(tmp_path)
    assert (entry.kind, len(entry.frames)) == ("video", 10)
    assert not are_photographs(open_frames(tmp_path / "clip"))  # for `matte` too


def test_numbered_portraits_that_count_as_a_video_get_a_warning(tmp_path):
    names = ["1_anna", "2_ben", "3_carl", "4_dora"]
    (tmp_path / "team").mkdir()
    for name, frame in zip(names, shot(0, 4, 130, 140), strict=True):
        Image.fromarray(frame).save(tmp_path / "team" / f"{name}.jpg")
    with pytest.warns(UserWarning, match="4 numbered images .* count as one video"):
        assert [entry.kind for entry in Inventory().entries(tmp_path)] == ["video"]


def test_a_named_clip_is_used_although_it_has_a_held_out_copy(tmp_path):
    write_people(tmp_path)
    (tmp_path / "held_out").mkdir()
    shutil.copy(tmp_path / "anna.avi", tmp_path / "held_out")
    source = Videos("anna.avi", names=("anna",)).open(DataSettings(tmp_path))
    assert [clip.path for clip in source.used_entries] == [tmp_path / "anna.avi"]

"""Mattes are never people, and people are never mattes, whatever their folders are called."""

import shutil

import numpy as np
import pytest
from layouts import alpha, shot, write_all, write_video
from PIL import Image

from ptq4vm.data import Auto, DataSettings, VideoMattingDataModule, Videos
from ptq4vm.data.scan.inventory import Inventory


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


def test_composites_below_the_clips_are_skipped(tmp_path):
    write_people(tmp_path)
    before = roles(tmp_path)
    pha = alpha(0)[..., None] / 255
    composite = shot(1, 8) * pha + np.array([0, 255, 0]) * (1 - pha)
    write_all(tmp_path / "green" / "carla.avi", composite.astype(np.uint8))
    assert roles(tmp_path) == {**before, "green/carla.avi": "skipped"}


@pytest.mark.parametrize(("seed", "frames"), [(5, 8), (0, 9)])
def test_other_footage_of_the_same_name_is_used(tmp_path, seed, frames):
    write_people(tmp_path)
    write_all(tmp_path / "day 2" / "anna.avi", shot(seed, frames))
    assert roles(tmp_path)["day 2/anna.avi"] != "skipped"


@pytest.mark.parametrize("name", ["alpha", "pha"])
def test_people_in_a_folder_called_alpha_are_people(tmp_path, name):
    write_people(tmp_path / name)
    assert sorted(roles(tmp_path).values()) == ["calibration", "held out"]


def test_grey_footage_is_no_matte(tmp_path):
    write_video(tmp_path / "masks" / "mask.avi")
    assert [entry.kind for entry in Inventory().entries(tmp_path)] == ["video"]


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

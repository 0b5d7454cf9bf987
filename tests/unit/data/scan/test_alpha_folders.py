"""Data sets of people with true alpha, in the folders in which they are downloaded."""

import cv2
import numpy as np
import pytest
import torch
from layouts import (
    HEIGHT,
    WIDTH,
    alpha,
    make_flow,
    make_teacher,
    picture,
    to_unit,
    write,
    write_all,
    write_video,
)

from ptq4vm.data import Auto, Composites, DataSettings, VideoMattingDataModule
from ptq4vm.data.evaluation import open_evaluation
from ptq4vm.data.inputs import DataFolders, discover
from ptq4vm.data.sources.true_alpha import read_alpha
from ptq4vm.errors import PTQ4VMError

PORTRAITS = {
    "PPM-100": ("image/{}.jpg", "matte/{}.jpg"),
    "AIM-500": ("AIM-500/original/o_{}.jpg", "AIM-500/mask/o_{}.png", "AIM-500/trimap/o_{}.png"),
    "Distinctions-646": ("Train/FG/{}.png", "Train/GT/{}.png", "Train/Trimap/{}.png"),
    "AISegment": (
        "clip_img/18{}/clip_00000000/18{}-0.jpg", "matting/18{}/matting_00000000/18{}-0.png",
    ),
    "CVAT": (
        "JPEGImages/{}.jpg", "SegmentationClass/{}.png", "SegmentationObject/{}.png",
    ),
    "Supervisely": ("ds/img/{}.jpg", "ds/masks_machine/{}.jpg.png", "ds/masks_human/{}.jpg.png"),
    "Roboflow": ("train/{}.jpg", "train/{}_mask.png"),
    "names with roles": ("images/image_{}.jpg", "masks/mask_{}.png"),
}  # fmt: skip


def write_portraits(root, layers, count=6, seed=0):
    """Write pictures, their alpha, and others of the same names."""
    for number in range(count):
        people, mattes, *others = (name.replace("{}", str(number)) for name in layers)
        write(root / people, picture(seed + number))
        for name in (mattes, *others):
            write(root / name, alpha(number))


def write_videomatte(root, clips):
    for number in range(clips):
        write_video(root / "fgr" / f"{number:04d}.avi")
        write_all(root / "pha" / f"{number:04d}.avi", [np.dstack([alpha(t)] * 3) for t in range(8)])


def module(root, cache, **settings):
    options = {"num_sequences": 4, "seq_length": 3, "height": HEIGHT, "width": WIDTH}
    return VideoMattingDataModule(root, Auto(), cache_dir=cache, **options, **settings)


def prepared(root, cache):
    data = module(root, cache)
    teacher, flow = make_teacher()[0], make_flow()[0]
    data.attach(teacher, flow)
    data.add_references(teacher)
    return data


@pytest.mark.parametrize("name", PORTRAITS)
@pytest.mark.slow
def test_portraits_are_calibrated_on_and_scored_with_their_alpha(tmp_path, name):
    write_portraits(tmp_path / "set", PORTRAITS[name])
    data = prepared(tmp_path / "set", tmp_path / "cache")
    assert {source["source"] for source in data.settings()["sources"]} == {"Composites"}
    for sequence in data.calibration_set:
        assert not torch.equal(sequence.pha, sequence.teacher_pha)
    scored = list(data.val_dataloader())
    assert all(clip.pha is not None for clip in scored)
    used = {
        position.source.names[position.clip].split("+")[0] for position in data._prepared.positions
    }
    assert used.isdisjoint(clip.name for clip in scored)


@pytest.mark.parametrize("part", ["", "train", "train/fgr", "train/pha"])
def test_videomatte240k_is_read_as_it_is_downloaded(tmp_path, part):
    write_videomatte(tmp_path / "set" / "train", 3)
    write_videomatte(tmp_path / "set" / "test", 2)
    data = prepared(tmp_path / "set" / part, tmp_path / "cache")
    scored = {clip.name: clip for clip in data.val_dataloader()}
    assert set(scored) == ({"test/0000", "test/0001"} if part == "" else {"train/0002"})
    for clip in scored.values():
        expected = torch.stack([to_unit(alpha(t)) for t in range(8)])
        assert (clip.pha[0] - expected).abs().mean() < 0.02  # it was compressed
    used = {
        position.source.names[position.clip].split("+")[0] for position in data._prepared.positions
    }
    assert used <= {"train/0000", "train/0001", "train/0002"} - set(scored)


def test_a_single_video_of_alpha_is_not_taken_for_a_person(tmp_path):
    write_videomatte(tmp_path, 2)
    with pytest.raises(PTQ4VMError, match="is alpha"):
        discover(tmp_path / "pha/0000.avi")
    assert discover(tmp_path / "fgr/0000.avi") == DataFolders(videos=".")


def test_validation_pictures_are_scored_only(tmp_path):
    """As in P3M-10k."""
    write_portraits(tmp_path / "train", ("blurred_image/{}.jpg", "mask/{}.png"))
    for part, pictures in (("P3M-500-P", "blurred_image"), ("P3M-500-NP", "original_image")):
        layers = (f"{pictures}/{{}}.jpg", "mask/{}.png", "trimap/{}.png")
        write_portraits(tmp_path / "validation" / part, layers, 1, seed=10)
    data = module(tmp_path, tmp_path / "cache")
    data.setup("fit")
    assert {clip.name for clip in data.val_dataloader()} == {
        "validation/P3M-500-NP/0", "validation/P3M-500-P/0",
    }  # fmt: skip
    assert len(data._prepared.sources[0].people) == 6


def test_videos_beside_a_data_set_are_used_too(tmp_path):
    write_portraits(tmp_path / "PPM-100", PORTRAITS["PPM-100"])
    write_video(tmp_path / "clips" / "a.avi")
    assert discover(tmp_path) == DataFolders(videos="clips", foregrounds="PPM-100")


def test_labels_that_are_no_pictures_make_no_alpha(tmp_path):
    """As in data sets for YOLO."""
    write_video(tmp_path / "images" / "a.avi")
    (tmp_path / "labels").mkdir()
    (tmp_path / "labels" / "a.txt").write_text("0 0.5 0.5 1 1")
    assert discover(tmp_path) == DataFolders(videos="images")


def test_a_portrait_moves_with_its_alpha(tmp_path):
    person = np.full((80, 60, 3), 250, np.uint8)
    mask = np.zeros((80, 60), np.uint8)
    mask[20:, 15:45] = 255
    person[mask == 0] = 0
    write(tmp_path / "image" / "0.png", person)
    write(tmp_path / "matte" / "0.png", mask)
    source = Composites(str(tmp_path), None, True).open(DataSettings(size=(64, 96)))
    layers = source.read_layers(0, 0, 32)
    solid = layers.pha > 0.99
    assert (layers.fgr.mean(1, keepdim=True)[solid] > 0.95).all()
    assert solid.flatten(1).any(1).all()
    assert (layers.pha[0] - layers.pha[-1]).abs().mean() > 0.01


def test_portraits_are_scored_as_they_were_taken(tmp_path):
    """For ``ptq4vm evaluate``."""
    write_portraits(tmp_path, PORTRAITS["PPM-100"], 2)
    clips = open_evaluation(DataSettings(evaluation=str(tmp_path)))
    assert clips.names == [f"{tmp_path.name}/0", f"{tmp_path.name}/1"]
    clip = clips.read(1, 0, 1)
    shown = cv2.imread(str(tmp_path / "image" / "1.jpg"))[..., ::-1].copy()
    torch.testing.assert_close(clip.src[0], to_unit(shown))
    path = tmp_path / "matte" / "1.jpg"
    torch.testing.assert_close(clip.pha, read_alpha([path], [path]))

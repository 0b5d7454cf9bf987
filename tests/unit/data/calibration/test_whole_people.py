"""What calibration sees of clips of any shape, and of photographs."""

import numpy as np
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
    write_video,
)

from ptq4vm.data import Auto, Builtin, DataSettings, Layers, VideoMattingDataModule, Videos
from ptq4vm.data.calibration.sampling import draw_from_all
from ptq4vm.data.calibration.transforms import CameraAugmentation, crop_or_downscale
from ptq4vm.errors import PTQ4VMError
from ptq4vm.types import MattingClip

SHAPES = {"upright": (128, 72), "square": (96, 96), "wide": (60, 160)}


def make_data(root, **settings):
    small = {"num_sequences": 4, "seq_length": 2, "height": 72, "width": 128}
    return VideoMattingDataModule(root, cache_dir=root.parent / "cache", **small | settings)


def with_head(height, width):
    """Return a grey frame with a green head at its top, and blue hands at its sides."""
    frame = np.full((height, width, 3), 110, np.uint8)
    frame[: height // 8, width * 3 // 8 : width * 5 // 8] = (0, 255, 0)
    frame[height // 2 : height * 5 // 8, : width // 8] = (0, 0, 255)
    frame[height // 2 : height * 5 // 8, -(width // 8) :] = (0, 0, 255)
    return frame


def places_of(frame, channel):
    """Return rows and columns in which a channel outshines the others."""
    others = frame[[index for index in range(3) if index != channel]]
    return (frame[channel] - others.amax(0) > 0.3).nonzero()


@pytest.mark.parametrize("shape", SHAPES)
def test_frames_of_any_shape_stay_whole_and_undistorted(tmp_path, shape):
    height, width = SHAPES[shape]
    write_all(tmp_path / "clip", [with_head(height, width)] * 2)
    frame = Videos(".").open(DataSettings(tmp_path, size=(72, 128))).read(0, 0, 1).src[0]
    shown = (frame.amax(0) > 0).nonzero()
    rows, columns = (shown.amax(0) - shown.amin(0) + 1).tolist()
    assert rows == 72 or columns == 128
    assert columns / rows == pytest.approx(width / height, rel=0.03)
    assert shown[:, 0].max() == 71
    assert places_of(frame, 1)[:, 0].min() == shown[:, 0].min()
    hands = places_of(frame, 2)[:, 1]
    assert (hands.min(), hands.max()) == (shown[:, 1].min(), shown[:, 1].max())


def test_the_framing_of_earlier_runs_crops_the_center(tmp_path):
    write_all(tmp_path / "clip", [with_head(*SHAPES["upright"])] * 2)
    settings = DataSettings(tmp_path, size=(72, 128), framing="center")
    frame = Videos(".").open(settings).read(0, 0, 1).src[0]
    assert len(places_of(frame, 1)) == 0
    assert frame.amax(0).min() > 0


def test_augmentation_keeps_one_head_at_the_top():
    src = torch.from_numpy(with_head(72, 128)).permute(2, 0, 1)[None] / 255
    for seed in range(12):
        frame = CameraAugmentation(jitter=0.0).clip(MattingClip(src), seed).src[0]
        head = places_of(frame, 1)
        assert head[:, 0].min() == 0
        assert 0.9 <= len(head) / (9 * 32) <= 1.25**2 * 1.1


def test_a_person_who_is_cut_out_stays_whole_on_the_lower_edge():
    pha = torch.zeros(1, 1, 72, 128)
    pha[..., 10:, 50:80] = 1
    layers = Layers(torch.ones(1, 3, 72, 128), pha, torch.zeros(1, 3, 72, 128))
    lefts = set()
    for seed in range(12):
        person = (CameraAugmentation().layers(layers, seed).pha[0, 0] > 0.5).nonzero()
        (top, left), (bottom, right) = person.amin(0).tolist(), person.amax(0).tolist()
        assert len(person) == pytest.approx((bottom - top + 1) * (right - left + 1), rel=0.05)
        assert (top > 0, bottom) == (True, 71)
        assert 30 * 0.65 - 2 <= right - left + 1 <= 30 * 1.15 + 2
        lefts.add(left)
    assert max(lefts) - min(lefts) > 40


def test_a_person_whom_the_frame_cuts_stays_at_that_edge():
    pha = torch.zeros(1, 1, 72, 128)
    pha[..., 10:, :30] = 1
    layers = Layers(torch.ones(1, 3, 72, 128), pha, torch.zeros(1, 3, 72, 128))
    for seed in range(8):
        moved = CameraAugmentation().layers(layers, seed).pha[0, 0]
        assert max(moved[-1, 0], moved[-1, -1]) > 0.9


def test_a_close_up_shows_the_top_of_the_head():
    pha = torch.zeros(1, 1, 144, 256)
    pha[..., 60:, 200:220] = 1
    clip = MattingClip(pha.expand(-1, 3, -1, -1), pha)
    for seed in range(12):
        small = crop_or_downscale(clip, (72, 128), seed, keeps_heads=True).pha[0, 0]
        assert small[-1].max() > 0.9


def test_scored_videos_keep_their_shapes(tmp_path):
    root = tmp_path / "clips"
    for name, (height, width) in {**SHAPES, "other": (72, 128)}.items():
        write_all(root / name, shot(0, 2, height, width))
    data = make_data(root, held_out=list(SHAPES))
    scored = {clip.name: tuple(clip.src.shape[-2:]) for clip in data.evaluation_set}
    assert scored == {"clips/upright": (128, 64), "clips/square": (96, 96), "clips/wide": (64, 160)}
    unscaled = {clip.name: tuple(clip.src.shape[-2:]) for clip in data.unscaled_clips()}
    assert unscaled == {f"clips/{name}": shape for name, shape in SHAPES.items()}


def test_photographs_are_found_and_other_images_are_not(tmp_path):
    root = tmp_path / "clips"
    write_video(root / "talk.avi")
    write_all(root / "frames", shot(0, 3, 130, 140))
    photographs = ["anna.jpg", "phone/IMG_1.jpg", "phone/IMG_2.jpg", "phone/IMG_3.jpg"]
    others = ["talk.jpg", "runs/quick/pictures.png", "backgrounds/train/room.jpg"]
    for number, name in enumerate(photographs + others):
        write(root / name, picture(number, 130, 140))
    write(root / "icon.png", picture(0))
    (root / "runs/quick/run.json").write_text('{"starts": [{"versions": {"ptq4vm": "0"}}]}')
    source = Videos(".").open(DataSettings(root))
    assert source.listed == ["frames", "talk.avi", *photographs]


def test_a_photograph_moves_a_little(tmp_path):
    write(tmp_path / "anna.png", picture(0, 300, 200))
    source = Videos(".").open(DataSettings(tmp_path, size=(72, 128)))
    frames = source.read(0, 0, 8).src
    changes = frames.diff(dim=0).abs().mean((1, 2, 3))
    assert 0 < changes.min() <= changes.max() < 0.01
    assert torch.equal(source.read(0, 3, 5).src, frames[3:5])


def test_photographs_alone_are_enough(tmp_path):
    root = tmp_path / "photos"
    for number, name in enumerate(["anna", "ben", "carla"]):
        write(root / f"{name}.jpg", picture(number, 130, 140))
    data = make_data(root)
    data.attach(make_teacher()[0], make_flow()[0])
    assert data.describe()[0].endswith("(2 photographs)")
    assert data.evaluation_set.source.names == ["photos/carla.jpg"]
    sheet = data.calibration_set.sheet()
    assert sheet.shape == (144 + 2 * 2, 4 * 256 + 5 * 2, 3)


def test_a_folder_held_out_is_scored_and_never_calibrated_on(tmp_path):
    root = tmp_path / "clips"
    for name in ("a", "b", "held_out/c"):
        write_video(root / f"{name}.avi")
    data = make_data(root)
    assert data.describe()[0].endswith("(2 videos)")
    assert data.evaluation_set.source.names == ["held_out/c.avi"]
    write_evaluation(root / "evaluation")
    data = make_data(root)
    assert data.evaluation_set[0].pha is not None
    assert data.unscaled_clips().source.names == ["held_out/c.avi"]


def test_a_root_is_enough_to_use_its_clips(tmp_path):
    assert VideoMattingDataModule().sources == [Builtin()]
    write_evaluation(tmp_path / "tree")
    assert VideoMattingDataModule(tmp_path, evaluation="tree").sources == [Builtin()]
    write_video(tmp_path / "a.avi")
    assert VideoMattingDataModule(tmp_path, evaluation="tree").sources == [Auto()]
    assert VideoMattingDataModule(tmp_path).sources == [Auto()]


def test_few_clips_get_advice_where_a_method_needs_many(tmp_path):
    root = tmp_path / "clips"
    write_backgrounds(root / "backgrounds")
    for number in range(40):
        write_video(root / "videos" / f"{number}.avi", frames=2)
    assert "public_people" not in str(make_data(root).describe(needs_many=True))
    advice = str(make_data(root, held_out=["1*", "2*"]).describe(needs_many=True))
    assert "--data.public_people" in advice


def test_an_unknown_framing_is_refused():
    with pytest.raises(PTQ4VMError, match="whole or center"):
        VideoMattingDataModule(framing="left")


def test_many_people_get_more_sequences_than_one(tmp_path):
    for folder, count in (("one", 1), ("many", 9)):
        for number, name in enumerate("abcdefghi"[:count]):
            write(tmp_path / folder / f"{name}.jpg", picture(number, 130, 140))
    opened = [Videos(name).open(DataSettings(tmp_path, size=(32, 48))) for name in ("one", "many")]
    places = draw_from_all(opened, 12, 2, seed=0)
    assert [place.source for place in places].count(opened[0]) == 3


def test_built_in_data_says_how_to_use_other_clips(cache):
    (line,) = VideoMattingDataModule(source=Builtin(), cache_dir=cache).describe()
    assert "built-in photographs); use your own clips: --data.root in a fit, --data in" in line

import os
import shutil

import cv2
import numpy as np
import pytest
import torch
from layouts import (
    HEIGHT,
    WIDTH,
    alpha,
    picture,
    to_unit,
    write,
    write_all,
    write_backgrounds,
    write_evaluation,
    write_foregrounds,
    write_video,
)

from ptq4vm.data import Composites, DataSettings, EvaluationTree, Videos
from ptq4vm.data.scan.files import cover_crop_clip
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.digests import content_digest

SIZE = (HEIGHT, WIDTH)


def composites(foregrounds, backgrounds, size=SIZE, **settings):
    return Composites(foregrounds, backgrounds).open(DataSettings(size=size, **settings))


@pytest.fixture
def trees(tmp_path):
    return write_foregrounds(tmp_path / "fg"), write_backgrounds(tmp_path / "bg")


def test_composites_are_made_in_code_values(trees):
    source = composites(*trees)
    clip = source.read(0, 1, 4)
    bgr = source.read_layers(0, 1, 4).bgr
    foreground = source.names[0].split("/")[1].split("+")[0]
    first = 1000 + 100 * int(foreground)
    expected_fgr = [to_unit(picture(first + t)) for t in (1, 2, 3)]
    expected_pha = [to_unit(alpha(t)) for t in (1, 2, 3)]
    torch.testing.assert_close(clip.fgr, torch.stack(expected_fgr))
    torch.testing.assert_close(clip.pha, torch.stack(expected_pha))
    torch.testing.assert_close(clip.src, clip.fgr * clip.pha + bgr * (1 - clip.pha))
    assert bgr.shape == (3, 3, *SIZE)
    assert clip.start == 1


def test_every_background_meets_every_foreground_evenly(trees):
    names = composites(*trees, seed=3).names
    assert len(set(names)) == len(names) == 2 * 3
    layers = [name.split("/")[1].split("+") for name in names]
    foregrounds = [foreground for foreground, _ in layers]
    backgrounds = [background for _, background in layers]
    for begin in range(0, 6, 2):
        assert set(foregrounds[begin : begin + 2]) == {"0000", "0001"}
    assert len(set(backgrounds[:2])) == 2
    assert names == composites(*trees, seed=3).names
    assert any(names != composites(*trees, seed=seed).names for seed in range(4))


def test_a_short_moving_background_is_read_to_and_fro(trees):
    source = composites(*trees)
    index = next(i for i, name in enumerate(source.names) if name.endswith("+street"))
    bgr = source.read_layers(index, 0, 6).bgr
    torch.testing.assert_close(bgr, bgr[[0, 1, 2, 1, 0, 1]])
    assert not torch.equal(bgr[0], bgr[1])
    assert not torch.equal(bgr[1], bgr[2])


def test_plain_images_are_stills(tmp_path):
    write(tmp_path / "bg" / "train" / "hall.png", picture(1))
    source = composites(write_foregrounds(tmp_path / "fg", frames=1), tmp_path / "bg")
    assert source.names[0].endswith("+hall")
    torch.testing.assert_close(source.read_layers(0, 0, 1).bgr[0], to_unit(picture(1)))


def test_two_stills_of_one_name_are_two_backgrounds(tmp_path):
    for number, suffix in enumerate(("jpg", "png")):
        write(tmp_path / "bg" / "train" / f"hall.{suffix}", picture(number))
    source = composites(write_foregrounds(tmp_path / "fg", frames=1), tmp_path / "bg")
    assert {name.partition("+")[2] for name in source.names} == {"hall", "hall.png"}


def test_all_layers_are_scaled_to_the_size(trees):
    layers = composites(*trees, (20, 50)).read_layers(0, 0, 2)
    assert {layer.shape[-2:] for layer in layers[:3]} == {(20, 50)}


def test_fingerprint_follows_the_files(trees, tmp_path):
    before = composites(*trees).fingerprint()
    assert composites(*trees).fingerprint() == before
    copied = [shutil.copytree(tree, tmp_path / "copied" / tree.name) for tree in trees]
    for path in copied[0].rglob("*.*"):
        os.utime(path, (1, 1))
    assert composites(*copied).fingerprint() == before
    changed = trees[1] / "train" / "room" / "0.png"
    status = changed.stat()
    # Of the same size and time of modification.
    changed.write_bytes(bytes(byte ^ 1 for byte in changed.read_bytes()))
    os.utime(changed, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert composites(*trees).fingerprint() != before


def test_fingerprint_of_some_frames_follows_their_files_alone(tmp_path):
    root = write_evaluation(tmp_path / "evaluation")
    places = [(1, 2, 4), (0, 0, 1)]
    before = EvaluationTree(root).open().fingerprint(places)
    assert before != EvaluationTree(root).open().fingerprint(places[::-1])
    frames = sorted((root / "set_a" / "two" / "com").iterdir())
    write(frames[4], picture(200))
    write_evaluation(root, ["set_c/new"], frames=1)
    assert EvaluationTree(root).open().fingerprint(places) == before
    write(frames[3], picture(200))
    assert EvaluationTree(root).open().fingerprint(places) != before


@pytest.mark.parametrize("size", [10, 2**20, 2**20 + 1, 50 * 2**20])
def test_content_is_digested_from_the_first_byte_to_the_last(size, tmp_path):
    """Detect edits at both ends of a file; large files are digested by sampled blocks."""
    paths = [tmp_path / name for name in ("whole", "first", "last", "longer")]
    for path, edit in zip(paths, (None, 0, size - 1, size), strict=True):
        with path.open("wb") as file:
            file.truncate(size)
            if edit is not None:
                file.seek(edit)
                file.write(b"x")
    assert len({content_digest(path) for path in paths}) == 4
    assert content_digest(paths[0]) == content_digest(paths[0].rename(tmp_path / "elsewhere"))


def test_a_file_that_vanished_is_told(trees):
    source = composites(*trees)
    shutil.rmtree(trees[1])
    with pytest.raises(PTQ4VMError, match=r"hall.*Put it back"):
        source.fingerprint()


@pytest.mark.parametrize("place", ["", "small"])
def test_evaluation_reads_its_sets_also_one_folder_deeper(tmp_path, place):
    root = write_evaluation(tmp_path / "evaluation" / place)
    source = EvaluationTree(tmp_path / "evaluation").open()
    assert source.names == ["set_a/one", "set_a/two", "set_b/one"]
    assert source.names == EvaluationTree(root).open().names
    clip = source.read(1, 2, 5)
    expected_src = [to_unit(picture(50 + t)) for t in (2, 3, 4)]
    torch.testing.assert_close(clip.src, torch.stack(expected_src))
    torch.testing.assert_close(clip.fgr[0], to_unit(picture(59)))
    torch.testing.assert_close(clip.pha[0], to_unit(alpha(2)))
    assert (clip.name, clip.start) == ("set_a/two", 2)


def test_evaluation_does_without_foreground_and_without_labels(tmp_path):
    root = write_evaluation(tmp_path / "a", parts=("com", "pha"))
    assert EvaluationTree(root).open().read(0, 0, 1).fgr is None
    root = write_evaluation(tmp_path / "b", parts=("com",))
    clip = EvaluationTree(root).open(DataSettings(labels=False)).read(0, 0, 1)
    assert (clip.pha, clip.fgr) == (None, None)


def test_evaluation_of_one_set(tmp_path):
    root = write_evaluation(tmp_path / "evaluation")
    source = EvaluationTree(root / "set_a").open()
    assert source.names == ["set_a/one", "set_a/two"]
    assert source.fingerprint() != EvaluationTree(root / "set_b").open().fingerprint()


def test_evaluation_with_alpha_of_some_frames(tmp_path):
    root = write_evaluation(tmp_path / "evaluation")
    scored = DataSettings(scored=True)
    folder = root / "set_a" / "one"
    (folder / "pha").rename(folder / "annotated")
    for t in (0, 2, 3):
        (folder / "annotated" / f"{t:04d}.png").unlink()
    source = EvaluationTree(root).open(scored)
    assert EvaluationTree(root / "set_a").open(scored).read(1, 0, 5).pha.isfinite().all()
    pha = source.read(0, 0, 5).pha
    assert pha.flatten(1).isnan().all(1).tolist() == [True, False, True, True, False]
    torch.testing.assert_close(pha[4], to_unit(alpha(4)))
    assert source.read(0, 2, 4).pha.isnan().all()
    assert [name for name, _ in source.files(0, 0, 3)] == [
        *(f"set_a/one/{part}/000{t}.png" for part in ("com", "fgr") for t in range(3)),
        "set_a/one/annotated/0001.png",
    ]


def test_evaluation_scales_only_when_asked(tmp_path):
    tree = EvaluationTree(write_evaluation(tmp_path))
    original = tree.open(DataSettings()).read(0, 0, 1)
    assert original.pha.shape == (1, 1, *SIZE)
    scaled = tree.open(DataSettings(size=(16, 16))).read(0, 0, 1)
    assert scaled.pha.shape == (1, 1, 16, 16)


def test_video_counts_what_can_be_decoded_and_reads_the_frames_asked_for(tmp_path):
    write_video(tmp_path / "clips" / "b.avi", frames=8)
    write_all(tmp_path / "clips" / "a", [picture(t) for t in range(3)])
    source = Videos(tmp_path / "clips").open()
    assert source.names == ["clips/a", "clips/b.avi"]
    assert [source.num_frames(i) for i in range(2)] == [3, 8]
    clip = source.read(1, 3, 6)
    assert (clip.pha, clip.fgr, clip.start) == (None, None, 3)
    grey_levels = clip.src.mean((1, 2, 3)) * 255
    torch.testing.assert_close(grey_levels, torch.tensor([70.0, 90.0, 110.0]), atol=2, rtol=0)
    torch.testing.assert_close(source.read(0, 1, 2).src[0], to_unit(picture(1)))


def test_video_counts_a_cut_off_file_truly(tmp_path):
    data = write_video(tmp_path / "whole.avi", frames=20).read_bytes()
    (tmp_path / "cut.avi").write_bytes(data[: len(data) * 7 // 10])
    source = Videos(tmp_path).open()
    count = source.num_frames(source.names.index(f"{tmp_path.name}/cut.avi"))
    assert 0 < count < 20
    assert source.read(0, 0, count).src.shape[0] == count


def test_cover_crop_keeps_the_centre():
    frames = torch.zeros(1, 1, 10, 30)
    frames[..., 10:20] = 1
    assert (cover_crop_clip(frames, (10, 10)) == 1).all()
    assert cover_crop_clip(torch.rand(2, 3, 17, 31), (40, 23)).shape == (2, 3, 40, 23)


def change(root, pattern, content):
    """Remove files, rename them, or write bytes or a picture to them."""
    paths = sorted(root.glob(pattern)) or [root / pattern]
    for path in paths:
        if isinstance(content, str):
            path.rename(path.with_name(content))
        elif isinstance(content, np.ndarray):
            write(path, content)
        elif content is None:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        else:
            path.write_bytes(content)


COMPOSITES = Composites("fg", "bg")
TREE = EvaluationTree("ev")
VIDEOS = Videos("vid")
MISTAKES = [
    (Composites("no", "bg"), {}, "no .* foregrounds"),
    (Composites("fg", "no"), {}, "no .* backgrounds"),
    (COMPOSITES, {"bg/train/*": None}, "backgrounds .*bg.* none"),
    (COMPOSITES, {"fg/train/fgr/*": None}, "foregrounds .*fg.* none"),
    (COMPOSITES, {"fg/train/pha/0001/0003.png": None}, "0001 .* 6 in .* 5 in .*0003.png and"),
    (COMPOSITES, {"fg/train/pha/0001/*": None}, "0001 .* pha .*fgr.0001"),
    (COMPOSITES, {"fg/train/pha/0001/0000.png": "7.png"}, "0001 .*pha.0001.*0000.png"),
    (
        COMPOSITES, {"fg/train/pha/*/*": alpha(0, 20, 20)},
        "train/000.*48×32 .* 20×20",
    ),
    (
        TREE, {"ev/set_a/one/com/0001.png": picture(0, 20, 20)},
        "48×32 in .*com.0000.png .* 20×20 in .*com.0001.png",
    ),
    (TREE, {"ev/set_a/one/com/0001.png": b"no picture"}, "0001.png.* 10 bytes"),
    (TREE, {"ev/set_a/one/com/0001.png": b""}, "0001.png.* 0 bytes"),
    (EvaluationTree("no"), {}, "no .* evaluation sets"),
    (EvaluationTree("fg"), {}, "evaluation sets in .*fg.* got none"),
    (EvaluationTree(""), {}, "several test sets: .*ev, .*ev2.* --data.evaluation ev "),
    (TREE, {"ev/set_b/one/pha": "annotated"}, "set_b/one .* labels: false"),
    (TREE, {"ev/set_b/one/pha/*": None}, "set_b/one .* labels: false"),
    (TREE, {"ev/set_b/one/com/*": None}, "set_b/one .*com"),
    (Videos("no"), {}, "no .* videos"),
    (VIDEOS, {"vid/*": None}, "videos .*vid.* none"),
    (VIDEOS, {"vid/a.avi": b"no picture"}, r"decode .*a\.avi"),
    (VIDEOS, {"vid/a.avi": b""}, r"a\.avi: empty"),
]  # fmt: skip


@pytest.mark.parametrize(("source", "changes", "message"), MISTAKES)
@pytest.mark.slow
def test_mistakes_are_explained(trees, tmp_path, source, changes, message):
    write_evaluation(tmp_path / "ev")
    write_evaluation(tmp_path / "ev2")
    write_video(tmp_path / "vid" / "a.avi")
    for pattern, content in changes.items():
        change(tmp_path, pattern, content)
    with pytest.raises(PTQ4VMError, match=message):
        source.open(DataSettings(tmp_path, size=SIZE)).read(0, 0, 2)


def test_mistakes_in_scored_clips_and_later_ones_are_explained(tmp_path):
    root = write_evaluation(tmp_path)
    source = EvaluationTree(root).open()
    with pytest.raises(PTQ4VMError, match=r"\[0, 5\) .*set_a/one.* \[3, 9\)"):
        source.read(0, 3, 9)
    (root / "set_a/one/com/0001.png").unlink()
    with pytest.raises(PTQ4VMError, match=r"read .*0001\.png"):
        source.read(0, 0, 2)
    (root / "set_a/one/fgr/0001.png").unlink()
    (root / "set_a/one/pha").rename(root / "set_a/one/annotated")
    with pytest.raises(PTQ4VMError, match=r"annotated.0001\.png .*com"):
        EvaluationTree(root).open(DataSettings(scored=True))


def test_video_that_shrinks_after_counting_is_explained(tmp_path):
    source = Videos(write_video(tmp_path / "a.avi", frames=8).parent).open()
    assert source.num_frames(0) == 8
    write_video(tmp_path / "a.avi", frames=3)
    with pytest.raises(PTQ4VMError, match=r"a\.avi .* 3 frames .* 6"):
        source.read(0, 4, 6)


def test_alpha_saved_in_three_channels_is_read_alike(tmp_path):
    root = write_evaluation(tmp_path, names=("s/c",), frames=1)
    three_channels = np.repeat(alpha(0)[..., None], 3, 2)
    cv2.imwrite(str(root / "s/c/pha/0000.png"), three_channels)
    clip = EvaluationTree(root).open().read(0, 0, 1)
    torch.testing.assert_close(clip.pha[0], to_unit(alpha(0)))

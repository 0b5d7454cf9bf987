"""Tests of the clips that are found in folders as cameras, phones and disks leave them."""

import os
import warnings
from pathlib import Path

import pytest
from PIL import ExifTags, Image

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.folders import list_clips, name_clips

GOPRO = """
    DCIM/100GOPRO/GH010001.MP4 DCIM/100GOPRO/GH010002.MP4 DCIM/100GOPRO/GL010001.LRV
    DCIM/100GOPRO/GH010001.THM DCIM/100GOPRO/GOPR0003.JPG MISC/version.txt
"""
SONY = """
    DCIM/100MSDCF/DSC00001.JPG DCIM/100MSDCF/DSC00002.JPG PRIVATE/M4ROOT/CLIP/C0001.MP4
    PRIVATE/M4ROOT/CLIP/C0001M01.XML PRIVATE/M4ROOT/SUB/C0001S03.MP4
    PRIVATE/M4ROOT/THMBNL/C0001T01.JPG
"""
PANASONIC = """
    DCIM/100_PANA/P1000001.MP4 PRIVATE/AVCHD/BDMV/STREAM/00000.MTS PRIVATE/AVCHD/BDMV/INDEX.BDM
"""
P2 = """
    CONTENTS/VIDEO/0001AB.MXF CONTENTS/AUDIO/0001AB00.MXF CONTENTS/PROXY/0001AB.MP4
    CONTENTS/CLIP/0001AB.XML CONTENTS/ICON/0001AB.BMP LASTCLIP.TXT
"""
PHONE = """
    DCIM/Camera/20250101_120000.mp4 DCIM/Camera/20250101_120100.jpg DCIM/.thumbnails/1.jpg
    DCIM/Screenshots/1.png DCIM/Screenshots/2.png Android/data/app/cache/1.jpg
"""
DISK = """
    2024/@eaDir/anna.mp4/SYNOVIDEO_VIDEO_SCREENSHOT.jpg 2024/anna.mp4 2025/bob.mkv
    #recycle/old.mp4 $RECYCLE.BIN/S-1/$R1.mp4 __MACOSX/2025/._bob.mkv .Trashes/501/zoe.mp4
    2025/Thumbs.db
"""


def fill(folder, names):
    """Write files of these names; images of 48 x 32 pixels, unless a name says 32x48."""
    for name in names.split():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix.lower() in (".jpg", ".png"):
            size = (32, 48) if "32x48" in name else (48, 32)
            Image.new("RGB", size).save(path)
        else:
            path.write_text("content")
    return folder


def clips_and_rest(folder, **options):
    """Return the clips, relative to the folder, and the warning of what is left out."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        clips = list_clips(folder, **options)
    assert len(caught) <= 1
    rest = str(caught[0].message).partition("left out ")[2] if caught else ""
    return [clip.relative_to(folder).as_posix() for clip in clips], rest


@pytest.mark.parametrize(
    ("names", "expected", "left_out"),
    [
        (
            GOPRO,
            ["DCIM/100GOPRO/GH010001.MP4", "DCIM/100GOPRO/GH010002.MP4"],
            {"1 .lrv", "1 .thm", "1 .jpg", "1 .txt"},
        ),
        (SONY, ["PRIVATE/M4ROOT/CLIP/C0001.MP4"], {"2 .jpg", "1 .xml"}),
        (
            PANASONIC,
            ["DCIM/100_PANA/P1000001.MP4", "PRIVATE/AVCHD/BDMV/STREAM/00000.MTS"],
            {"1 .bdm"},
        ),
        (P2, ["CONTENTS/VIDEO/0001AB.MXF"], {"1 .xml", "1 .bmp", "1 .txt"}),
        (PHONE, ["DCIM/Camera/20250101_120000.mp4"], {"2 .jpg", "2 .png"}),
        (DISK, ["2024/anna.mp4", "2025/bob.mkv"], {""}),
    ],
    ids=["GoPro", "Sony", "Panasonic", "P2", "phone", "disk"],
)
def test_videos_are_found_where_devices_put_them(tmp_path, names, expected, left_out):
    clips, rest = clips_and_rest(fill(tmp_path, names))
    assert clips == expected
    assert set(rest.split(", ")) == left_out


def test_a_folder_with_videos_is_not_searched_deeper(tmp_path):
    """Its subfolders are frames, or often hold the mattes of its videos."""
    fill(tmp_path, "b10.mov b9.mov cover.jpg frames/1.png frames/2.png mattes/b9.mp4")
    fill(tmp_path, "photographs/1.jpg photographs/32x48.jpg notes/readme.txt")
    clips, rest = clips_and_rest(tmp_path)
    assert clips == ["b9.mov", "b10.mov", "frames"]
    assert set(rest.split(", ")) == {"1 .jpg", "mattes/", "photographs/", "notes/"}


def test_images_alone_are_frames_or_photographs(tmp_path):
    frames = fill(tmp_path / "frames", "1.png 2.png notes.txt alpha/1.png alpha/2.png")
    assert clips_and_rest(frames) == (["."], "1 .txt, alpha/")
    album = fill(tmp_path / "album", "1.jpg 2_32x48.jpg 10.jpg")
    assert clips_and_rest(album) == (["1.jpg", "2_32x48.jpg", "10.jpg"], "")
    assert clips_and_rest(album, photographs=False) == ([], "3 .jpg")
    shots = fill(tmp_path / "shots", "cover.jpg sh010/1.png sh010/2.png sh020/1.png")
    assert clips_and_rest(shots, photographs=False) == (["sh010", "sh020"], "1 .jpg")


def test_one_upright_photograph_among_many_is_found(tmp_path):
    """Though only some images of a folder are compared, of which there may be thousands."""
    exif = Image.Exif()
    exif[ExifTags.Base.Model] = "Phone 7"
    for number in range(40):
        size = (32, 48) if number == 7 else (48, 32)
        Image.new("RGB", size).save(tmp_path / f"{number}.jpg", exif=exif)
    assert len(list_clips(tmp_path)) == 40
    (tmp_path / "7.jpg").unlink()
    assert list_clips(tmp_path) == [tmp_path]


def test_clips_of_data_sets_are_found(tmp_path):
    fill(tmp_path, "people/train/anna/1.png people/preview.jpg judge/set/anna/com/1.png")
    clips, _ = clips_and_rest(tmp_path, photographs=False)
    assert clips == ["judge/set/anna/com", "people/train/anna"]
    clip = fill(tmp_path / "judge/set/anna", "pha/1.png")
    assert clips_and_rest(clip) == (["com"], "pha/")


@pytest.mark.posix
def test_a_link_to_a_folder_above_is_not_followed(tmp_path):
    fill(tmp_path, "a/b/1.mp4")
    (tmp_path / "a" / "again").symlink_to(tmp_path)
    (tmp_path / "linked").symlink_to(tmp_path / "a" / "b")
    assert clips_and_rest(tmp_path)[0] == ["a/b/1.mp4", "linked/1.mp4"]


def test_results_are_no_clips(tmp_path, monkeypatch):
    """So that a command can be repeated to continue it."""
    fill(tmp_path, "card/DCIM/1.mp4 mattes/1.mp4 composites/1.mp4")
    monkeypatch.chdir(tmp_path)
    results = [Path("mattes"), tmp_path / "composites"]
    assert list_clips(tmp_path, results=results) == [tmp_path / "card/DCIM/1.mp4"]


def test_a_folder_that_cannot_be_read_is_named(tmp_path, monkeypatch):
    """As a user meets it who isn't root."""
    fill(tmp_path, "mine/a.mp4 private/b.mp4")
    scan = os.scandir

    def refuse(path):
        if str(path).endswith(("private", "gone")):
            raise PermissionError(13, "Permission denied", str(path))
        return scan(path)

    monkeypatch.setattr(os, "scandir", refuse)
    with pytest.warns(UserWarning, match=r"private.*can't be read"):
        assert list_clips(tmp_path) == [tmp_path / "mine/a.mp4"]
    with pytest.raises(PTQ4VMError, match=r"gone.*Permission denied"):
        list_clips(tmp_path / "gone")


@pytest.mark.parametrize(
    ("files", "names"),
    [
        ("a.mp4 b.mov shots.v1/1.png", ["a", "b", "shots.v1"]),
        ("a.mp4 a.mov b.mov", ["a.mp4", "a.mov", "b"]),
        ("c1/DCIM/1.mp4 c2/DCIM/1.mp4 c2/DCIM/2.mp4", ["c1-DCIM-1", "c2-DCIM-1", "2"]),
        ("c1/1.mp4 c1/1.mov c2/1.mp4", ["c1-1.mp4", "c1-1.mov", "c2-1"]),
    ],
)
def test_clips_have_different_names(tmp_path, monkeypatch, files, names):
    fill(tmp_path, files)
    monkeypatch.chdir(tmp_path)
    clips = [Path(name.removesuffix("/1.png")) for name in files.split()]
    assert name_clips(clips) == name_clips([tmp_path / clip for clip in clips]) == names

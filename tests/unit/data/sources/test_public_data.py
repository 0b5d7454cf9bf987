"""Public data, fetched from a folder in place of a server, and composed."""

import csv
import hashlib
import os
import re
import signal
import warnings
from collections import Counter
from pathlib import Path
from urllib.error import HTTPError, URLError

import av
import cv2
import numpy as np
import pytest
from forked import Forked
from layouts import write_video

from ptq4vm import cli
from ptq4vm.cli.commands import public_data
from ptq4vm.data import VideoMattingDataModule, fetch_public_data
from ptq4vm.data.inputs import discover
from ptq4vm.data.sources import public
from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils import downloads

HEIGHT, WIDTH = 72, 128
USES = {
    "dancer.webm": ("person", "0 4"),
    "wall.jpg": ("background", "0"),
    "road.avi": ("background", "1"),
    "room.jpg": ("static", "9"),
    "river.avi": ("motion", "14"),
    "one.avi": ("clip", "0"),
    "two.avi": ("calibrate", "0"),
    "anna.jpg": ("calibrate", "0"),
    "three.avi": ("judge", "0"),
}


def write_dancer(path):
    """Write a video of a box that moves right by two pixels a frame, with alpha."""
    with av.open(str(path), "w") as container:
        options = {"crf": "10", "b": "4M", "auto-alt-ref": "0"}
        stream = container.add_stream("libvpx", rate=24, options=options)
        context = stream.codec_context
        context.height, context.width, context.pix_fmt = HEIGHT, WIDTH, "yuva420p"
        for number in range(30):
            frame = np.full((HEIGHT, WIDTH, 4), 50 + 5 * number, np.uint8)
            frame[..., 3] = 0
            frame[20:60, 10 + 2 * number : 50 + 2 * number, 3] = 255
            image = av.VideoFrame.from_ndarray(frame, "rgba")
            container.mux(stream.encode(image.reformat(format="yuva420p")))
        container.mux(stream.encode(None))


@pytest.fixture(scope="module")
def footage(tmp_path_factory):
    """Write footage as a server has it."""
    root = tmp_path_factory.mktemp("server")
    folder = root / "some/project/0123abc/clips of mine"
    folder.mkdir(parents=True)
    write_dancer(folder / "dancer.webm")
    for name in ("road.avi", "river.avi", "one.avi", "two.avi", "three.avi"):
        write_video(folder / name)  # grey 10, 30, 50, …
    for name in ("wall.jpg", "room.jpg", "anna.jpg"):
        cv2.imwrite(str(folder / name), np.full((300, 400, 3), 200, np.uint8))
    with (root / "list.tsv").open("w", newline="") as table:
        lines = csv.writer(table, delimiter="\t")
        lines.writerow(public.PublicFile._fields[:9])  # the other columns are optional
        for name, use in USES.items():
            content = (folder / name).read_bytes()
            place = ("some/project", "0123abc", f"{folder.name}/{name}")
            checksum = (len(content), hashlib.sha256(content).hexdigest())
            lines.writerow([Path(name).stem, *use, *place, *checksum, "CC BY 4.0, somebody"])
    return root


@pytest.fixture(autouse=True)
def _short_clips(monkeypatch):
    for name, count in (("FOREGROUND", 3), ("BACKGROUND", 4), ("EVALUATION", 5)):
        monkeypatch.setattr(public, f"_{name}_FRAMES", count)


def fetch(footage, folder, old="", new=""):
    """Fetch the data to ``folder/data`` with a cache next to it; return the names of new files.

    ``old`` is replaced by ``new`` in the list of files, as if the server had changed.
    """
    files = footage / "changed.tsv"
    files.write_text((footage / "list.tsv").read_text().replace(old, new))
    progress = []
    fetch_public_data(folder / "data", files, footage.as_uri(), folder / "cache", progress.append)
    return [line.split()[1] for line in progress if line.startswith("Downloading")]


def pixel(path, row, column):
    return cv2.imread(str(path), cv2.IMREAD_UNCHANGED)[row, column].max().astype(int)


def test_the_data_has_the_layouts_that_recipes_read(footage, tmp_path):
    folder = tmp_path / "data"
    assert fetch(footage, tmp_path) == [*USES]
    images = Counter(path.parent.relative_to(folder).as_posix() for path in folder.rglob("*.*g"))
    train, scored = "videomatte240k_layout/train", "evaluation/videomatte_512x288/videomatte_"
    assert images == {
        **{f"{train}/{layer}/{clip}": 3 for layer in ("fgr", "pha") for clip in ("0000", "0001")},
        "backgrounds/train/wall": 1,
        "backgrounds/train/road": 4,
        "people": 1,
        **{f"{scored}static/0000/{layer}": 5 for layer in ("com", "fgr", "pha")},
        **{f"{scored}motion/0001/{layer}": 5 for layer in ("com", "fgr", "pha")},
    }
    layout = discover(folder)
    assert layout.videos == "."
    data = VideoMattingDataModule(folder, seq_length=2, cache_dir=tmp_path / "cache")
    assert data.describe()[0].endswith("(2 alpha clips, 2 videos, 1 photograph)")
    assert data.unscaled_clips().source.names == ["held_out/three.avi"]
    assert layout.foregrounds == "videomatte240k_layout"
    assert (layout.backgrounds, layout.evaluation) == ("backgrounds", "evaluation")
    clip = footage / "some/project/0123abc/clips of mine/one.avi"
    assert (folder / "user_clips/one.avi").read_bytes() == clip.read_bytes()
    credits_page = (folder / "CREDITS.md").read_text()
    assert "[CC BY 4.0, somebody](https://creativecommons.org" in credits_page


def test_clips_begin_at_the_listed_frames(footage, tmp_path):
    fetch(footage, tmp_path)
    folder = tmp_path / "data"
    train = folder / "videomatte240k_layout/train"
    # Frame 4, five times as large: the box is between columns 90 and 290.
    assert pixel(train / "fgr/0001/00000.jpg", 200, 200) == pytest.approx(50 + 5 * 4, abs=4)
    matte = [pixel(train / "pha/0001/00000.jpg", 200, column) for column in (60, 110, 270, 320)]
    assert matte == pytest.approx([0, 255, 255, 0], abs=4)
    assert pixel(folder / "backgrounds/train/road/00001.jpg", 9, 9) == pytest.approx(50, abs=4)
    # Frame 14 + 2 over frame 2 of the river.
    clip = folder / "evaluation/videomatte_512x288/videomatte_motion/0001"
    shown = [pixel(clip / "com/0002.jpg", 160, column) for column in (100, 250, 400)]
    assert shown == pytest.approx([50, 50 + 5 * 16, 50], abs=4)


def test_finished_data_and_fetched_files_are_used_again(footage, tmp_path):
    fetch(footage, tmp_path)
    inode = (tmp_path / "data").stat().st_ino
    assert fetch(footage, tmp_path) == []
    assert (tmp_path / "data").stat().st_ino == inode
    (tmp_path / "data").rename(tmp_path / "earlier")
    assert fetch(footage, tmp_path) == []
    assert (tmp_path / "data/CREDITS.md").is_file()


def test_an_interrupted_download_goes_on_with_the_next_file(footage, tmp_path):
    with pytest.raises(PTQ4VMError, match=r"road\.avi"):
        fetch(footage, tmp_path, "/road.avi", "/gone.avi")
    assert sorted(path.name for path in tmp_path.rglob("*.*")) == ["dancer.webm", "wall.jpg"]
    assert fetch(footage, tmp_path) == [*USES][2:]


def test_another_file_is_refused(footage, tmp_path):
    wall = (footage / "some/project/0123abc/clips of mine/wall.jpg").read_bytes()
    size, digest = str(len(wall)), hashlib.sha256(wall).hexdigest()
    for listed, message in ((size, f" 5 bytes, got {size}"), (digest, f"sha256 5, got {digest}")):
        with pytest.raises(PTQ4VMError, match=message):
            fetch(footage, tmp_path, listed, "5")
        assert [path.name for path in tmp_path.rglob("*.*")] == ["dancer.webm"]


def test_the_command_says_how_to_use_the_data(footage, tmp_path, monkeypatch, capsys):
    def fetch_here(folder, report):
        report(f"Composing {folder}")
        fetch(footage, tmp_path)

    monkeypatch.setattr(public_data, "fetch_public_data", fetch_here)
    assert cli.main(["data", str(tmp_path / "data")]) == 0
    assert f"logger/wandb.yaml --data.root {tmp_path / 'data'}\n" in capsys.readouterr().out


def killed(*arguments):
    """Fetch the data in a process that is killed before the third image is written."""
    saved = []

    def save(*_, **__):
        saved.append(None)
        if len(saved) == 3:
            os.kill(os.getpid(), signal.SIGKILL)

    public._save = save
    fetch(*arguments)


def test_a_killed_composition_leaves_nothing_that_looks_finished(footage, tmp_path):
    process = Forked(killed, footage, tmp_path)
    process.communicate()
    assert process.returncode == -signal.SIGKILL
    assert not (tmp_path / "data").exists()
    assert list(tmp_path.glob(".data.*.part"))
    fetch(footage, tmp_path)
    assert (tmp_path / "data/CREDITS.md").is_file()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["cache", "data"]


def test_a_folder_with_something_else_is_left_alone(footage, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/mine.txt").write_text("")
    with pytest.raises(PTQ4VMError, match=re.escape(str(tmp_path / "data"))):
        fetch(footage, tmp_path)
    assert [path.name for path in tmp_path.rglob("*")] == ["data", "mine.txt"]


def test_a_folder_of_an_earlier_version_stays_as_it_is(footage, tmp_path):
    lines = (footage / "list.tsv").read_text().splitlines(keepends=True)
    fetch(footage, tmp_path, "".join(lines[-3:]), "")
    with pytest.warns(UserWarning, match="earlier version"):
        assert fetch(footage, tmp_path) == []
    assert not (tmp_path / "data/people").exists()


def test_public_people_join_the_clips_of_a_user(footage, tmp_path, monkeypatch):
    monkeypatch.setattr(public, "LIST", footage / "list.tsv")
    monkeypatch.setattr(public, "ADDRESS", footage.as_uri())
    for name in "abc":
        write_video(tmp_path / f"clips/{name}.avi")
    settings = {"num_sequences": 8, "seq_length": 2, "cache_dir": tmp_path / "cache"}
    own = VideoMattingDataModule(tmp_path / "clips", **settings)
    both = VideoMattingDataModule(tmp_path / "clips", public_people=True, **settings)
    assert both.describe()[0].endswith("(3 videos, 1 photograph)")
    assert both.evaluation_set.source.names == ["clips/c.avi"]
    assert both.fingerprint()["content"] != own.fingerprint()["content"]
    fetched = {path.name for path in (tmp_path / "cache/footage").iterdir()}
    assert fetched == {"wall.jpg", "road.avi", "two.avi", "anna.jpg"}


def test_every_listed_file_has_a_name_a_checksum_and_a_licence():
    with public.LIST.open(newline="") as table:
        files = [public.PublicFile(**line) for line in csv.DictReader(table, delimiter="\t")]
    assert len({file.name for file in files}) == len(files)
    for file in files:
        assert re.fullmatch("[0-9a-f]{64}", file.sha256)
        assert file.licence.partition(",")[0] in public._LICENCES


def fail_for(monkeypatch, name, errors):
    """Let the requests for a file raise these errors, one each."""
    urlopen = downloads.urlopen

    def failing(url, **options):
        if name in url and errors:
            raise errors.pop()
        return urlopen(url, **options)

    monkeypatch.setattr(downloads, "urlopen", failing)
    monkeypatch.setattr(downloads.time, "sleep", lambda seconds: None)


def test_a_file_that_is_gone_is_left_out_and_later_jobs_say_so(footage, tmp_path, monkeypatch):
    fail_for(monkeypatch, "two.avi", [HTTPError("", 404, "Not Found", {}, None)])
    with pytest.warns(UserWarning, match=r"two\.avi is gone"):
        fetch(footage, tmp_path)
    data = VideoMattingDataModule(tmp_path / "data", seq_length=2, cache_dir=tmp_path / "cache")
    with pytest.warns(UserWarning, match="incomplete"):
        assert "1 video," in data.describe()[0]


def test_a_server_without_any_file_is_an_error(footage, tmp_path, monkeypatch):
    fail_for(monkeypatch, "", [HTTPError("", 404, "Not Found", {}, None)] * len(USES))
    with pytest.warns(UserWarning, match="gone"), pytest.raises(PTQ4VMError, match="none of"):
        fetch(footage, tmp_path)
    assert not (tmp_path / "data").exists()


def test_a_reset_during_the_handshake_is_tried_again(footage, tmp_path, monkeypatch):
    fail_for(monkeypatch, "two.avi", [URLError(ConnectionResetError())] * 2)
    fetch(footage, tmp_path)
    assert (tmp_path / "data/people/two.avi").is_file()


def test_the_working_directory_is_filled_and_causes_no_warning(footage, tmp_path, monkeypatch):
    (tmp_path / "data").mkdir()
    monkeypatch.chdir(tmp_path / "data")
    with warnings.catch_warnings(action="error", category=UserWarning):
        fetch(footage, tmp_path)
        data = VideoMattingDataModule(Path(), seq_length=2, cache_dir=tmp_path / "cache")
        assert not any(line.startswith("skipped") for line in data.describe())
        assert len(list(data.val_dataloader())) == 2


def test_no_evaluation_clip_spans_a_cut_of_the_dancers_video():
    files = public._read_list(public.LIST)
    starts = [int(file.starts) for file in files if file.use in ("static", "motion")]
    assert len(starts) == 6
    for cut in (1438, 1625):  # found by the cut detector
        assert not any(start < cut < start + 50 for start in starts)

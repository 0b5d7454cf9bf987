import json
from fractions import Fraction

import cv2
import numpy as np
import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import CutList, find_cuts

SIZE = (96, 160)


def scene(seed, count, step=1.0, size=SIZE):
    """Create frames of a moving disc over a background panned by `step` pixels per frame."""
    height, width = size
    random = np.random.default_rng(seed)
    base_color = random.integers(40, 200, 3)
    variation = random.integers(-40, 55, (7, 12, 3))
    disc_centre = random.uniform(0.2, 0.8)
    disc_color = random.integers(0, 256, 3)
    coarse = (base_color + variation).astype(np.uint8)
    panorama = cv2.resize(coarse, (4 * width, height), interpolation=cv2.INTER_CUBIC)
    y, x = np.mgrid[:height, :width]
    frames = []
    for t in range(count):
        left = int(10 + step * t)
        noise = random.normal(0, 2, (height, width, 3))
        frame = panorama[:, left : left + width].astype(float) + noise
        distance = np.hypot(x - width * disc_centre - 8 * np.sin(t / 3), y - height * 0.6)
        frame[distance < 24] = disc_color
        frames.append(np.clip(frame, 0, 255).astype(np.uint8))
    return frames


@pytest.mark.parametrize("seed", range(6))
def test_cuts_are_found_with_the_first_frame_of_a_shot(seed):
    frames = scene(10 * seed, 12) + scene(10 * seed + 1, 7) + scene(10 * seed + 2, 9, step=3)
    assert find_cuts(frames) == [12, 19]
    darker = [(frame * 0.4).astype(np.uint8) for frame in frames]
    assert find_cuts(darker) == [12, 19]


def test_cuts_are_found_at_any_size():
    large = scene(1, 8, size=(400, 600)) + scene(2, 8, size=(400, 600))
    assert find_cuts(large) == [8]
    small = [frame[:20, :30] for frame in scene(1, 8) + scene(2, 8)]
    assert find_cuts(small) == [8]


def flash(frames, gain, length):
    end = 10 + length
    bright = np.clip(np.stack(frames[10:end]) * float(gain) + 10, 0, 255).astype(np.uint8)
    return [*frames[:10], *bright, *frames[end:]]


def fade(frames):
    levels = [*np.ones(8), *np.linspace(1, 0, 8), 0, 0, *np.linspace(0, 1, 8)]
    return [(frame * level).astype(np.uint8) for frame, level in zip(frames, levels, strict=False)]


def dissolve(before, after):
    shares = np.clip((np.arange(len(before)) - 5) / 20, 0, 1)
    return [
        (old * (1 - share) + new * share).astype(np.uint8)
        for old, new, share in zip(before, after, shares, strict=True)
    ]


NO_CUTS = {
    "still": lambda seed: [scene(seed, 1)[0]] * 10,
    "pan": lambda seed: scene(seed, 40, step=6),
    "fast pan that begins at once": lambda seed: (
        scene(seed, 10, step=0) + scene(seed, 20, step=8)[1:]
    ),
    "every third frame": lambda seed: scene(seed, 90, step=2)[::3],
    "flash": lambda seed: flash(scene(seed, 30), 1.6, 2),
    "flash that washes out": lambda seed: flash(scene(seed, 30), 30, 2),
    "fade": lambda seed: fade(scene(seed, 26)),
    "dissolve": lambda seed: dissolve(scene(seed, 30), scene(seed + 1, 30)),
    "noise": lambda seed: list(
        np.random.default_rng(seed).integers(0, 256, (12, *SIZE, 3), dtype=np.uint8)
    ),
    "pictures one after another": lambda seed: [scene(seed + n, 1)[0] for n in range(12)],
    "black": lambda seed: [np.zeros((*SIZE, 3), np.uint8)] * 6,
}


@pytest.mark.parametrize("seed", [0, 20, 40])
@pytest.mark.parametrize("kind", NO_CUTS)
@pytest.mark.slow
def test_what_changes_within_a_shot_is_no_cut(kind, seed):
    assert find_cuts(NO_CUTS[kind](seed)) == []


def test_another_picture_between_is_left_at_most_once():
    """Report one cut for a short insert: the return to the previous shot is no cut."""
    shot, insert = scene(3, 30), scene(4, 2)
    assert find_cuts([*shot[:10], *insert, *shot[12:]]) == [10]


# ---- lists, as editors, shells, spreadsheets and PySceneDetect save them -------------------------

LIST = "12\r\n# Schnitt für später\r\n0:00.8\r\n"
HEAD = (
    "Scene Number,Start Frame,Start Timecode,Start Time (seconds),"
    "End Frame,End Timecode,End Time (seconds)\n"
)
SCENES = (
    HEAD + "1,1,00:00:00.000,0.000,12,00:00:00.480,0.480\n"
    "2,13,00:00:00.480,0.480,20,00:00:00.800,0.800\n"
    "3,21,00:00:00.800,0.800,24,00:00:00.960,0.960\n"
)
SAVED = {
    "Notepad": LIST.encode("utf-8-sig"),
    "PowerShell": LIST.encode("utf-16"),
    "UTF-16 without a mark": LIST.encode("utf-16-le"),
    "Windows code page": LIST.encode("cp1252"),
    "PySceneDetect": f"Timecode List:,00:00:00.480,00:00:00.800\n{SCENES}".encode(),
    "PySceneDetect without its first line": SCENES.encode(),
    "PySceneDetect before 0.6": (
        SCENES.replace("1,1,", "1,0,").replace("2,13,", "2,12,").replace("3,21,", "3,20,")
    ).encode(),
    "other spelling": SCENES.replace("Start Frame", " START FRAME ")
    .replace(",13,", ",13.0,")
    .encode(),
    "German spreadsheet": SCENES.replace(",", ";").encode("utf-8-sig") + b";;;;;;\r\n",
    "JSON with a mark": '[12, "0:00.8"]'.encode("utf-8-sig"),
}


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
def test_cuts_are_read_however_they_are_saved(tmp_path, content):
    path = tmp_path / ("cuts.json" if b"[" in content else "cuts.csv")
    path.write_bytes(content)
    cuts = CutList.read(path)
    assert [n for n in range(24) if cuts(n, Fraction(n, 25))] == [12, 20]


@pytest.mark.parametrize("frame", ["1.201", "2.000", "1,201"])
def test_a_start_frame_with_a_separator_is_no_time(tmp_path, frame):
    (tmp_path / "cuts.csv").write_text(f"Scene Number;Start Frame\n1;1\n2;{frame}\n")
    with pytest.raises(PTQ4VMError, match=f"start frame '{frame}'"):
        CutList.read(tmp_path / "cuts.csv")


def test_whole_numbers_with_a_point_are_times_and_told(tmp_path):
    (tmp_path / "cuts.txt").write_text("1.0\n2.0\n")
    with pytest.warns(UserWarning, match=r"1\.0 in .*cuts\.txt .* time"):
        cuts = CutList.read(tmp_path / "cuts.txt")
    assert [n for n in range(60) if cuts(n, Fraction(n, 25))] == [25, 50]


def test_a_scene_without_a_frame_is_named(tmp_path):
    (tmp_path / "scenes.csv").write_text(HEAD + "1,1,0,0,12,0,0\n2,soon\n")
    with pytest.raises(PTQ4VMError, match="start frame 'soon'"):
        CutList.read(tmp_path / "scenes.csv")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("cuts.txt", "3\n# a comment\n\n 0.2s  # six frames on at 30\n0:00.5\n0:00:01\n"),
        ("cuts.json", '[3, 0.2, "0:00.5", "1s"]'),
    ],
)
def test_lists_hold_frames_and_times(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    cuts = CutList.read(tmp_path / name)
    assert cuts.left == 4
    assert [n for n in range(40) if cuts(n, Fraction(n, 30))] == [3, 6, 15, 30]
    assert cuts.left == 0


def test_times_count_where_frames_are_shown_and_the_first_frame_is_no_cut():
    cuts = CutList([0, 2], [Fraction(0), Fraction("0.033"), Fraction(9)])
    times = [Fraction(0), Fraction("0.0334"), Fraction("0.5"), Fraction("0.6")]
    assert [n for n, time in enumerate(times) if cuts(n, time)] == [1, 2]
    assert cuts.left == 1


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("c.txt", "12\nsoon\n", "got 'soon' as number 2"),
        ("c.txt", "-3\n", "got '-3'"),
        ("c.txt", "1e3\n", "got '1e3'"),
        ("c.txt", "²\n", "got '²'"),
        ("c.json", "[true]", "got 'True'"),
        ("c.json", "[null]", "got 'None'"),
        ("c.json", json.dumps({"cuts": [1]}), r"c\.json .*dict"),
        ("c.json", "[1, 2", r"read .*c\.json"),
        ("c.json", "[" * 100_000, r"read .*c\.json"),
        ("c.json", f"[{'9' * 5000}]", r"read .*c\.json"),
        ("c.txt", "9" * 5000, "got '9{40}'"),
        ("c.txt", b"\xff\xfe\x00", r"c\.txt, got"),
        ("gone.txt", None, r"gone\.txt"),
    ],
)
def test_bad_lists_are_explained(tmp_path, name, text, message):
    if text is not None:
        (tmp_path / name).write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(PTQ4VMError, match=message):
        CutList.read(tmp_path / name)

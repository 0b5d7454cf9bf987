"""Tests of benchmarks/study/true_alpha.py and compositing.py."""

import csv
import re
from collections import Counter

import layouts
import numpy as np
import pytest
from PIL import Image

from ptq4vm.data.sources import public


def read_list(path):
    with path.open(encoding="utf-8", newline="") as table:
        return list(csv.DictReader(table, delimiter="\t"))


def read_layer(folder):
    return np.stack([np.asarray(Image.open(path)) for path in sorted(folder.iterdir())]) / 255


def test_the_files_are_pinned_and_in_no_other_list(script):
    true_alpha = script("study.true_alpha")
    files = read_list(true_alpha.LIST)
    others = read_list(public.LIST) + read_list(script("study.testset").LIST)
    for column in ("name", "sha256"):  # all lists share one download cache
        further = {file[column] for file in files} - {file[column] for file in others}
        assert len(further) == len(files)
    uses = Counter(file["use"] for file in files)
    assert uses == {"video": 7, "photograph": 10, "alpha": 10, "background": 8}
    for file in files:
        assert re.fullmatch("[0-9a-f]{40}", file["commit"])
        assert re.fullmatch("[0-9a-f]{64}", file["sha256"])
        assert file["license"] in true_alpha.LICENSES
        assert "_" not in file["name"], "it separates scene and background"


@pytest.mark.parametrize(
    ("screen", "color", "mixed", "despilled"),
    [
        ("green", (20, 200, 40), (100, 160, 80), (100, 100, 80)),
        ("blue", (20, 160, 220), (100, 130, 160), (100, 110, 110)),
    ],
)
def test_the_key_is_linear_and_keeps_only_the_person(script, screen, color, mixed, despilled):
    frame = np.full((40, 80, 3), color, np.uint8)
    frame[10:, 30:60] = (200, 90, 60)
    frame[10:, 60:68] = mixed  # an excess of 60, next to the person
    frame[:8, :8] = 0  # a dark corner
    cutout = script("study.compositing").chroma_key(frame, screen, 0, 80)
    assert 255 * cutout[25, 45] == pytest.approx([200, 90, 60, 255])
    assert 255 * cutout[25, 64] == pytest.approx(np.array([*despilled, 255]) / 4, abs=0.01)
    assert not cutout[:, :26].any()


def test_a_moving_person_stays_on_the_lower_edge_and_keeps_their_color(script):
    compositing = script("study.compositing")
    pha = np.zeros((128, 192))
    pha[32:] = 1
    fgr = np.where(pha[..., None], (1.0, 0, 0), (0, 1.0, 0))
    for seed in "abcdef":
        frames = np.stack([*compositing.move(compositing.cut_out(fgr, pha), (32, 64), 5, seed)])
        assert frames[:, -1, 18:46, 3] == pytest.approx(1)
        assert not frames[..., 1].any(), "the original background must not bleed in"
        assert np.abs(np.diff(frames, axis=0)).max(axis=(1, 2, 3)).min() > 0


def test_the_benchmark_has_true_layers_and_is_the_same_each_time(small_benchmark, tmp_path):
    first, second = (small_benchmark.fetch_benchmark(tmp_path / name) for name in "ab")
    for path in first.rglob("*.*"):
        assert path.read_bytes() == (second / path.relative_to(first)).read_bytes()
    assert (first / "CREDITS.md").read_text().count("| Ann |") == 10

    for name in ("videos", "photographs"):
        scenes = Counter(small_benchmark.scene_of(clip.name) for clip in (first / name).iterdir())
        assert list(scenes.values()) == [3, 3]
    for clip in ("videos/speaker-0_wall-1", "photographs/portrait-0_wall-1"):
        com, pha, fgr = (read_layer(first / clip / layer) for layer in ("com", "pha", "fgr"))
        assert pha.shape == (3, layouts.HEIGHT, layouts.WIDTH)
        assert 0.1 < pha.mean() < 0.5
        expected = pha[..., None] * fgr + (1 - pha[..., None]) * layouts.picture(11) / 255
        assert com == pytest.approx(expected, abs=1.5 / 255)


def test_a_file_with_another_checksum_leaves_no_benchmark(small_benchmark, tmp_path):
    server = tmp_path / "server/a/b/c"
    layouts.write(server / "wall-2.png", layouts.picture(99))
    original = (tmp_path / "cache/footage/wall-2.png").rename(tmp_path / "original.png")
    with pytest.raises(SystemExit, match=r"wall-2\.png.*sha256"):
        small_benchmark.fetch_benchmark(tmp_path / "benchmark")
    assert not (tmp_path / "benchmark").exists()

    original.replace(server / "wall-2.png")
    assert (small_benchmark.fetch_benchmark(tmp_path / "benchmark") / "CREDITS.md").is_file()


def test_a_folder_with_other_content_is_refused(small_benchmark, tmp_path):
    with pytest.raises(SystemExit, match="other content"):
        small_benchmark.fetch_benchmark(tmp_path / "cache")

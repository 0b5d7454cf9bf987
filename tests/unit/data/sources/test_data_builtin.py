import itertools
import warnings

import pytest
import skimage
import torch
from layouts import make_teacher

from ptq4vm.data import Builtin
from ptq4vm.data.sources import builtin as builtin_module
from ptq4vm.data.sources.builtin import (
    PICTURES,
    PORTRAITS,
    Person,
    cut_out_person,
    read_bundled,
    spread_colors,
)
from ptq4vm.errors import PTQ4VMError

SIZE = (96, 160)


def cutout(src):
    return make_teacher()[0].forward(src).pha


@pytest.fixture(scope="module", params=["train", "test"])
def source(request):
    return Builtin().make(request.param, SIZE, num_clips=5, num_frames=40, seed=1, cutout=cutout)


def test_composites_are_exact_to_eight_bits(source):
    clip = source.read(0, 3, 8)
    layers = source.read_layers(0, 3, 8)
    parts = (clip.src, clip.pha, clip.fgr, layers.bgr)
    src, pha, fgr, bgr = ((part * 255).round() / 255 for part in parts)
    composite = fgr * pha + bgr * (1 - pha)
    assert (composite - src).abs().max() * 255 <= 1.5
    assert clip.src.dtype == torch.float32
    assert clip.src.shape == (5, 3, *SIZE)
    assert clip.name.startswith("builtin_")
    assert 0.05 < clip.pha.mean() < 0.9


def test_motion_is_smooth_and_moderate(source):
    alpha = source.read(2, 0, 40).pha[:, 0]
    column = (alpha * torch.arange(SIZE[1])).sum((1, 2)) / alpha.sum((1, 2))  # of the person
    assert 0.1 < column.diff().abs().max() < 0.05 * SIZE[1]
    assert column.diff(n=2).abs().max() < 0.5


def test_any_part_of_a_clip_is_the_same(source):
    whole = source.read(1, 0, 10)
    part = source.read(1, 4, 7)
    assert torch.equal(whole.src[4:7], part.src)
    assert torch.equal(whole.pha[4:7], part.pha)


def test_seed_decides_everything():
    def clip(seed, split="train"):
        return Builtin().make(split, SIZE, 4, 20, seed, cutout).read(0, 0, 3).src

    state = torch.random.get_rng_state()
    assert torch.equal(clip(1), clip(1))
    assert not torch.equal(clip(1), clip(2))
    assert not torch.equal(clip(1), clip(1, "test"))
    assert torch.equal(state, torch.random.get_rng_state())


def test_splits_share_no_picture_and_fingerprints_tell_settings_apart():
    for pictures in (PICTURES, PORTRAITS):
        assert not set(pictures["train"]) & set(pictures["test"])
    fingerprints = set()
    for split, num_clips, seed in itertools.product(PICTURES, (3, 4), (0, 1)):
        fingerprints.add(Builtin().make(split, SIZE, num_clips, 9, seed).fingerprint())
    assert len(fingerprints) == 8


def test_the_cut_edge_never_shows():
    """Check that the portrait's lower edge stays below the frame at every position and angle."""
    fgr = torch.rand(3, 338, 400)
    pha = torch.ones(1, 338, 400)
    for seed in range(30):
        person = Person(fgr, pha, SIZE, torch.Generator().manual_seed(seed))
        height, width = person.size
        lower_corners = torch.tensor([[-0.5, width - 0.5], [height - 0.5] * 2, [1, 1]]).double()
        for frame in range(0, 400, 3):
            lower_edge = (person.matrix(frame) @ lower_corners)[1]
            assert lower_edge.min() >= SIZE[0] - 0.5


def test_photographs_come_from_the_installed_wheel(monkeypatch):
    """Read the files directly: some of scikit-image's functions download them."""
    monkeypatch.setattr(builtin_module.skimage, "data", None, raising=False)
    for pictures in (*PORTRAITS.values(), *PICTURES.values()):
        for name in pictures:
            assert read_bundled(name).shape[0] == 3


def test_missing_photograph_is_explained(monkeypatch, tmp_path):
    monkeypatch.setattr(skimage, "__file__", str(tmp_path / "__init__.py"))
    with pytest.raises(PTQ4VMError, match=r"astronaut\.png"):
        Builtin().make("test", SIZE, 1, 1)


def test_reading_without_a_cutout_is_explained():
    with pytest.raises(PTQ4VMError, match=r"attach\(teacher\)"):
        Builtin().make("test", SIZE, 1, 4).read(0, 0, 2)


def test_people_take_turns():
    source = Builtin().make("train", SIZE, 40, 9, cutout=cutout)
    pairs = set()
    for clip in range(40):
        (portrait, _), (background, _) = source.files(clip, 0, 1)
        pairs.add((portrait, background))
    pictures = builtin_module.background_pictures("train", "whole")
    assert len(pictures) == 10
    assert not set(pictures) & set(PICTURES["test"])
    assert pairs == set(itertools.product(PORTRAITS["train"], pictures))


def test_cutout_lets_the_network_settle_and_is_asked_once_for_each_person(monkeypatch):
    monkeypatch.setattr("ptq4vm.data.sources.builtin.WARMUP_FRAMES", 4)
    calls = []

    def count(src):
        calls.append(src.shape)
        return cutout(src)

    source = Builtin().make("train", SIZE, 2, 9, cutout=count)
    source.read(0, 0, 2)
    source.read(1, 0, 2)
    assert calls == 2 * [(1, 4, 3, 512, 512)]

    teacher, _ = make_teacher()

    def mark_all(src):
        return teacher.forward(src)._replace(pha=torch.ones_like(src[:, :, :1]))

    source.use(teacher._replace(forward=mark_all))
    assert all((pha > 0.99).all() for _, pha in source.people().values())


def test_specks_away_from_the_person_are_no_alpha():
    def specked(src):
        pha = cutout(src).clone()
        pha[..., 5:9, 5:9] = 1
        return pha

    picture = read_bundled("astronaut.png")
    torch.testing.assert_close(cut_out_person(picture, specked), cut_out_person(picture, cutout))


def test_a_network_that_finds_nobody_is_told_of_and_leaves_clips_readable():
    nobody = lambda src: torch.zeros_like(src[:, :, :1])  # noqa: E731
    source = Builtin().make("test", SIZE, 1, 4, cutout=nobody)
    with pytest.warns(UserWarning, match="no person in the built-in portrait"):
        clip = source.read(0, 0, 2)
    assert clip.pha.sum() == 0
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        source.read(0, 0, 2)
        # Without labels the missing person does not matter: no warning.
        Builtin().make("train", SIZE, 1, 4, cutout=nobody).read(0, 0, 2)  # nor without scores
        unlabelled = Builtin().make("test", SIZE, 1, 4, 0, nobody, labels=False)
        assert torch.equal(unlabelled.read(0, 0, 2).src, clip.src)


def test_colors_spread_from_the_opaque_part():
    picture = torch.zeros(3, 20, 20)
    picture[:, :, :10] = 0.7
    alpha = torch.zeros(1, 20, 20)
    alpha[:, :, :10] = 1
    assert (spread_colors(picture, alpha) - 0.7).abs().max() < 1e-4

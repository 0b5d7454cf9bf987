import pytest
import torch
from layouts import alpha, picture, to_unit

from ptq4vm.data import ClipAugmentation, Layers
from ptq4vm.data.calibration.transforms import color_light, crop_or_downscale
from ptq4vm.types import MattingClip

FRAMES = 4


@pytest.fixture
def layers():
    """Create a clip of identical frames, in which per-frame differences become visible."""
    fgr = to_unit(picture(1)).expand(FRAMES, -1, -1, -1)
    pha = to_unit(alpha(0)).expand(FRAMES, -1, -1, -1)
    bgr = to_unit(picture(2)).expand(FRAMES, -1, -1, -1)
    return Layers(fgr, pha, bgr)


def test_every_frame_is_changed_alike(layers):
    changed = ClipAugmentation().layers(layers, seed=3)
    for before, after in zip(layers[:3], changed[:3], strict=True):
        assert after.shape == before.shape
        assert not torch.allclose(after[0], before[0], atol=0.01)
        torch.testing.assert_close(after, after[:1].expand(FRAMES, -1, -1, -1), atol=1e-6, rtol=0)
        assert after.min() >= 0
        assert after.max() <= 1


def test_alpha_follows_the_foreground_and_keeps_its_values(layers):
    """Use alpha as the foreground: without color jitter both remain equal."""
    same = layers._replace(fgr=layers.pha.expand(-1, 3, -1, -1))
    for seed in range(5):
        changed = ClipAugmentation(jitter=0.0).layers(same, seed)
        torch.testing.assert_close(
            changed.fgr, changed.pha.expand(-1, 3, -1, -1), atol=1e-3, rtol=0
        )


def test_foreground_and_background_are_changed_apart(layers):
    alike = layers._replace(bgr=layers.fgr)
    changed = ClipAugmentation().layers(alike, seed=0)
    assert not torch.allclose(changed.fgr, changed.bgr, atol=0.02)


def test_composite_foreground_and_alpha_are_changed_together(layers):
    augmentation = ClipAugmentation()
    clip = MattingClip(layers.fgr, layers.pha, layers.fgr, "set/clip", 5)
    changed = augmentation.clip(clip, seed=2)
    torch.testing.assert_close(changed.src, changed.fgr)
    assert (changed.name, changed.start) == ("set/clip", 5)
    alone = augmentation.clip(MattingClip(layers.fgr), seed=2)
    assert alone.pha is None
    assert alone.fgr is None
    torch.testing.assert_close(alone.src, changed.src)
    torch.testing.assert_close(augmentation.clip(clip._replace(fgr=None), seed=2).pha, changed.pha)


def test_the_seed_decides_and_the_global_generator_stays(layers):
    augmentation = ClipAugmentation()
    state = torch.random.get_rng_state()
    first = augmentation.layers(layers, seed=7)
    torch.rand(3)
    same_seed = augmentation.layers(layers, seed=7)
    another_seed = augmentation.layers(layers, seed=8)
    assert torch.equal(first.fgr, same_seed.fgr)
    assert torch.equal(first.pha, same_seed.pha)
    assert torch.equal(first.bgr, same_seed.bgr)
    assert not torch.equal(first.fgr, another_seed.fgr)
    torch.random.set_rng_state(state)
    augmentation.clip(MattingClip(layers.fgr), seed=1)
    assert torch.equal(state, torch.random.get_rng_state())


def test_scale_is_moderate(layers):
    """Bound the change of the disc's area by the square of the scale range."""
    augmentation = ClipAugmentation(scale=(0.8, 1.25), degrees=0, translate=0)
    areas = []
    for seed in range(12):
        changed = augmentation.layers(layers, seed)
        areas.append(float(changed.pha.mean() / layers.pha.mean()))
    assert 0.8**2 * 0.9 < min(areas) < 0.95
    assert 1.05 < max(areas) < 1.25**2 * 1.1


def test_a_larger_clip_is_cut_or_shrunk_alike_in_all_layers(layers):
    clip = MattingClip(layers.fgr, layers.pha, layers.fgr, "set/clip", 5)
    height, width = (side // 2 for side in clip.src.shape[-2:])
    shrunk = torch.nn.functional.interpolate(
        clip.src, (height, width), mode="bilinear", antialias=True
    )
    outcomes = set()
    corners = [(top, left) for top in range(height + 1) for left in range(width + 1)]
    for seed in range(12):
        small = crop_or_downscale(clip, (height, width), seed)
        assert small.pha.shape == (FRAMES, 1, height, width)
        assert torch.equal(small.src, small.fgr)
        assert (small.name, small.start) == ("set/clip", 5)
        if torch.equal(small.src, shrunk):
            outcomes.add("shrunk")
            continue
        top, left = next(
            (top, left)
            for top, left in corners
            if torch.equal(clip.src[..., top : top + height, left : left + width], small.src)
        )
        assert torch.equal(clip.pha[..., top : top + height, left : left + width], small.pha)
        outcomes.add("cut")
    assert outcomes == {"shrunk", "cut"}
    assert crop_or_downscale(clip, tuple(clip.src.shape[-2:]), 0) is clip
    assert crop_or_downscale(MattingClip(layers.fgr), (height, width), 0).pha is None


def test_few_backgrounds_give_many(layers):
    """Compare an enlarged background with its resized center crop."""
    augmentation = ClipAugmentation(
        background_scale=(2.0, 2.0), degrees=0, translate=0, jitter=0, blur=0
    )
    changed = augmentation.layers(layers, seed=0).bgr[0]
    background = layers.bgr[0]
    height, width = changed.shape[-2:]
    top, left = height // 4, width // 4
    middle = background[:, top : top + height // 2, left : left + width // 2]
    enlarged = torch.nn.functional.interpolate(middle[None], (height, width), mode="bilinear")[0]
    error = (changed - enlarged).abs().mean()
    error_if_mirrored = (changed - enlarged.flip(-1)).abs().mean()
    assert min(error, error_if_mirrored) < 0.03 < (changed - background).abs().mean()


def test_colored_light_tints_a_share_of_the_clips_and_all_their_frames_alike():
    grey = torch.full((2, 3, 4, 4), 0.5)
    clips = [color_light(MattingClip(grey, grey[:, :1], grey), 0.3, seed) for seed in range(200)]
    tinted = [clip for clip in clips if not torch.equal(clip.src, grey)]
    assert 45 < len(tinted) < 75
    assert {int(clip.src[0, :, 0, 0].argmax()) for clip in tinted} == {0, 1, 2}
    assert all(torch.equal(clip.src[0], clip.fgr[1]) for clip in tinted)

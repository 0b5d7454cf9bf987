"""Tests of true alpha, in the ways in which people and programs save it."""

import cv2
import numpy as np
import pytest
import torch
from PIL import Image

from ptq4vm.data.sources.true_alpha import read_alpha
from ptq4vm.errors import PTQ4VMError

HEIGHT, WIDTH = 24, 32
PICTURE = np.random.default_rng(0).integers(0, 256, (HEIGHT, WIDTH, 3), np.uint8)
SOFT = np.tile(np.linspace(0, 255, WIDTH).round().astype(np.uint8), (HEIGHT, 1))
MASK = 255 * (SOFT > 127).astype(np.uint8)
EMPTY = np.zeros_like(MASK)


def save(path, image):
    """Write an image with OpenCV, which also has 16 bits and floats."""
    assert cv2.imwrite(str(path), image)


def save_labels(path, alpha, color=(128, 0, 0)):
    """Write labels, or people as label 1, with a palette as Pascal VOC and DAVIS have it."""
    labels = alpha if alpha.max() <= 2 else alpha > 0
    image = Image.fromarray(labels.astype(np.uint8), "P")
    image.putpalette([0, 0, 0, *color])
    image.save(path)


def save_cutout(path, alpha, **options):
    Image.fromarray(np.dstack([PICTURE, alpha])).save(path, **options)


SOFT_WAYS = {
    "8 bits.png": lambda path, alpha: save(path, alpha),
    "16 bits.png": lambda path, alpha: save(path, 257 * alpha.astype(np.uint16)),
    "float.tif": lambda path, alpha: save(path, alpha.astype(np.float32) / 255),
    "RGB.png": lambda path, alpha: save(path, np.dstack([alpha] * 3)),
    "opaque RGBA.png": lambda path, alpha: save(path, np.dstack([alpha] * 3 + [EMPTY + 255])),
    "cutout.png": save_cutout,
    "cutout.webp": lambda path, alpha: save_cutout(path, alpha, lossless=True),
    "cutout of 16 bits.png": lambda path, alpha: save(
        path, 257 * np.dstack([PICTURE, alpha]).astype(np.uint16)
    ),
    "white on nothing.png": lambda path, alpha: Image.merge(
        "LA", [Image.fromarray(EMPTY + 255), Image.fromarray(alpha)]
    ).save(path),
    "grey palette.png": lambda path, alpha: Image.fromarray(alpha).convert("P").save(path),
}
MASK_WAYS = {
    "ones.png": lambda path, alpha: save(path, alpha // 255),
    "ones of 16 bits.png": lambda path, alpha: save(path, alpha.astype(np.uint16) // 255),
    "ones.tif": lambda path, alpha: save(path, alpha // 255),
    "one bit.png": lambda path, alpha: Image.fromarray(alpha).convert("1").save(path),
    "8 bits in 16.png": lambda path, alpha: save(path, alpha.astype(np.uint16)),
    "labels.png": save_labels,
    "second label.png": lambda path, alpha: save_labels(
        path, 2 * (alpha > 0), (0, 0, 0, 0, 128, 0)
    ),
    "colored.png": lambda path, alpha: save(path, np.dstack([alpha // 2, EMPTY, EMPTY])),
    "colored RGBA.png": lambda path, alpha: save(
        path, np.dstack([EMPTY, alpha, EMPTY, EMPTY + 255])
    ),
    "colored.bmp": lambda path, alpha: save(path, np.dstack([EMPTY, EMPTY, alpha])),
}


@pytest.mark.parametrize("way", [*SOFT_WAYS, *MASK_WAYS])
def test_alpha_is_the_same_however_it_is_saved(tmp_path, way):
    person = SOFT if way in SOFT_WAYS else MASK
    frames = [EMPTY, person, EMPTY]  # nobody is there at first
    paths = [tmp_path / f"{number} {way}" for number in range(3)]
    save_alpha = (SOFT_WAYS | MASK_WAYS)[way]
    for path, frame in zip(paths, frames, strict=True):
        save_alpha(path, frame)
    expected = torch.from_numpy(np.stack(frames)[:, None]).float() / 255
    torch.testing.assert_close(read_alpha(paths, paths), expected)
    torch.testing.assert_close(read_alpha(paths[:1], paths), expected[:1])


def test_a_faint_frame_stays_faint(tmp_path):
    """Levels of 0 and 1 are a mask only if the whole clip has no others."""
    paths = [tmp_path / "0.png", tmp_path / "1.png"]
    save(paths[0], MASK // 255)
    save(paths[1], MASK)
    assert read_alpha(paths[:1], paths).max() == 1 / 255


def test_several_labels_are_refused(tmp_path):
    save(tmp_path / "0.png", MASK // 255 * 3)
    with pytest.raises(PTQ4VMError, match="2 levels, up to 3"):
        read_alpha([tmp_path / "0.png"], [tmp_path / "0.png"])


def test_all_objects_are_people(tmp_path):
    """As SAM 2 and Cutie save them."""
    labels = np.where(SOFT > 200, 2, SOFT > 127)
    save_labels(tmp_path / "0.png", labels, (128, 0, 0, 0, 128, 0))
    with pytest.warns(UserWarning, match="several objects"):
        alpha = read_alpha([tmp_path / "0.png"], [tmp_path / "0.png"])
    assert torch.equal(alpha[0, 0], torch.from_numpy(MASK).float() / 255)


def test_a_mask_that_is_drawn_again_is_read_again(tmp_path):
    path = tmp_path / "mask.png"
    for scale in (255, 1):
        path.unlink(missing_ok=True)
        save(path, MASK // 255 * scale)
        assert read_alpha([path], [path]).max() == 1


def test_a_cutout_with_a_palette_keeps_its_soft_edge(tmp_path):
    pixels = np.full((4, 4, 4), (200, 30, 30, 255), np.uint8)
    pixels[:2, :, 3] = [[0], [102]]
    path = tmp_path / "cutout.png"
    Image.fromarray(pixels).quantize().save(path)
    assert read_alpha([path], [path])[0, 0, :, 0].tolist() == pytest.approx([0, 0.4, 1, 1])

"""Color profiles of photographs, which phones and cameras save in wider colors than sRGB."""

from functools import lru_cache
from io import BytesIO

import numpy as np
from PIL import Image, ImageCms, ImageOps

from ptq4vm.video.frames import Frame

_EVENLY = np.linspace(0, 255, 9).astype(np.uint8)
"""Levels at which a profile is compared with sRGB."""


def convert_to_srgb(picture: Frame, image: Image.Image) -> Frame:
    """Return the colors that viewers show.

    Args:
        picture: (H, W, 3) RGB, decoded without the color profile.
        image: The same image, opened by Pillow.
    """
    profile = image.info.get("icc_profile")
    if not profile:
        return picture
    mode = image.mode if image.mode in ("L", "CMYK") else "RGB"
    transform = _find_transform(profile, mode)
    if transform is None:
        return picture
    if mode == "CMYK":
        try:
            decoded = ImageOps.exif_transpose(image)
        except OSError:  # it was cut off, and Pillow decodes whole images alone
            return picture
    else:
        decoded = Image.fromarray(picture[..., 0] if mode == "L" else picture)
    # A copy, since Pillow's own pixels can't be written.
    return np.array(ImageCms.applyTransform(decoded, transform), np.uint8)


@lru_cache(maxsize=8)
def _find_transform(profile: bytes, mode: str) -> ImageCms.ImageCmsTransform | None:
    """Return the conversion of a profile to sRGB; None if it is sRGB, or damaged."""
    try:
        source = ImageCms.ImageCmsProfile(BytesIO(profile))
        srgb = ImageCms.createProfile("sRGB")
        transform = ImageCms.buildTransform(source, srgb, mode, "RGB")
    except OSError, ImageCms.PyCMSError:
        return None
    if mode == "CMYK":
        return transform
    colors = np.stack(np.meshgrid(_EVENLY, _EVENLY, _EVENLY), -1).reshape(1, -1, 3)
    samples = Image.fromarray(colors).convert(mode)
    converted = np.asarray(ImageCms.applyTransform(samples, transform), int)
    # Programs write slightly different profiles of sRGB.
    is_srgb = np.abs(converted - np.asarray(samples.convert("RGB"))).max() <= 2
    return None if is_srgb else transform

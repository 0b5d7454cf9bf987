"""Tiny data sets in the supported layouts, and stand-ins for the teacher and optical flow."""

import hashlib

import cv2
import numpy as np
import torch

from ptq4vm.types import FlowEstimator, MattingOutput, Teacher

HEIGHT, WIDTH = 32, 48


def picture(seed, height=HEIGHT, width=WIDTH):
    """Create a smooth RGB picture, (height, width, 3) uint8."""
    coarse = np.random.default_rng(seed).integers(0, 256, (4, 5, 3), dtype=np.uint8)
    return cv2.resize(coarse, (width, height), interpolation=cv2.INTER_LINEAR)


def alpha(frame, height=HEIGHT, width=WIDTH):
    """Create a soft disc that moves with the frame number, (height, width) uint8."""
    y, x = np.mgrid[:height, :width]
    distance = np.hypot(x - width / 2 - frame, y - height * 0.6)
    levels = 255 * (height / 3 - distance) / 4 + 127
    return np.clip(levels, 0, 255).astype(np.uint8)


def shot(seed, frames, height=HEIGHT, width=WIDTH):
    """Repeat a picture with sensor noise, (frames, height, width, 3) uint8."""
    noise = np.random.default_rng(seed).integers(0, 4, (frames, height, width, 3), dtype=np.uint8)
    return picture(seed, height, width) // 4 * 3 + noise


def to_unit(image):
    """Convert uint8 (H, W[, 3]) to float (C, H, W) in [0, 1]."""
    return torch.from_numpy(image.reshape(*image.shape[:2], -1)).permute(2, 0, 1).float() / 255


def write(path, image):
    """Write an RGB or grey picture losslessly."""
    path.parent.mkdir(parents=True, exist_ok=True)
    assert cv2.imwrite(str(path), image[..., ::-1] if image.ndim == 3 else image)


def write_all(path, frames):
    """Write frames as a video, or without a suffix as a folder of images."""
    if not path.suffix:
        for t, frame in enumerate(frames):
            write(path / f"{t:04d}.png", frame)
        return path
    path.parent.mkdir(parents=True, exist_ok=True)
    writer = cv2.VideoWriter(str(path), cv2.VideoWriter_fourcc(*"MJPG"), 30, (WIDTH, HEIGHT))
    assert writer.isOpened()
    for frame in frames:
        writer.write(frame[..., ::-1])
    writer.release()
    return path


def write_video(path, frames=8):
    """Write frames of grey that becomes lighter. Videos of other paths are no copies of it."""
    shape = (HEIGHT, WIDTH, 3)
    write_all(path, [np.full(shape, (20 * t + 10) % 256, np.uint8) for t in range(frames)])
    return sign(path) if path.suffix else path


def sign(path):
    """Append a file's name to it, where no decoder looks."""
    with path.open("ab") as file:
        file.write(b"JUNK\x10\0\0\0" + hashlib.md5(bytes(path)).digest())
    return path


def write_shots(path, *lengths):
    """Write shots of the given lengths."""
    frames = []
    for number, length in enumerate(lengths):
        frames.extend(shot(7 * number, length))
    return write_all(path, frames)


def write_foregrounds(root, clips=("0000", "0001"), frames=6):
    for number, clip in enumerate(clips):
        colors = [picture(1000 + 100 * number + t) for t in range(frames)]
        alphas = [alpha(t) for t in range(frames)]
        write_all(root / "train" / "fgr" / clip, colors)
        write_all(root / "train" / "pha" / clip, alphas)
    return root


def write_backgrounds(root, stills=("room", "hall")):
    for number, clip in enumerate(stills):
        write(root / "train" / clip / "0.png", picture(900 + number, 40, 40))
    write_all(root / "train" / "street", [picture(800 + t, 40, 40) for t in range(3)])
    return root


def write_evaluation(
    root, names=("set_a/one", "set_a/two", "set_b/one"), frames=5, parts=("com", "pha", "fgr")
):
    for number, name in enumerate(names):
        first = 50 * number
        layers = {
            "com": [picture(first + t) for t in range(frames)],
            "pha": [alpha(t) for t in range(frames)],
            "fgr": [picture(first + t + 7) for t in range(frames)],
        }
        for part in parts:
            write_all(root / name / part, layers[part])
    return root


def make_teacher(key="teacher", states=2):
    """Create a teacher whose alpha is a fixed ellipse.

    Returns:
        The teacher, and the list of input shapes of its calls.
    """
    calls = []

    def forward(src, state=None):
        calls.append(tuple(src.shape))
        height, width = src.shape[-2:]
        y, x = torch.meshgrid(
            torch.linspace(-1, 1, height), torch.linspace(-1, 1, width), indexing="ij"
        )
        ellipse = 1 - (x / 0.5) ** 2 - ((y - 0.4) / 1.1) ** 2
        pha = (ellipse * 10).clamp(0, 1).expand(*src.shape[:2], 1, height, width)
        mean = src.mean(2, keepdim=True)
        state = tuple(mean[..., :: 2**i, :: 2**i] for i in range(1, states + 1))
        return MattingOutput(1 - src, pha, state)

    return Teacher(forward, key), calls


def make_flow(key="flow"):
    """Create a flow estimator with a constant flow of half a pixel, visible everywhere.

    Returns:
        The estimator, and the list of input shapes of its calls.
    """
    calls = []

    def forward(src):
        calls.append(tuple(src.shape))
        pairs, size = len(src) - 1, src.shape[-2:]
        flow = src.new_full((pairs, 2, *size), 0.5)
        visible = src.new_ones(pairs, 1, *size)
        return flow, visible

    return FlowEstimator(forward, key), calls

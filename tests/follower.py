"""Small networks that take a mask: one follows the person in it, one refines it."""

import cv2
import numpy as np
import torch
from torch import nn
from torch.nn.functional import avg_pool2d, interpolate

STATES = 9
"""Channels of the follower's state: colors of the person, and the number of frames so far."""


class Follower(nn.Module):
    """Network that compares the colors of each place with those that the first mask covered."""

    def __init__(self):
        super().__init__()
        self.encode = nn.Sequential(nn.Conv2d(3, 8, 2, 2), nn.ReLU(), nn.Conv2d(8, 8, 1))
        self.head = nn.Conv2d(1, 1, 3, padding=1)
        with torch.no_grad():
            self.encode[0].weight[:6] = (
                torch.cat([torch.eye(3), -torch.eye(3)])[..., None, None] / 4
            )
            self.encode[0].bias[:6] = torch.tensor([0.0] * 3 + [1.0] * 3)
            self.encode[2].weight.copy_(torch.eye(8)[..., None, None])
            self.head.weight.fill_(-3.0)
            self.head.bias.fill_(9.0)

    def forward(self, src, mask, state):
        person, count = state.split([8, 1], 1)
        features = self.encode(src)
        covered = avg_pool2d(mask, 2)
        total = covered.sum((2, 3), keepdim=True).clamp(min=1e-3)
        shown = (features * covered).sum((2, 3), keepdim=True) / total
        person = torch.where(count < 0.5, shown, person)
        distance = (features - person).square().sum(1, keepdim=True).sqrt()
        pha = interpolate(self.head(distance), src.shape[2:], mode="bilinear").sigmoid()
        return pha, torch.cat([person, count + 1], 1)


class Refiner(nn.Module):
    """Network that adds some of the frame to the mask of each frame."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(4, 1, 3, padding=1)
        with torch.no_grad():
            self.conv.weight[:, 3, 1, 1] = 4.0

    def forward(self, src, mask):
        return self.conv(torch.cat([src, mask], 1)).sigmoid()


def write_squares(folder, count, size=(64, 96)):
    """Write a clip of a red and a blue square that move over grey noise, and masks of each.

    Returns:
        Frames (T, H, W, 3), and masks (T, H, W) by color, uint8.
    """
    height, width = size
    noise = np.random.default_rng(0).integers(90, 140, (height, width, 3), np.uint8)
    frames = np.stack([noise] * count)
    masks = {name: np.zeros((count, height, width), np.uint8) for name in ("red", "blue")}
    places = {"red": (8, 4, 1, (230, 40, 40)), "blue": (36, width - 30, -1, (40, 60, 230))}
    for name, (top, left, step, color) in places.items():
        (folder / name).mkdir(parents=True)
        for number in range(count):
            start = left + step * (number % 40)
            square = np.s_[number, top : top + 20, start : start + 20]
            frames[square], masks[name][square] = color, 255
            cv2.imwrite(str(folder / name / f"{number:03d}.png"), masks[name][number])
    (folder / "clip").mkdir()
    for number, frame in enumerate(frames):
        cv2.imwrite(str(folder / "clip" / f"{number:03d}.png"), frame[..., ::-1])
    return frames, masks

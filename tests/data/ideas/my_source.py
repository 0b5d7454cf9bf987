"""Clips of a simulator, a file with an array (frames, height, width, 3) each."""

from dataclasses import dataclass

import numpy as np
import torch
from torch.nn import functional

from ptq4vm.data import ClipSource
from ptq4vm.types import MattingClip


@dataclass
class Arrays(ClipSource):
    folder: str = "arrays"

    def look(self, settings):
        self.paths = sorted((settings.root / self.folder).glob("*.npy"))
        self.names = self.listed = [path.stem for path in self.paths]

    def num_frames(self, index):
        return len(np.load(self.paths[index], mmap_mode="r"))

    def read(self, index, start, stop):
        frames = torch.tensor(np.load(self.paths[index])[start:stop]).permute(0, 3, 1, 2) / 255
        frames = functional.interpolate(frames, self.size, mode="area")
        return MattingClip(frames, name=self.names[index], start=start)

    def files(self, index, start, stop):
        return [(self.names[index], self.paths[index])]

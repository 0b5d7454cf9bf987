"""A tiny network that downsamples like RVM, and a working directory with its weights."""

import pytest
import tiny
import torch.nn.functional as F

from ptq4vm.models import registry
from ptq4vm.models.base import Block


class Downsampling(tiny.TinyMatting):
    name = "downsampling"

    def shrink(self, src):
        size = [int(side * self.downsample_ratio) for side in src.shape[-2:]]
        return F.interpolate(src, size, mode="bilinear")

    def initial_state(self, src):
        return super().initial_state(self.shrink(src))

    def blocks(self):
        def encode(src):
            return (self.encoder(self.shrink(src)),)

        return (Block("encoder", ("src",), ("f1",), encode, ("encoder",)), *super().blocks()[1:])


@pytest.fixture(autouse=True)
def _working_directory(tmp_path, monkeypatch, _coarse_ranges):
    monkeypatch.setitem(registry._FACTORIES, "downsampling", Downsampling)
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")

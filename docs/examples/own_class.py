"""A small recurrent matting network, written as a subclass of MattingModel."""

import torch
from torch import Tensor, nn

from ptq4vm.models import Block, MattingModel, register_model


@register_model("small")
class Small(MattingModel):
    name, fixed_ratio = "small", 1.0  # it works at the frame's own size

    def __init__(self, downsample_ratio: float = 1.0, width: int = 16) -> None:
        super().__init__()
        self.downsample_ratio, self.arguments = downsample_ratio, {"width": width}
        self.encode = nn.Sequential(nn.Conv2d(3, width, 3, padding=1), nn.ReLU())
        self.remember = nn.Conv2d(2 * width, width, 3, padding=1)
        self.head = nn.Conv2d(width, 1, 1)

    def initial_state(self, src: Tensor) -> tuple[Tensor, ...]:
        return (src.new_zeros(len(src), self.arguments["width"], *src.shape[2:]),)

    def blocks(self) -> tuple[Block, ...]:
        return (
            Block("encode", ("src",), ("features",), lambda x: (self.encode(x),), ("encode",)),
            Block("remember", ("features",), ("memory",), self._remember, ("remember",), state=0),
            Block("head", ("src", "memory"), ("fgr", "pha"), self._head, ("head",)),
        )

    def _remember(self, x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        state = self.remember(torch.cat([x, state], 1)).tanh()
        return state, state

    def _head(self, src: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        return src, self.head(x).sigmoid()

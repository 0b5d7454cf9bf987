"""Trained networks besides RVM, for all_networks.py and for the option `--network`.

    python -m benchmarks.speed.trained --root DATA

This fits the head of `dinov2` once, which needs the package transformers. `is_net` needs the folder
`package` of notebook 06 in the working directory.
"""

import json
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn import functional
from torchvision.transforms import Normalize

from benchmarks.common import make_parser
from ptq4vm.deploy.levels import to_tensor
from ptq4vm.models import MattingModel, create_model, from_module
from ptq4vm.video import open_frames

HEAD = Path("runs/dinov2_head.safetensors")
NOTEBOOK = Path(__file__).parents[2] / "notebooks" / "06_is_net.ipynb"
_SIDE, _PATCHES, _PIXELS = 224, 16, 4
"""Of DINOv2: pixels and patches along a frame, and pixels of alpha along a patch."""


class DinoMatting(nn.Module):
    """DINOv2-small with a linear head. It stands in for the backbones of matting transformers."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.normalize = Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
        self.backbone = AutoModel.from_pretrained("facebook/dinov2-small", use_kernels=False)
        self.head = nn.Linear(self.backbone.config.hidden_size, _PIXELS**2)

    def encode(self, src: Tensor) -> Tensor:
        """Return the features of the patches."""
        return self.backbone(self.normalize(src)).last_hidden_state[:, 1:]

    def decode(self, features: Tensor) -> Tensor:
        """Return the logits of a coarse alpha."""
        logits = self.head(features).mT.unflatten(2, (_PATCHES, _PATCHES))
        return functional.pixel_shuffle(logits, _PIXELS)

    def forward(self, src: Tensor) -> Tensor:  # noqa: D102
        logits = self.decode(self.encode(src))
        return functional.interpolate(logits, (_SIDE, _SIDE), mode="bilinear").sigmoid()


def dinov2() -> MattingModel:
    """Return DINOv2-small with its fitted head, at 224×224."""
    if not HEAD.is_file():
        raise SystemExit(f"{HEAD} is missing. Run: python -m benchmarks.speed.trained --root DATA")
    net = DinoMatting()
    net.head.load_state_dict(load_file(HEAD))
    return from_module(net, (_SIDE, _SIDE), own_size=True, name="dinov2")


def is_net(side: int = 256) -> MattingModel:
    """Return IS-Net with its published weights, as notebook 06 defines and loads it."""
    if not Path("package").is_dir():
        raise SystemExit(f"The weights of IS-Net are missing. {NOTEBOOK} says how to get them.")
    names: dict[str, Any] = {"Path": Path}
    for cell in json.loads(NOTEBOOK.read_bytes())["cells"]:
        if cell["metadata"].get("tags") in (["network"], ["weights"]):
            exec("".join(cell["source"]), names)
    return from_module(names["net"], (side, side), own_size=True, name="is_net")


def read_frames(folder: Path, size: tuple[int, int]) -> Tensor:
    """Return the frames 0, 20 and 40 of each clip in a folder, (N, 3, height, width)."""
    frames = []
    for path in sorted(folder.iterdir()):
        for frame in islice(open_frames(path), 0, 41, 20):
            image = to_tensor(frame, "cpu")[None]
            frames.append(functional.interpolate(image, size, mode="bilinear", antialias=True))
    return torch.cat(frames).clamp(0, 1)


def main() -> None:
    """Fit the head of DINOv2 to RVM's alpha of the people that are calibrated on."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="folder of `ptq4vm data`")
    frames = read_frames(parser.parse_args().root / "people", (_SIDE, _SIDE))
    torch.manual_seed(0)
    net, rvm = DinoMatting().eval(), create_model("rvm_mobilenetv3", weights="official")
    with torch.no_grad():
        features = net.encode(frames)
        alpha = functional.adaptive_avg_pool2d(
            rvm.unroll(frames[:, None]).pha[:, 0], _PATCHES * _PIXELS
        )
    optimizer = torch.optim.Adam(net.head.parameters(), lr=3e-3, weight_decay=1e-3)
    for _ in range(200):
        optimizer.zero_grad()
        functional.binary_cross_entropy_with_logits(net.decode(features), alpha).backward()
        optimizer.step()
    HEAD.parent.mkdir(exist_ok=True)
    save_file(net.head.state_dict(), HEAD)


if __name__ == "__main__":
    main()

"""Exactness of a quantized model on a GPU: its sums of codes are integers there, or they aren't.

Kernels that transform their input, such as Winograd's, return other sums than those that add one
product after the other. Alpha is compared with that of the CPU, in levels of 255.

    python -m benchmarks.gpu.sums RUN
"""

import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.common import CONSOLE, make_parser
from benchmarks.gpu.speed import make_frames
from ptq4vm import load_model, types
from ptq4vm.deploy.levels import to_tensor
from ptq4vm.graph import quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32
from ptq4vm.utils.files import write_json

ORDERS = {"channels last": torch.channels_last, "channels first": torch.contiguous_format}


def main() -> int:
    """Write a row for each order of pixels and channels in memory."""
    parser = make_parser(__doc__)
    parser.add_argument("run", type=Path, help="run folder, or quantized checkpoint")
    parser.add_argument("--output", type=Path, default=Path("runs/gpu/sums.json"), help="file")
    parser.add_argument("--device", default="cuda", help="device of the sums")
    args = parser.parse_args()
    src = to_tensor(make_frames(288, 512)[0], "cpu")[None]
    expected, _ = count_fractions(load_model(args.run), src)
    rows = []
    for name, order in ORDERS.items():
        types.CUDA_FORMAT = order
        alpha, share = count_fractions(load_model(args.run).to(args.device), src.to(args.device))
        levels = 255 * float((alpha - expected).abs().max())
        row = {"name": f"sums of codes, {name}", "not integers": share, "levels off": levels}
        rows.append(row)
        write_json(args.output, {"rows": rows})
        CONSOLE.print(row)
    return 0


@full_float32()
@torch.inference_mode()
def count_fractions(network: MattingModel, src: Tensor) -> tuple[Tensor, float]:
    """Return alpha of a frame on the CPU, and the share of sums of codes that aren't integers."""
    fractions = torch.zeros((), dtype=torch.float64, device=src.device)
    total = 0

    def watch(layer: Any) -> None:
        multiply = layer.multiply

        def counted(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
            nonlocal total
            sums = multiply(x, weight, bias)
            fractions.add_((sums != sums.round()).sum())
            total += sums.numel()
            return sums

        layer.multiply = counted

    for layer in quantized_layers(network).values():
        watch(layer)
    alpha = network.forward_frame(src, network.initial_state(src)).pha
    return alpha.cpu(), float(fractions) / max(1, total)


if __name__ == "__main__":
    sys.exit(main())

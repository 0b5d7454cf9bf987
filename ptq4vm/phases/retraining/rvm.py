"""The parts of RVM MobileNetV3 that are retrained."""

import math
from collections.abc import Sequence
from fractions import Fraction
from random import Random
from typing import Any, ClassVar

import torch
from torch import Generator, Tensor
from torch.nn import functional

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph import run_block, run_blocks
from ptq4vm.graph.blocks import named_blocks
from ptq4vm.models.base import MattingModel
from ptq4vm.models.dead_channels import expanding_blocks, fill_dead_channels_
from ptq4vm.models.devices import send
from ptq4vm.models.rvm_layers import MobileNetFeatures
from ptq4vm.phases.augmentation import Views
from ptq4vm.phases.edge_crops import draw_crop
from ptq4vm.phases.losses import log_error
from ptq4vm.phases.retraining.crops import CropSampler
from ptq4vm.phases.retraining.part import Batch, FeatureDistance, Maps, Part, Rates, record_inputs
from ptq4vm.quantizers import QConfig, clamp_ste
from ptq4vm.utils import distributed
from ptq4vm.utils.seeds import derive_seed

_CROPS_PER_STEP, _MEASURED_CROPS = 4, 128
"""Number of crops per step at batch size 1, and in a part's ``sample`` batch."""
_MOST_FRAMES = 128
"""Maximum number of frames for retraining the encoder, summed over all ranks."""


class _RVMPart(Part):
    """Base class of RVM's three parts."""

    gates = (".fc1", ".fc2", "aspp2.1")

    @staticmethod
    def suits(network: MattingModel, qconfig: QConfig) -> bool:
        is_mobilenet = isinstance(getattr(network, "backbone", None), MobileNetFeatures)
        has_usual_grids = (qconfig.placement, qconfig.activation_grid) == ("deploy", "affine")
        return is_mobilenet and has_usual_grids and qconfig.fewest_activation_bits < 8

    def prepare_(self, network: MattingModel) -> None:
        """Fill dead channels with copies of the channels whose rounding error matters most."""
        expanding = expanding_blocks(network.get_submodule("backbone"))
        blocks = {}
        for name, module in network.named_modules():
            if module in expanding and name.removesuffix(".block") in self.blocks:
                blocks[name] = module
        if not blocks:
            return
        for name, x in record_inputs(blocks, lambda: self.run(network, self.sample)).items():
            fill_dead_channels_(blocks[name], x)


class FirstPart(_RVMPart):
    """The encoder blocks down to 1/8 resolution, trained on crops.

    The loss is measured after the next float layers, since only errors that pass through them
    matter. Alpha isn't in the loss, because its gradient is too noisy.
    """

    name = "first"
    blocks = tuple(f"backbone.features.{index}" for index in range(7))
    fraction = Fraction(1)
    work = (1.3, 0.25)
    _WEIGHTS = (1.0, 0.5, 3.0, 1.5)
    """Loss weights for the maps that :meth:`run` returns."""

    def __init__(self, cache: ActivationCache, seed: int) -> None:
        super().__init__(cache, seed)
        self._crops = CropSampler(self.teacher, _gather_frames(cache))
        self.sample = self._crops.draw(_MEASURED_CROPS, seed)
        self._distance = FeatureDistance(self._WEIGHTS, self.targets(self.sample))

    def draw(self, number: int, batch_size: int) -> Batch:  # noqa: D102
        return self._crops.draw(batch_size * _CROPS_PER_STEP, derive_seed(self.seed, number))

    def run(self, network: Any, batch: Batch) -> Maps:
        """Return the outputs of the next encoder block and of three decoder steps on the skips."""
        src = batch["src"]
        values = {"src": src}
        for block in named_blocks(network, self.blocks):
            (values[block.outputs[0]],) = block.forward(values[block.inputs[0]])
        state1, state2, *_ = network.initial_state(src)
        hidden2, _ = network.decoder.decode2(batch["context"], values["f2"], src, state2)
        hidden1, _ = network.decoder.decode1(hidden2, values["f1"], src, state1)
        # The input channels of decode3 are deeper features, then f3, then RGB.
        weight = network.decoder.decode3.conv[0].weight[:, -3 - values["f3"].shape[1] : -3]
        skip3 = functional.conv2d(values["f3"], weight, padding=1)
        deeper = network.backbone.features[len(self.blocks)](values["f3"])
        return tuple(x[:, None] for x in (deeper, skip3, hidden2, hidden1))

    def compare(self, outputs: Maps, targets: Maps) -> dict[str, Tensor]:  # noqa: D102
        return {"rec": self._distance(outputs, targets)}


class DeepPart(_RVMPart):
    """The encoder blocks at 1/16 resolution, trained on whole frames.

    Their receptive field covers most of the frame, which rules out crops. These blocks gain most
    from learned qparams. Their many weights need a low learning rate, or they forget scenes that
    the calibration set lacks.
    """

    name = "deep"
    blocks = (*(f"backbone.features.{index}" for index in range(7, 17)), "aspp")
    fraction = Fraction(1, 10)
    work = (0.75, 1.25)
    rates = Rates(mixing=5e-4, gates=0.0, grids=1e-2)  # a frame is one sample for the gates
    _WEIGHTS: ClassVar = {
        "backbone.features.10": 1.0,
        "backbone.features.12": 1.0,
        "backbone.features.15": 1.0,
        "hidden4": 1.0,
        "hidden3": 2.0,
    }
    """Loss weights for the outputs of the encoder stages and of the next float blocks."""
    _MEASURED_VIEWS, _MEASURED_PIXELS = 48, 6_000_000
    """Maximum number of augmented frames and of pixels in ``sample``, to bound memory."""

    def __init__(self, cache: ActivationCache, seed: int) -> None:
        super().__init__(cache, seed)
        self._quantized = cache.networks["quantized"]
        self.networks.append(self._quantized)
        self._frames = _gather_frames(cache)
        fitting = math.ceil(self._MEASURED_PIXELS / self._frames[0, 0].numel())
        self._measured = min(self._MEASURED_VIEWS, fitting)
        numbers = distributed.shard(range(self._measured))
        own = [self.encode(self._views(number, 1)) for number in numbers]
        views = _join(distributed.gather_shards(own))
        self.sample = {name: x.to(self._frames.device) for name, x in views.items()}
        features = self.run(self.teacher, self.sample)
        self._distance = FeatureDistance(list(self._WEIGHTS.values()), features)

    def draw(self, number: int, batch_size: int) -> Batch:  # noqa: D102
        return self._views(self._measured + number * batch_size, batch_size)

    def _views(self, first: int, count: int) -> Batch:
        """Return consecutive augmented frames, (B, 1, C, h, w), cycling through shuffled frames."""
        frames, seeds = [], []
        for number in range(first, first + count):
            turn, place = divmod(number, len(self._frames))
            turn_seed = derive_seed(self.seed, turn)
            order = Random(turn_seed).sample(range(len(self._frames)), len(self._frames))
            frames.append(self._frames[order[place]])
            seeds.append(derive_seed(turn_seed, place))
        src = torch.stack(frames)[:, None]
        return {"src": Views(seeds, src).frames(src)}

    def encode(self, batch: Batch) -> Batch:
        """Add the features of the quantized first part."""
        return {**batch, "f3": _encode(self._quantized, batch["src"])}

    def run(self, network: MattingModel, batch: Batch) -> Maps:  # noqa: D102
        blocks = named_blocks(network, (*self.blocks, "decode4", "decode3"))
        values, _ = run_blocks(blocks, batch, network.initial_state(batch["src"][:, 0]))
        return tuple(values[name] for name in self._WEIGHTS)

    def targets(self, batch: Batch) -> Maps:
        """Return targets from an all-float encoder, to also correct the first part's errors."""
        return super().targets({**batch, "f3": _encode(self.teacher, batch["src"])})

    def compare(self, outputs: Maps, targets: Maps) -> dict[str, Tensor]:  # noqa: D102
        return {"rec": self._distance(outputs, targets)}


class LastPart(_RVMPart):
    """The decoder blocks from 1/2 resolution to the output, trained on crops.

    The target is the matte that the float blocks predict from the same inputs. The solver would
    minimize the squared error of the feature maps, which says little about alpha.
    """

    name = "last"
    blocks = ("decode1", "decode0", "project_mat")
    fraction = Fraction(1, 4)
    work = (0.1, 0.05)
    _WEIGHTS = (1.0, 0.5)
    """Loss weights that preserve hidden0 for the refiner, and hidden1 as the recurrent state."""
    _ALPHA_WEIGHT, _COLOR_WEIGHT = 10.0, 3.0
    _CROPS, _SIDE, _FRAMES = 2048, 32, 2
    """Number of crops over all ranks, crop side in pixels, and crop length in frames."""

    def __init__(self, cache: ActivationCache, seed: int) -> None:
        super().__init__(cache, seed)
        generator = Generator().manual_seed(seed)
        self._crops = self._gather_crops(cache, generator)
        self.sample = self._choose(_MEASURED_CROPS, Random(seed))
        _, _, *features = self.targets(self.sample)
        self._distance = FeatureDistance(self._WEIGHTS, tuple(features))

    def _gather_crops(self, cache: ActivationCache, generator: Generator) -> Batch:
        """Crop the blocks' inputs and initial state, mostly at matte edges; (N, T, C, h, w)."""
        store, block = cache.store, cache.blocks["quantized"][self.blocks[0]]
        cache.run_up_to(block)
        count = math.ceil(self._CROPS / sum(distributed.gather(store.num_sequences)))
        crops = []
        for number in range(store.num_sequences):
            sequence = slice(number, number + 1)
            inputs = cache.inputs(block, "quantized", sequence)
            hidden2, f1, src = (x[:, : self._FRAMES] for x in inputs)
            state = store.read(f"first/state{block.state}", sequence)[:, None]
            maps = {"hidden2": hidden2, "f1": f1, "src": src, "state": state}
            soft_on_edges = store.read("edges", sequence)[0].cpu() / 2
            drawn = [draw_crop(maps, soft_on_edges, self._SIDE, generator) for _ in range(count)]
            crops.append(_join(drawn))
        all_crops = _join(distributed.gather(_join(crops)))
        return {name: x.to(store.device) for name, x in all_crops.items()}

    def draw(self, number: int, batch_size: int) -> Batch:  # noqa: D102
        return self._choose(batch_size * _CROPS_PER_STEP, Random(derive_seed(self.seed, number)))

    def _choose(self, count: int, random: Random) -> Batch:
        src = self._crops["src"]
        index = send(torch.tensor(random.choices(range(len(src)), k=count)), src.device)
        return {name: maps[index] for name, maps in self._crops.items()}

    def run(self, network: MattingModel, batch: Batch) -> Maps:
        """Return alpha before its clamp, the foreground's residual, and the two hidden maps."""
        values, _ = run_blocks(named_blocks(network, self.blocks), batch, (batch["state"][:, 0],))
        return tuple(values[name] for name in ("pha_unclamped", "residual", "hidden0", "hidden1"))

    def compare(self, outputs: Maps, targets: Maps) -> dict[str, Tensor]:  # noqa: D102
        pha, residual = outputs[:2]
        target_pha, target_residual = targets[0].clamp(0, 1), targets[1]
        alpha = log_error(clamp_ste(pha, 0.0, 1.0) - target_pha)
        # The foreground is arbitrary where alpha is 0.
        color = (residual - target_residual).abs() * (target_pha > 0)
        return {
            "rec": self._distance(outputs[2:], targets[2:]),
            "alpha": self._ALPHA_WEIGHT * alpha.mean(),
            "fgr": self._COLOR_WEIGHT * color.mean(),
        }


PARTS: tuple[type[Part], ...] = (FirstPart, DeepPart, LastPart)


def _gather_frames(cache: ActivationCache) -> Tensor:
    """Gather one encoder input frame per sequence from all ranks, (N, 3, H, W)."""
    sequences = slice(math.ceil(_MOST_FRAMES / distributed.world_size()))
    first_block = cache.blocks["quantized"][FirstPart.blocks[0]]
    cache.run_up_to(first_block)
    (clips,) = cache.inputs(first_block, "quantized", sequences)
    return torch.cat(distributed.gather(clips[:, 0].clone())).to(clips.device)


@torch.no_grad()
def _encode(rvm: MattingModel, x: Tensor) -> Tensor:
    """Run the blocks of :class:`FirstPart` on frames."""
    for block in named_blocks(rvm, FirstPart.blocks):
        (x,) = run_block(block, [x])
    return x


def _join(batches: Sequence[Batch]) -> Batch:
    return {name: torch.cat([batch[name] for batch in batches]) for name in batches[0]}

"""Parts of the tiny network to retrain, for tests of the fit in which RVM isn't the subject."""

from fractions import Fraction
from random import Random

import tiny
import torch

from ptq4vm.graph import run_block
from ptq4vm.phases.biq import plan
from ptq4vm.phases.retraining.part import FeatureDistance, Part
from ptq4vm.utils import distributed


class Encoder(Part):
    name, blocks, fraction = "first", ("encoder",), Fraction(1)

    def __init__(self, cache, seed):
        super().__init__(cache, seed)
        block = cache.blocks["quantized"][self.blocks[0]]
        cache.run_up_to(block)
        self.sample = {
            name: torch.cat(distributed.gather(x.clone())).to(x.device)
            for name, x in zip(
                block.inputs, cache.inputs(block, "quantized", slice(None)), strict=True
            )
        }
        self.distance = FeatureDistance([1.0], self.targets(self.sample))

    @staticmethod
    def suits(network, qconfig):
        return isinstance(network, tiny.TinyMatting) and qconfig.fewest_activation_bits < 8

    def draw(self, number, batch_size):
        gain = Random(self.seed + number).uniform(0.5, 1)
        return {name: gain * x[:batch_size] for name, x in self.sample.items()}

    def run(self, network, batch):
        (block,) = (block for block in network.blocks() if block.name in self.blocks)
        return run_block(block, [batch[name] for name in block.inputs])[-1:]

    def compare(self, outputs, targets):
        return {"rec": self.distance(outputs, targets)}


class Head(Encoder):
    name, blocks, fraction = "last", ("head",), Fraction(1, 2)


def use_tiny_parts(replace=setattr):
    """Retrain the first and the last of the three blocks."""
    replace(plan, "PARTS", (Encoder, Head))

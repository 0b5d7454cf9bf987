"""The bias of RVM's foreground is corrected on the people."""

import pytest
import tiny
import torch

from ptq4vm import BlockReconstructionModule, QConfig
from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph import partition, quantize_network, quantized_layers, run_block
from ptq4vm.phases.biq.method import BlockReconstruction
from ptq4vm.phases.biq.stages import BlockStage
from ptq4vm.settings.phases import BlockReconstructionSettings


def test_the_people_lose_their_tint_and_alpha_stays(random_rvm):
    qconfig = QConfig(range_method="minmax", ignored_modules=["backbone", "aspp", "decoder"])
    generator = torch.Generator().manual_seed(0)
    hidden = 8 * torch.rand(2, 1, 16, 8, 8, generator=generator)
    hidden[..., :2] = torch.rand(16, 1, 1, generator=generator)  # a person has constant features
    float_block = next(block for block in random_rvm.blocks() if block.name == "project_mat")
    residual = run_block(float_block, [hidden])[0].detach()
    alpha = torch.full((2, 1, 1, 8, 8), -0.5)
    alpha[..., :2] = 1.5

    tints, alphas = [], []
    for center in (False, True):
        network = quantize_network(random_rvm, qconfig)
        block = next(block for block in partition(network) if block.name == "project_mat")
        layers = list(quantized_layers(network).values())
        cache = ActivationCache.at(block, network, layers, [hidden], [hidden], [residual, alpha])
        settings = BlockReconstructionSettings(learn_rounding=False, center_foreground=center)
        stage = BlockStage(BlockReconstruction(block, cache, settings.chosen("W8A8")))
        stage.reconstruction.begin()
        stage.end(settings)
        outputs = run_block(block, [hidden])
        tints.append(float((outputs[0] - residual)[..., :2].abs().max().detach()))
        alphas.append(outputs[1])
    assert tints[0] > 1e-3
    assert tints[1] < 1e-5
    assert torch.equal(*alphas)


def test_another_model_gets_no_default_and_a_warning():
    assert BlockReconstructionModule(tiny.TinyMatting().eval()).settings.center_foreground is None
    with pytest.warns(UserWarning, match="center_foreground has no effect"):
        BlockReconstructionModule(tiny.TinyMatting().eval(), center_foreground=True)

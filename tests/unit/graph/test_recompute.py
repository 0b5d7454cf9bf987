"""Tests of running blocks once more in the backward pass."""

import torch
from small_network import make_batch, make_network

from ptq4vm.graph import quantize_network, quantized_layers, run_blocks
from ptq4vm.phases.gac.method import begin_global_calibration
from ptq4vm.quantizers import QConfig, activation_quantizers


def gradients(recompute):
    """Return the gradients of a step, and the bytes that the forward pass keeps for it."""
    teacher = make_network()
    network = quantize_network(teacher, QConfig("W4A4", range_method="minmax"))
    for quantizer in activation_quantizers(network):
        quantizer.set_qparams(torch.full((1,), 0.1), torch.zeros(1))
    for layer in quantized_layers(network).values():
        layer.fix_()
    begin_global_calibration(network, teacher, per_channel=False, learn_codes=False)
    batch = make_batch(teacher)
    kept = {}

    def keep(tensor):
        kept[tensor.data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        frames = {"src": batch.src}
        values, _ = run_blocks(network.blocks(), frames, batch.first_state, recompute=recompute)
    values["pha"].square().mean().backward()
    learned = [parameter for parameter in network.parameters() if parameter.grad is not None]
    return [parameter.grad for parameter in learned], sum(kept.values())


def test_recomputed_blocks_give_the_same_gradients_with_less_memory():
    expected, memory = gradients(recompute=False)
    recomputed, less_memory = gradients(recompute=True)
    assert len(expected) > 5
    assert all(torch.equal(*pair) for pair in zip(expected, recomputed, strict=True))
    assert less_memory < memory / 2

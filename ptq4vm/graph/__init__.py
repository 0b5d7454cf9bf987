"""Graph passes, block partition and checkpoints of quantized networks.

The package guarantees the following:

* Nothing is inferred from names. Layers, their BatchNorm, and the first and last layer are found by
  running a frame.
* Every quantized layer and every state is in exactly one block, and the blocks reproduce
  ``forward_frame`` bit for bit.
* Graph passes preserve the float output.
* Loading a checkpoint runs no code from it, and checks every tensor.
* The same weights give the same quantized network from a ``.pth`` file as from an ONNX file.
  Otherwise an error is raised.
"""

from ptq4vm.graph.blocks import SequenceStore, block_layers, partition, run_block, run_blocks
from ptq4vm.graph.checkpoint import (
    is_quantized_checkpoint,
    load_quantized,
    read_header,
    require_calibrated,
    save_quantized,
)
from ptq4vm.graph.convert import (
    NetworkCost,
    bits_label,
    fold_batch_norm_,
    network_cost,
    network_facts,
    quantize_network,
    quantized_layers,
)
from ptq4vm.graph.loading import add_description, find_checkpoint, load_checkpoint, load_model
from ptq4vm.graph.multiplications import float_multiplications
from ptq4vm.graph.trace import TracedLayer, trace
from ptq4vm.model_files import FINAL_CHECKPOINT

__all__ = [
    "FINAL_CHECKPOINT",
    "NetworkCost",
    "SequenceStore",
    "TracedLayer",
    "add_description",
    "bits_label",
    "block_layers",
    "find_checkpoint",
    "float_multiplications",
    "fold_batch_norm_",
    "is_quantized_checkpoint",
    "load_checkpoint",
    "load_model",
    "load_quantized",
    "network_cost",
    "network_facts",
    "partition",
    "quantize_network",
    "quantized_layers",
    "read_header",
    "require_calibrated",
    "run_block",
    "run_blocks",
    "save_quantized",
    "trace",
]

"""The start of a block in closed form.

``input_scales.py`` scales the inputs of its layers. ``blocks.py`` solves their weights, by
``layer_samples.py`` and ``least_squares.py``.
"""

from ptq4vm.phases.solver.blocks import MOST_INPUTS as MOST_INPUTS
from ptq4vm.phases.solver.blocks import BlockSolver as BlockSolver
from ptq4vm.phases.solver.blocks import solve_layer_ as solve_layer_

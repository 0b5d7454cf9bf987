"""The start of a block in closed form.

``input_scales.py`` scales the inputs of its layers, by ``fine_scales.py`` or ``scale_search.py``.
``room.py`` widens their grids. Both judge new scenes by ``channels.py``. ``blocks.py`` solves the
weights, by ``layer_samples.py`` and ``least_squares.py``. ``outlier_sequences.py`` finds sequences
that they all skip.
"""

from ptq4vm.phases.solver.blocks import MOST_INPUTS as MOST_INPUTS
from ptq4vm.phases.solver.blocks import BlockSolver as BlockSolver
from ptq4vm.phases.solver.blocks import solve_layer_ as solve_layer_

"""BIQ, GAC and OFA: the method in plain PyTorch, next to the LightningModules that run it.

* BIQ: ``biq/method.py`` has the equation and the loss, and ``biq/module.py`` runs the fit.
  ``solver`` initializes a block with GPTQ. ``retraining`` trains new weights for several blocks,
  for low-bit activations. ``biq/plan.py`` assigns the blocks to epochs.
* GAC and OFA: ``gac/method.py`` has the equation and the loss, and ``gac/module.py`` runs the fit.
* ``slim`` distills a slim decoder, before BIQ and GAC.
* ``base.py`` has the LightningModule that all phases extend, and ``fitting`` its helpers. They
  contain none of the method.

The learned parameters are defined in ``layers.py`` and ``weights.py`` of :mod:`ptq4vm.quantizers`.
All phases follow these rules:

* A resumed fit is bit-identical to an uninterrupted fit. Checkpoints are saved only between steps.
* All gradient-based learning happens in ``training_step``.
* The phase's ``fingerprint`` is compared on resume. It covers everything that affects the result,
  but no paths or devices.
* ``fast_dev_run`` takes one step per BIQ epoch, or one GAC step, and writes no model.
* Random numbers depend only on seed, step and rank. Reordering the random calls within a step
  changes the result.
* A single all-reduce averages the gradients of the parameters that are being trained.
"""

from ptq4vm.phases.base import PTQPhase
from ptq4vm.phases.biq.module import BlockReconstructionModule, BlockReconstructionSettings
from ptq4vm.phases.fitting.matting_module import MattingModule
from ptq4vm.phases.gac.module import GACModule, GACSettings
from ptq4vm.phases.slim.module import SlimModule
from ptq4vm.phases.solver.custom import Solver
from ptq4vm.settings.slim import SlimSettings

__all__ = [
    "BlockReconstructionModule",
    "BlockReconstructionSettings",
    "GACModule",
    "GACSettings",
    "MattingModule",
    "PTQPhase",
    "SlimModule",
    "SlimSettings",
    "Solver",
]

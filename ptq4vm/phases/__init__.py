"""BIQ, GAC and OFA: the method in plain PyTorch, next to the LightningModules that run it.

* BIQ: ``reconstruction.py`` has the equation and the loss, ``block_reconstruction.py`` the fit.
  ``solver`` gives a block its start. ``retraining`` gives several blocks new weights, for
  activations of few bits. ``plan.py`` says which of them an epoch takes.
* GAC and OFA: ``global_calibration.py`` has the equation and the loss, ``gac.py`` the fit.
* The slim decoder, before both: ``slim``.
* ``fitting`` has what makes each of them a Lightning fit, and nothing of the method.

What is learned is in ``layers.py`` and ``weights.py`` of :mod:`ptq4vm.quantizers`. What holds for
all phases:

* A resumed fit gives the result of one that was not interrupted, bit for bit. Checkpoints are
  taken only between steps.
* All that learns by gradients does so in ``training_step``.
* Everything that decides a result is in the phase's ``contract``; paths and devices are not.
* ``fast_dev_run`` takes a step of each epoch of BIQ, or one of GAC, and writes no network.
* Random numbers depend on seed, step and process alone: the order in which a step draws them
  decides results bit for bit.
* Gradients of several processes are averaged in one message, for the parameters that learn.
"""

from ptq4vm.phases.base import PTQPhase
from ptq4vm.phases.biq.module import BlockReconstructionModule, BlockReconstructionSettings
from ptq4vm.phases.fitting.matting_module import MattingModule
from ptq4vm.phases.gac.module import GACModule, GACSettings
from ptq4vm.phases.slim.module import SlimModule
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
]

"""BIQ, GAC and OFA: the method in plain PyTorch, next to the LightningModules that run it.

* BIQ: ``biq/method.py`` has the equation and the loss, and ``biq/module.py`` runs the fit.
  ``solver`` initializes a block with GPTQ. ``retraining`` trains new weights for several blocks,
  for low-bit activations. ``biq/plan.py`` assigns the blocks to epochs.
* GAC and OFA: ``gac/method.py`` has the equation and the loss, and ``gac/module.py`` runs the fit.
* ``slim`` distills a slim decoder, before BIQ and GAC.
* :mod:`ptq4vm.fitting` has their base class, and all that records and resumes a fit.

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

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

"""Export to runtimes, parity checks and speed measurements.

Rules of this package:

* Neither lightning nor wandb is imported.
* An exported network is one frame, with the recurrent states as inputs and outputs. γ, β, BatchNorm
  and learned roundings are absorbed by then.
* A pass over the graph is exact, or its loss is measured and the pass optional (``state_bits``,
  ``frame_bits``).
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

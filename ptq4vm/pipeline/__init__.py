"""Whole jobs: quantize a float model and report the results, adapt a model, or evaluate one.

``lightning_cli`` makes a fit from a configuration, ``recipes`` runs several, and ``report`` shows
their results. These are scripts over ordinary fits: only a fit prepares its clips, scores, resumes
and records.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

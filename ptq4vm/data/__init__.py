"""Clip sources, augmentation, the calibration set and the datamodule.

* `scan` lists the files of a data folder and classifies them.
* `sources` reads clips from the files. `sources.base` has the settings and base classes,
  `sources.roles` excludes held-out clips, and `sources.public` downloads public footage.
* `inputs` defines `Auto`, which chooses the sources for a data folder.
* `calibration` samples, augments, builds and loads the calibration set. `workers` configures the
  DataLoader workers.
* `storage` implements the cache. `teacher_keys` contributes to its keys.
* `evaluation` and `fit_clips` provide the clips to score. `masks` adds input masks to frames.
* `datamodule` ties everything together, using `prepared` and `hyperparameters`.

Imports are lazy, because deployment uses the sources and must not load Lightning.

Invariants:

* A cache folder is named by the hash of everything that determines its content.
* Sampling depends only on the seed and the index, not on the call order or the number of processes.
* One sequence is in memory at a time. Its file is written once, and verified once per run.
* A phase changes only the settings that are left out. The loader reads the rest from the phase.
* People who are scored are never used for calibration.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

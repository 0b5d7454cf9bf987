"""Clip sources, augmentation, the calibration set, and the datamodule over them.

* Finding files: `listing` reads a folder, `inventory` says what each file is (with `alpha_folders`
  and `photographs`), `inputs` has `Auto`, which chooses the sources, and `roles` keeps held-out
  clips from them. `public` downloads a folder.
* Sources: `sources` has settings and base classes, for `videos`, `composites`, `alpha_clips`,
  `trees` and `builtin`. They read and move frames by `files`, `true_alpha` and `motion`.
* Calibration set: `drawing` samples it, `transforms` augments it, `calibration` builds it,
  `storage` and `own_code` cache it, `batches` and `workers` load it.
* Evaluation: `evaluation`, with `people` and `masks`.
* `datamodule` joins these, with `shared_results` and `hyperparameters`.

Imported lazily: deployment uses the sources, and must not load Lightning for the datamodule. What
holds for all of it:

* A folder of the cache is named by the hash of everything that decides its content.
* A draw depends on the seed and the index alone, not on the order of calls or the number of
  processes.
* One sequence is in memory at a time; its file is written once, and verified once in a run.
* No phase changes the datamodule: the loader asks the module in training what it needs.
* People who are scored are never calibrated on.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

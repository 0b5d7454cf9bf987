"""Matting without PyTorch: read a video, run an exported model, write the mattes.

* ``open_model`` opens everything that ``--model`` takes, and chooses a runtime or PyTorch. Its
  result gives a function of frames by ``open(size)``, on which all matting builds, and a network of
  tensors by ``ptq4vm.deploy.as_network``, for scores, speeds and the report.
* Nothing here imports PyTorch, except for a GPU, for ``runtime="pytorch"`` and for a model that has
  no exported file yet. All of that goes through ``matting.pytorch``. ExecuTorch needs PyTorch too.
* Frames and mattes are uint8 arrays, (H, W, 3) and (H, W), because files have no more bits.
* Several clips are matted at a time, one per thread: a recurrent model can't use many cores for one
  frame, and cores are idle while frames are read and written.
* Parts of a long video depend only on its keyframes, not on the machine or on interruptions, so
  every run gives the same frames.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

"""Post-training quantization of video matting networks."""

import os
from importlib.util import find_spec

import lazy_loader

# Read when torch is first imported. By default its threads wait in a loop for each other, on cores
# that other processes need: beside a busy one, calibration took ten times as long. Without any loop
# two threads are no faster than one; this one takes some microseconds.
if "OMP_WAIT_POLICY" not in os.environ:
    os.environ |= {"OMP_WAIT_POLICY": "passive", "GOMP_SPINCOUNT": "10000"}
# Read when these are first imported. By default OpenVINO and ONNX Runtime report each use to their
# makers, and so does W&B, also of runs that it logs offline.
os.environ.setdefault("OPENVINO_TELEMETRY_OPTOUT", "1")
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
# A notebook passes its backend on to programs in other environments. If its package is missing
# there, importing matplotlib fails, and torchmetrics imports it.
if "inline" in os.environ.get("MPLBACKEND", "") and find_spec("matplotlib_inline") is None:
    del os.environ["MPLBACKEND"]

__version__ = "0.14.0"
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

"""in_openvino.py FILE FEED OUT: run a file as a user's program does, by docs/runtimes.md."""

import sys

import numpy as np
import openvino

file, feed, out = sys.argv[1:]
core = openvino.Core()
is_pi_4 = core.get_property("CPU", "INFERENCE_PRECISION_HINT") == openvino.Type.f32
model = core.compile_model(file, "CPU", {"LP_TRANSFORMS_MODE": False} if is_pi_4 else {})
inputs = np.load(feed)
outputs = model({port.any_name: inputs[port.any_name] for port in model.inputs})
precision = model.get_property("INFERENCE_PRECISION_HINT").get_type_name()
np.savez(out, fgr=outputs["fgr"], pha=outputs["pha"], precision=precision)

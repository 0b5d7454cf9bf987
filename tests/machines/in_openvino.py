"""in_openvino.py FILE FEED OUT: run a file at OpenVINO's defaults, as a user's program does."""

import sys

import numpy as np
import openvino

file, feed, out = sys.argv[1:]
model = openvino.Core().compile_model(file, "CPU")
inputs = np.load(feed)
outputs = model({port.any_name: inputs[port.any_name] for port in model.inputs})
precision = model.get_property("INFERENCE_PRECISION_HINT").get_type_name()
np.savez(out, fgr=outputs["fgr"], pha=outputs["pha"], precision=precision)

"""Build a TensorRT engine of an exported RVM. This needs no GPU."""

from pathlib import Path

import tensorrt_rtx as trt

logger = trt.Logger()
builder = trt.Builder(logger)
network, config = builder.create_network(0), builder.create_builder_config()
parser = trt.OnnxParser(network, logger)
if not parser.parse_from_file("runs/biq_w8a8/lightning_logs/version_0/model.onnx"):
    raise RuntimeError(parser.get_error(0))
if -1 in network.get_input(0).shape:  # the file for every frame size: choose 1280×720 at ratio 0.4
    shapes = {"src": (1, 3, 720, 1280), "r1i": (1, 16, 144, 256), "r2i": (1, 20, 72, 128)}
    shapes |= {"r3i": (1, 40, 36, 64), "r4i": (1, 64, 18, 32)}
    profile = builder.create_optimization_profile()
    for name, shape in shapes.items():
        profile.set_shape(name, shape, shape, shape)  # smallest, usual, largest
    profile.set_shape_input("working_size", (288, 512), (288, 512), (288, 512))  # its values
    config.add_optimization_profile(profile)
Path("model.engine").write_bytes(builder.build_serialized_network(network, config))

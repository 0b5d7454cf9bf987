"""Run .tflite files on a software GPU, and compile them for an NPU. phone.sh starts it.

The loop on the GPU swaps the buffers of the states, as docs/runtimes.md describes.
"""

# ruff: noqa: T201
import argparse
import ctypes
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from ai_edge_litert import schema_py_generated as schema
from ai_edge_litert.compiled_model import CompiledModel
from ai_edge_litert.hardware_accelerator import HardwareAccelerator
from ai_edge_litert.options import Options
from arm import quantize_briefly, run_here

from ptq4vm import load_model
from ptq4vm.deploy.checked_export import _frames
from ptq4vm.deploy.levels import to_frame
from ptq4vm.parsing.options import parse_size

TOLERANCE = 5e-4
"""Largest mean difference of alpha."""


def matte(path, frames, accelerator):
    """Return alpha of the frames, (T, H * W) in [0, 1]."""
    model = CompiledModel.from_file(str(path), options=Options(hardware_accelerators=accelerator))
    if not model.is_fully_accelerated():
        sys.exit(f"Expected all operators of {path.name} to run on {accelerator}.")
    inputs, outputs = model.create_input_buffers(0), model.create_output_buffers(0)
    for state in inputs[1:]:
        state.write(np.zeros(state.get_tensor_details()["shape"], np.float32))
    alphas = []
    for frame in frames:
        inputs[0].write(frame.view(np.int8).ravel())
        model.run_by_index(0, inputs, outputs)
        inputs, outputs = inputs[:1] + outputs[1:], outputs[:1] + inputs[1:]
        alphas.append(np.asarray(outputs[0].read(frame.size // 3, np.int8)).view(np.uint8))
    return np.stack(alphas) / 255


def is_one_npu_partition(path, packages, chip):
    """Compile a file for Qualcomm's NPU; return whether one call of it is all that remains."""
    litert, compiled = packages / "ai_edge_litert", path.with_suffix(".npu")
    command = [litert / "tools/apply_plugin_main", "--cmd=apply", f"--model={path}"]
    command += [f"--o={compiled}", "--soc_manufacturer=Qualcomm", f"--soc_model={chip}"]
    command += [f"--libs={litert}/vendors/qualcomm/compiler", "--err=--"]
    environment = os.environ | {"LD_LIBRARY_PATH": f"{packages / 'onnxruntime_qnn'}:{litert}"}
    process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if process.returncode or not compiled.stat().st_size:
        print(process.stderr[-2000:])
        return False
    model = schema.Model.GetRootAs(compiled.read_bytes())
    graph = model.Subgraphs(0)
    first = model.OperatorCodes(graph.Operators(0).OpcodeIndex())
    return graph.OperatorsLength() == 1 and first.CustomCode() == b"DISPATCH_OP"


def check(options, folder):
    """Print the results for both files, and return whether all is well."""
    run = options.run or folder / "run"
    if options.run is None:
        quantize_briefly(run, "litert")
    network = load_model("rvm_mobilenetv3")
    clip = _frames(network, options.clip, parse_size(options.size), options.frames)
    frames, is_well = [to_frame(src) for src in clip], True
    for name, model in (("float", "rvm_mobilenetv3"), ("w8a8", run)):
        path = folder / f"{name}.tflite"
        sizes = [f"--size={options.size}", f"--downsample_ratio={options.downsample_ratio}"]
        run_here("export", model, *sizes, "--outputs=alpha", "--out", path)
        on_cpu = matte(path, frames, HardwareAccelerator.CPU)
        if on_cpu.std() < 0.1:
            sys.exit("The clip shows nobody. Choose another with --clip.")
        difference = np.abs(matte(path, frames, HardwareAccelerator.GPU) - on_cpu).mean()
        compiles = is_one_npu_partition(path, options.root / "npu", options.chip)
        print(f"{name}: GPU {difference:.1e} from the CPU; one partition on the NPU: {compiles}")
        is_well &= compiles and difference <= TOLERANCE
    return is_well


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="folder with Mesa and Qualcomm's compiler")
    parser.add_argument("--run", type=Path, help="run folder; by default RVM is quantized first")
    parser.add_argument("--clip", type=Path, help="video; by default a built-in clip")
    parser.add_argument("--size", default="144x256")
    parser.add_argument("--downsample_ratio", default="0.5")
    parser.add_argument("--frames", type=int, default=3)
    parser.add_argument("--chip", default="SM8650", help="by default Snapdragon 8 Gen 3")
    options = parser.parse_args()
    mesa = options.root / "mesa"
    os.environ["VK_ICD_FILENAMES"] = str(mesa / "share/vulkan/icd.d/lvp_icd.x86_64.json")
    ctypes.CDLL(mesa / "lib/libvulkan.so.1")  # LiteRT then finds it by its name
    with TemporaryDirectory() as folder:
        if not check(options, Path(folder)):
            sys.exit(f"The check for phones failed. Alpha may differ by {TOLERANCE:g} at most.")
    print("The check for phones passed.")


if __name__ == "__main__":
    main()

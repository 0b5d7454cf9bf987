"""Matte on emulated Arm CPUs, and compare alpha with that of this PC. arm.sh starts it.

model.onnx and a .tflite run through the launcher that pip writes, without PyTorch. OpenVINO's files
also run in a program of their own, which computes in float16 on the Raspberry Pi 5.
"""

# ruff: noqa: T201
import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch

from ptq4vm import cli, load_model
from ptq4vm.deploy import ExportOptions, export_onnx
from ptq4vm.deploy.checked_export import _frames, export_for_matting
from ptq4vm.deploy.levels import to_frame
from ptq4vm.deploy.onnx.any_size import write_any_size
from ptq4vm.parsing.options import parse_size
from ptq4vm.video import open_frames, open_writer

PROJECT = Path(__file__).parents[2]
PI_4, PI_5 = "cortex-a72", "cortex-a76"
TOLERANCE = 1e-3
"""Largest mean difference of alpha."""
FLOAT16_TOLERANCE = 5e-3
"""The same for a single frame in float16, whose rounding moves the codes of a quantized model."""
FRAME, RATIO = (270, 480), 0.75
"""Frame for OpenVINO. It has columns beyond 255, and the halves of its working size are odd."""


def run_here(*words):
    if cli.main([str(word) for word in words]):
        sys.exit(f"ptq4vm {words[0]} failed")


def quantize_briefly(run, target):
    recipe = ["--data=builtin", "--recipe=demo", f"--target={target}"]
    briefly = ["--data.eval_clips=1", "--export=false"]
    run_here("quantize", "rvm_mobilenetv3", *recipe, *briefly, "--output", run)


def install(folder):
    """Install ptq4vm without its dependencies; from a copy, since pip builds in place."""
    source = folder / "source"
    for name in ("ptq4vm", "lightning_configs"):
        shutil.copytree(PROJECT / name, source / name)
    for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(PROJECT / name, source)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps"]
    subprocess.run([*pip, "--target", folder / "installed", source], check=True)
    return folder / "installed"


def run_on_arm(root, installed, cpu, *words):
    """Run Python in QEMU, and return what it prints."""
    system = root / "system"
    qemu = root / "qemu/usr/bin/qemu-aarch64"
    python = [qemu, "-cpu", cpu, "-L", system, root / "python/bin/python3"]
    environment = os.environ | {
        "PYTHONPATH": f"{installed}:{root / 'packages'}",
        "PTQ4VM_CACHE": str(installed / "cache"),
    }
    command = [*python, *words]
    process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if process.returncode:
        sys.exit(f"{words[0]} failed on {cpu}:\n{process.stdout}{process.stderr}")
    return process.stdout


def read_alpha(folder):
    return np.stack(list(open_frames(folder)))[..., 0] / 255


def check(options, folder):
    """Print the differences of alpha, and return whether all is well."""
    run, size = options.run or folder / "run", parse_size(options.size)
    if options.run is None:
        quantize_briefly(run, "onnxruntime")
    network = load_model(run)
    models = {"onnxruntime": folder / "model.onnx", "litert": folder / "w8a8.tflite"}
    if "onnxruntime" in options.runtimes:
        export_for_matting(network, models["onnxruntime"], "onnxruntime")
    ratio = f"--downsample_ratio={options.downsample_ratio}"
    clip = ["--clip", options.clip] if options.clip else []
    run_here("export", run, f"--size={options.size}", ratio, *clip, "--out", models["litert"])
    # As pictures: FFmpeg's conversion of a video to RGB differs between x86 and Arm.
    with open_writer(folder / "frames", size) as writer:
        for src in _frames(network, options.clip, size, options.frames):
            writer.write(to_frame(src))
    matte = ["matte", folder / "frames", ratio, "--cuts=off", "--threads=1"]
    run_here(*matte, "--model", run, "--runtime=pytorch", "--alpha", folder / "pytorch")
    in_pytorch = read_alpha(folder / "pytorch")
    if in_pytorch.std() < 0.1:
        sys.exit("The clip shows nobody. Choose another with --clip.")

    installed, is_well = install(folder), True
    for runtime in options.runtimes:
        command = [*matte, "--model", models[runtime]]
        run_here(*command, "--runtime", runtime, "--alpha", folder / runtime)
        for cpu in options.cpus:
            output = folder / f"{runtime}-{cpu}"
            words = [installed / "bin/ptq4vm", *command, "--alpha", output]
            printed = run_on_arm(options.root, installed, cpu, *words)
            as_integers = f"cpu, {runtime}" in printed and "runs in float" not in printed
            to_x86 = np.abs(read_alpha(output) - read_alpha(folder / runtime)).mean()
            to_pytorch = np.abs(read_alpha(output) - in_pytorch).mean()
            print(f"{runtime} on {cpu}: {to_x86:.1e} from x86, {to_pytorch:.1e} from PyTorch")
            if not as_integers:
                print(f"Expected integer layers in {runtime}, got:\n{printed}")
            is_well &= as_integers and max(to_x86, to_pytorch) <= TOLERANCE
    return check_openvino(options, network, installed, folder) and is_well


def check_openvino(options, network, installed, folder):
    """Compare each form of file, through the refiner, with PyTorch."""
    src = _frames(network, options.clip, FRAME, 1)
    network.downsample_ratio = RATIO
    states = network.initial_state(src)
    feed = {f"r{number}i": state.numpy() for number, state in enumerate(states, 1)}
    feed |= {"src": src.numpy(), "downsample_ratio": np.float32([RATIO])}
    feed["working_size"] = np.array([int(side * RATIO) for side in FRAME])
    feed["working_scale"] = np.float32([RATIO, RATIO])
    np.savez(folder / "feed.npz", **feed)

    floats = load_model("rvm_mobilenetv3")
    floats.downsample_ratio = RATIO
    files = {name: folder / f"{name}.onnx" for name in ("float", "every size", "one size", "rvm")}
    write_any_size(floats, files["float"], ExportOptions("openvino"), "")
    write_any_size(network, files["every size"], ExportOptions("openvino"), "")
    export_onnx(network, *FRAME, files["one size"], ExportOptions("openvino"))
    export_onnx(network, *FRAME, files["rvm"], ExportOptions("openvino", layout="rvm"))
    is_well = True
    for name, file in files.items():
        with torch.no_grad():
            expected = (floats if name == "float" else network).forward_frame(src, states)
        for cpu in options.cpus:
            if cpu == PI_4 and name in ("every size", "rvm"):
                print(f"openvino on {cpu}, {name}: not supported, see docs/runtimes.md")
                continue
            words = [Path(__file__).with_name("in_openvino.py"), file, folder / "feed.npz"]
            run_on_arm(options.root, installed, cpu, *words, folder / "out.npz")
            actual = np.load(folder / "out.npz")
            alpha = np.abs(actual["pha"] - expected.pha.numpy()).mean()
            colors = (np.abs(actual["fgr"] - expected.fgr.numpy()) * actual["pha"]).mean()
            place = f"openvino on {cpu} in {actual['precision']}, {name}"
            print(f"{place}: {alpha:.1e} from PyTorch, foreground {colors:.1e}")
            is_well &= max(alpha, colors) <= FLOAT16_TOLERANCE
    return is_well


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="folder with Python and packages for Arm")
    parser.add_argument("--run", type=Path, help="run folder; by default RVM is quantized first")
    parser.add_argument("--clip", type=Path, help="video; by default a built-in clip")
    parser.add_argument("--size", default="144x256")
    parser.add_argument("--downsample_ratio", default="0.5")
    parser.add_argument("--frames", type=int, default=4)
    parser.add_argument("--cpus", nargs="+", default=[PI_4, PI_5])
    parser.add_argument("--runtimes", nargs="+", default=["onnxruntime", "litert"])
    with TemporaryDirectory() as folder:
        if not check(parser.parse_args(), Path(folder)):
            sys.exit(f"The check on Arm failed. Limits: {TOLERANCE:g} and {FLOAT16_TOLERANCE:g}.")
    print("The check on Arm passed.")


if __name__ == "__main__":
    main()

"""Check of an installation that only mattes: ``make`` a model with all of ptq4vm, then ``run`` it.

python tests/matting_alone.py make FOLDER
python tests/matting_alone.py run FOLDER
"""

import sys
from fractions import Fraction
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from ptq4vm import cli
from ptq4vm.video import open_frames, open_writer

SIZE = 72, 128


def make(folder):
    """Write an exported model with random weights."""
    from ptq4vm import export
    from ptq4vm.models import create_model

    export(create_model("rvm_mobilenetv3"), path=folder / "model.onnx")


def run(folder):
    """Matte a clip from the command line."""
    assert find_spec("torch") is None
    frames = np.random.default_rng(0).integers(0, 255, (3, *SIZE, 3), np.uint8)
    with open_writer(folder / "clip.mp4", SIZE, Fraction(25)) as writer:
        for frame in frames:
            writer.write(frame)
    command = f"matte {folder}/clip.mp4 --model {folder}/model.onnx --alpha {folder}/alpha.mp4"
    assert cli.main(command.split()) == 0
    assert open_frames(folder / "alpha.mp4").count() == len(frames)


if __name__ == "__main__":
    {"make": make, "run": run}[sys.argv[1]](Path(sys.argv[2]))

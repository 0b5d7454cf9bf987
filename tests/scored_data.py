"""Small data sets in the layouts of the published ones, and short commands that score on them."""

import json
from pathlib import Path

from jobs import execute, flags
from layouts import alpha, picture, write, write_backgrounds, write_foregrounds

SMALL = flags("data.", num_sequences=2, seq_length=2, height=32, width=48)
MODEL = "--model.network downsampling --model.weights tiny.pth"
FIT = f"fit --config fit/qdrop_w4a4.yaml {MODEL} --data.steps_per_epoch 1"
PUBLISHED = f"{FIT} --config published/biq.yaml --data.batch_size 1"
FLOAT = "tiny.pth --network downsampling"


def write_training_data(root="data"):
    write_foregrounds(Path(root, "VideoMatte240K_JPEG_SD"))
    write_backgrounds(Path(root, "Backgrounds"))


def write_test_set(folder, sizes=((32, 48), (32, 48)), frames=3, layer="com"):
    """Write a clip of each size, in the parts motion and static by turns."""
    for number, size in enumerate(sizes):
        clip = Path(folder, ("motion", "static")[number % 2], f"{number:04d}")
        for t in range(frames):
            write(clip / layer / f"{t:04d}.png", picture(10 * number + t // 8, *size))
            write(clip / "pha" / f"{t:04d}.png", alpha(t, *size))


def read(path):
    return json.loads(Path(path).read_text())


def results_of(folder):
    (path,) = Path(folder).rglob("metrics.json")
    return read(path)


def evaluated(model, data, more="", name="scores.json"):
    runtime = "" if Path(model).name.startswith("mattes") else "--runtime pytorch"
    assert execute(f"evaluate {model} --data {data} {runtime} --json {name} {more}") == 0
    return read(name)

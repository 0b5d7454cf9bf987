"""The full fits give the models of their recipes, with curves, pictures and a report."""

import csv
import json
import re
from collections import Counter
from pathlib import Path

import cv2
import numpy as np
import pytest
import tiny
import torch
from forked import Forked, program, ranks
from jobs import execute, flags, write_clips
from pretend_device import pretend_gpus
from safetensors.torch import load_file

from ptq4vm import VideoMattingDataModule, load_model
from ptq4vm.models import create_model
from ptq4vm.pipeline.lightning_cli import phase_cli
from ptq4vm.results.run_folder import read_run
from ptq4vm.results.run_index import read_finished_run

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
TINY = "--model.network tiny --model.weights tiny.pth"
DATA = flags("data.", root="data", num_sequences=4, height=32, width=48, cache_dir="cache")
BIQ = f"fit --config fit/biq_w4a4.yaml --config biq_w4a4.yaml {TINY} --data.steps_per_epoch 2"
GAC = "fit --config fit/gac_ofa_w4a4.yaml --config gac_ofa_w4a4.yaml --trainer.max_epochs 1"
GAC += " --model.checkpoint runs/biq_w4a4 --data.steps_per_epoch 4"
GAC += " --trainer.val_check_interval 0.5"
HELD_OUT, FRAMES = 5, 3


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    """Write videos to calibrate on, held-out videos, and one clip with true alpha."""
    monkeypatch.chdir(tmp_path)
    for name in ("biq_w8a8", "biq_w4a8", "biq_w4a4", "gac_ofa_w4a4"):
        logger = {"class_path": "CSVLogger", "init_args": {"save_dir": f"runs/{name}"}}
        Path(f"{name}.yaml").write_text(json.dumps({"trainer": {"logger": logger}}))
    tiny.save_weights(Path("tiny.pth"))
    generator = np.random.default_rng(0)
    for folder, count in (("people", 9), ("held_out", HELD_OUT)):
        for number in range(count):
            clip = Path("data", folder, f"clip{number}")
            clip.mkdir(parents=True)
            picture = cv2.resize(generator.integers(0, 256, (3, 4, 3), np.uint8), (64, 48))
            for frame in range(FRAMES):
                cv2.imwrite(str(clip / f"{frame:04d}.png"), np.roll(picture, frame, 1))
    write_clips(tmp_path)
    Path("judged").rename("data/evaluation")


def folder_of(name):
    return Path("runs", name, "lightning_logs/version_0")


def curve(name, key):
    rows = csv.DictReader((folder_of(name) / "metrics.csv").read_text().splitlines())
    return [float(row[key]) for row in rows if row[key]]


@pytest.mark.usefixtures("_no_report")
@pytest.mark.parametrize("bits", ["w8a8", "w4a8", "w4a4"])
def test_a_full_fit_gives_the_model_and_the_scores_of_its_recipe(bits):
    assert execute(f"quantize --recipe {bits} {TINY} --data.steps_per_epoch 8", *DATA) == 0
    short = f"{TINY} --data.steps_per_epoch 8 --trainer.check_val_every_n_epoch 1"
    name = f"biq_{bits}"
    assert execute(f"fit --config fit/{name}.yaml --config {name}.yaml {short}", *DATA) == 0
    files = folder_of(name) / "quantized.safetensors", f"runs/{bits}/{bits}/quantized.safetensors"
    torch.testing.assert_close(*map(load_file, files), rtol=0, atol=0)
    of_fit, of_run = (
        read_run(folder_of(name)).rows[1],
        read_finished_run(Path("runs", bits)).rows[1],
    )
    assert of_fit.noise_ratio == pytest.approx(of_run.noise_ratio)
    assert of_fit.metrics == pytest.approx(of_run.metrics)
    for key in ("val/mad_to_float", "val/dtssd_to_float", "val/mad"):
        assert len(set(curve(name, key))) == 4  # the start and three blocks


def test_the_full_fits_validate_and_score_on_a_pretended_gpu():
    with pretend_gpus():
        for line in (f"{BIQ} --trainer.check_val_every_n_epoch 1", GAC):
            assert execute(line, *DATA, "--trainer.accelerator=gpu") == 0
    for name in ("biq_w4a4", "gac_ofa_w4a4"):
        assert len(curve(name, "val/mad_to_float")) > 1
        assert len(read_run(folder_of(name)).rows) > 1


def test_no_model_is_scored_twice_on_a_frame(monkeypatch):
    frames, unroll = Counter(), tiny.TinyMatting.unroll

    def count(network, src, *state):
        if src.shape[-2:] != (64, 64):  # the probe's size
            frames["float" if network.qconfig is None else "quantized"] += src.shape[1]
        return unroll(network, src, *state)

    monkeypatch.setattr(tiny.TinyMatting, "unroll", count)
    scored = (HELD_OUT + 1) * FRAMES
    before_first_step = 3 * FRAMES  # the clips of a validation
    assert execute(BIQ, *DATA) == 0
    assert frames == {"float": scored, "quantized": before_first_step + scored}  # float with noise
    frames.clear()
    mattes = {path: path.stat().st_mtime_ns for path in Path("cache").rglob("*.safetensors")}
    assert execute(GAC, *DATA, "--trainer.val_check_interval=1.0") == 0
    in_poor_light = HELD_OUT * FRAMES  # for float, the start and the result
    quantized = before_first_step + scored + 2 * in_poor_light
    assert frames == {"quantized": quantized, "float": in_poor_light}
    assert mattes == {
        path: path.stat().st_mtime_ns for path in Path("cache").rglob("*.safetensors")
    }
    assert curve("gac_ofa_w4a4", "start/noise_ratio") == curve("biq_w4a4", "result/noise_ratio")


@pytest.mark.parametrize("processes", [1, 2])
def test_scores_and_pictures_are_of_the_written_model_on_held_out_people(processes, tmp_path):
    for line in (BIQ, GAC):
        words = [*line.split(), *DATA, f"--trainer.devices={processes}"]
        job = Forked(ranks, processes, program, tiny.__file__, *words, folder=tmp_path)
        said, errors = job.communicate()
        assert job.returncode == 0, errors
    assert re.search("4 sequences from [2-4] of 11 clips", said)
    assert "--data.num_sequences" in said

    folder = folder_of("gac_ofa_w4a4")
    scores = json.loads((folder / "fit.held_out.frames.json").read_text())
    assert len(scores) == HELD_OUT
    models = load_model(folder / "quantized.safetensors"), create_model("tiny", "tiny.pth")
    for name, values in scores.items():
        images = np.stack([cv2.imread(str(path)) for path in sorted(Path("data", name).iterdir())])
        src = torch.from_numpy(images).flip(3).permute(0, 3, 1, 2)[None] / 255
        quantized, exact = (model.unroll(src).pha[0] for model in models)
        expected = 1e3 * (quantized - exact).abs().mean((1, 2, 3))
        assert values["mad_to_float"] == pytest.approx(expected.tolist(), rel=1e-3)

    worst = re.search(r"worst clip .* in (\S+)", said)[1]
    picture = cv2.imread(str(folder / "result/alpha/worst.png")).astype(float)
    assert picture.shape == (48, 4 * 64, 3)
    assert np.abs(picture[:, :64] - cv2.imread(f"data/{worst}/0001.png")).mean() < 10
    assert list(folder.glob("val/alpha/clip_*.png"))


class FirstFrames(VideoMattingDataModule):
    def val_dataloader(self):
        return torch.utils.data.DataLoader(
            [clip._replace(src=clip.src[:, :1], pha=None) for clip in super().val_dataloader()],
            batch_size=None,
        )


def test_a_subclass_is_scored_on_its_own_validation_batches(monkeypatch):
    monkeypatch.setattr(phase_cli, "VideoMattingDataModule", FirstFrames)
    assert execute(BIQ, *DATA) == 0
    (clip,) = json.loads((folder_of("biq_w4a4") / "fit.frames.json").read_text()).values()
    assert clip["mad_to_float"] == pytest.approx(curve("biq_w4a4", "val/mad_to_float")[1:])

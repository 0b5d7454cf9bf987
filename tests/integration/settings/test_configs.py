"""Tests of the shipped YAML files and of the command line's parsers."""

import functools
import itertools
import subprocess
import sys
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import yaml
from fuzzing import fuzz, mutate_bytes, mutate_text
from jobs import NEAREST, execute, refused, stress, write_recipe
from lightning.pytorch.cli import LightningArgumentParser

from ptq4vm.data import Auto, Composites, VideoMattingDataModule, Videos
from ptq4vm.fitting.base import PTQPhase

CONFIGS = Path(__file__).parents[3] / "lightning_configs"
TO_NEAREST = f"--config {NEAREST} --model.init_args.network tiny"
"""Arguments of `fit` that round the tiny network to nearest."""


@pytest.fixture
def first_row(monkeypatch, capsys, tmp_path):
    """Return a function from `ptq4vm quantize` arguments to the loaded fit of the first row.

    It returns None for a mistake that is told without a traceback.
    """
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(Path("tiny.pth"))

    class Reached(Exception):
        pass

    def stop(cli):
        raise Reached(cli)

    monkeypatch.setattr("ptq4vm.pipeline.recipes.run_fits.start_ranks", stop)

    def load(line):
        try:
            assert execute(f"quantize tiny --model.weights tiny.pth {line}") == 2
        except Reached as reached:
            return reached.args[0]
        except SystemExit as end:  # of the command's parser
            if end.code != 2:
                raise
        assert "Traceback" not in capsys.readouterr().err
        return None

    return load


def test_fit_configurations_name_what_exists():
    parser = LightningArgumentParser()
    parser.add_argument("--config", action="config")
    parser.add_lightning_class_args(PTQPhase, "model", subclass_mode=True)
    parser.add_lightning_class_args(VideoMattingDataModule, "data")
    parser.add_lightning_class_args(L.Trainer, "trainer")
    fits = sorted((CONFIGS / "fit").glob("*.yaml"))
    loggers = sorted((CONFIGS / "logger").glob("*.yaml"))
    assert len(fits) >= len(loggers) > 0
    for path, logger in zip(fits, itertools.cycle(loggers), strict=False):
        config = parser.parse_args(["--config", str(path), "--config", str(logger)])
        assert config.model.class_path.startswith("ptq4vm.phases.")
        assert config.trainer.logger.init_args.get("offline", True)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("frobnicate", "'frobnicate'"),
        ("quantise", "quantize?"),
        ("quantize --bits [W9A9]", "2 to 8 bits"),
        ("quantize --data.seq_length 0", "seq_length"),
        ("sensitivity rvm_mobilenetv9", "rvm_mobilenetv9"),
        ("sensitivity tiny --bits W9A9", "2 to 8 bits"),
        ("sensitivity tiny --bits [W4A4,8]", "W<weights>A<activations>"),
        ("sensitivity tiny --weights tiny.pth --device nowhere", "is not available"),
        ("evaluate no-such-model --data .", "no-such-model"),
        ("evaluate rvm_mobilenetv3 --data /no/such/tree", "/no/such/tree"),
        ("matte /no/such/video.mp4 --alpha a.mp4", "/no/such/video.mp4"),
        ("weights rvm_mobilenetv9", "rvm_mobilenetv9"),
        ("quantize --recipe w8a8 --size 0x64", "0 x 64 pixels"),
        # What Lightning refuses.
        (f"fit {TO_NEAREST} --model.init_args.qconfig.bits W9A9", "2 to 8 bits"),
        (f"fit {TO_NEAREST} --trainer.accelerator foo", "foo"),
        (f"fit {TO_NEAREST} --ckpt_path nope.ckpt", "nope.ckpt"),
        (
            f"fit {TO_NEAREST} --trainer.callbacks+ lightning.pytorch.callbacks.ModelCheckpoint "
            "--trainer.callbacks+ lightning.pytorch.callbacks.ModelCheckpoint",
            "Found more than one",
        ),
        (
            f"test {TO_NEAREST} --model.init_args.qconfig.range_method minmax "
            "--trainer.accelerator cpu --trainer.logger false",
            "activation ranges",
        ),
    ],
)
@pytest.mark.usefixtures("official_weights")
def test_a_users_mistake_is_one_message(line, message, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    weights = tiny.save_weights(tmp_path / "tiny.pth")
    more = ["--model.init_args.weights", weights] if TO_NEAREST in line else []
    assert message in refused(capsys, line, *more)
    assert line.startswith("test") or [path.name for path in tmp_path.iterdir()] == ["tiny.pth"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("block_steps: 3", "block_steps"),
        ("base: w8a8", "names the base"),
        ("model: {init_args: {qconfig: {layer_bits: null}}}", "layer_bits"),
    ],
)
def test_mistakes_in_a_file_are_one_message(tmp_path, capsys, text, message):
    path = tmp_path / "mine.yaml"
    path.write_text(text)
    assert message in refused(capsys, f"quantize --config {path}")


@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("quantize --help", "nearest"),
        ("fit --help", "--ckpt_path"),
        ("sensitivity --help", "--sequences"),
        ("evaluate --help", "--suite"),
        ("export --help", "--frame_bits"),
        ("benchmark --sizes 3", "--size?"),
    ],
)
def test_help_and_typing_errors_are_answered_without_importing_torch(line, answer):
    script = (
        f"import sys; from ptq4vm import cli; cli.main({line.split()}); "
        "sys.exit('torch' in sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0
    assert answer in done.stdout + done.stderr


@pytest.mark.parametrize("line", ["--help", "quantize --help"])
def test_help_fits_a_screen(line, capsys):
    assert execute(line) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 42
    assert max(map(len, lines)) <= 100
    assert line != "--help" or all(f"ptq4vm {name}" in "\n".join(lines) for name in ("fit", "web"))


def test_the_options_of_quantize_reach_the_fit(first_row, tmp_path):
    cli = first_row(f"--data {tmp_path} --recipe w4a8 --target onnxruntime --bits ['W4A6']")
    assert (cli.model.network.name, cli.model.hparams["target"]) == ("tiny", "onnxruntime")
    assert (cli.model.qconfig.bits, cli.model.qconfig.small_layers) == ("W4A6", 0.12)
    assert (cli.datamodule.root, cli.datamodule.sources) == (tmp_path, [Auto(photographs=True)])
    assert Path(cli.trainer.default_root_dir) == Path("runs/w4a8/w4a6/biq")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("[{class_path: Composites, init_args: {foregrounds: people}}, Videos]",
         [Composites("people"), Videos()]),
        ("{class_path: Videos, init_args: {videos: mine}}", [Videos("mine")]),
        ("{init_args: {videos: mine}}", [Auto("mine", photographs=False)]),
    ],
)  # fmt: skip
def test_the_source_of_a_file_overrides_that_of_a_row(first_row, tmp_path, source, expected):
    row = {"config": "fit/biq_w8a8.yaml", "options": {"data.source.photographs": False}}
    write_recipe(Path("rows.yaml"), {"biq": row})
    Path("mine.yaml").write_text(f"data: {{source: {source}}}")
    data = first_row(f"--data {tmp_path} --recipe rows.yaml --config mine.yaml").datamodule
    assert (data.root, data.sources) == (tmp_path, expected)


@pytest.mark.parametrize("count", [50, stress(250)])  # only a tenth of them stays valid
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_changed_recipes(count, tmp_path, first_row):
    path, recipes = tmp_path / "changed.yaml", sorted((CONFIGS / "quantize").glob("*.yaml"))

    def mutate(draw):
        settings = yaml.safe_load(draw.choice(recipes).read_text())
        if draw.random() < 0.6:
            return mutate_text(
                settings, draw, functools.partial(yaml.safe_dump, allow_unicode=True)
            )
        return mutate_bytes(yaml.safe_dump(settings).encode(), draw).decode("latin-1")

    def attempt(text):
        path.write_text(text)
        return first_row(f"--recipe {path}") is not None

    fuzz(count, mutate, attempt)

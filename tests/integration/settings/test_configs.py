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
from fuzzing import SLOW, fuzz, mutate_bytes, mutate_text
from jobs import NEAREST, execute, refused
from lightning.pytorch.cli import LightningArgumentParser
from wandb.sdk.launch.sweeps.utils import create_sweep_command_args

from benchmarks.common import read_recipe
from ptq4vm.cli.commands import quantize_job as quantize_command
from ptq4vm.data import Auto, Builtin, Composites, CutOuts, VideoMattingDataModule, Videos
from ptq4vm.phases import PTQPhase
from ptq4vm.pipeline import Method

CONFIGS = Path(__file__).parents[3] / "lightning_configs"
TO_NEAREST = f"--config {NEAREST} --model.init_args.network tiny"
"""Arguments of `fit` that round the tiny network to nearest."""


@pytest.fixture
def options_of(monkeypatch, capsys, tmp_path):
    """Return a function from `ptq4vm quantize` arguments to the pipeline's options.

    It returns None for a mistake that is told without a traceback.
    """
    monkeypatch.chdir(tmp_path)  # whose runs/ has no runs to go on with

    class Reached(Exception):
        pass

    options = {}

    @functools.wraps(quantize_command.quantize)
    def stop(network, data, settings, **others):
        options.update(vars(settings), network=network, data=data, **others)
        raise Reached

    monkeypatch.setattr(quantize_command, "quantize", stop)

    def read_options(line, *more):
        try:
            assert execute(f"quantize {line}", *more) == 2
        except Reached:
            return options
        except SystemExit as end:  # of the command's parser
            if end.code != 2:
                raise
        assert "Traceback" not in capsys.readouterr().err
        return None

    return read_options


@pytest.mark.parametrize(
    "path",
    [
        path
        for room in ("quantize", "paper", "compare")
        for path in sorted((CONFIGS / room).glob("*.yaml"))
    ],
    ids=lambda path: f"{path.parent.stem}-{path.stem}",
)
def test_quantize_recipe_reaches_the_pipeline(path, options_of, tmp_path):
    options = options_of(f"--config {path} --data.root {tmp_path} --output {tmp_path}/run")
    assert isinstance(options["data"], VideoMattingDataModule)
    assert options["data"].root == tmp_path
    assert options["network"] == "rvm_mobilenetv3"
    assert set(options["bits"]) <= {"W8A8", "W6A6", "W4A8", "W4A4", "auto"}
    assert path.parent.stem != "paper" or options["qconfig"].placement == "paper"


def test_rows_and_several_sources_come_from_a_file(options_of, tmp_path):
    path = tmp_path / "rows.yaml"
    path.write_text(
        "data: {source: [Composites, CutOuts], held_out: [anna_*, beach]}\n"
        "rows:\n"
        "  brecq: {title: BRECQ, options: {drop_prob: 0.0}}\n"
        "  published: {title: published grid, qconfig: "
        "{activation_grid: symmetric, range_method: minmax}}\n"
        "  gac: {title: BRECQ + GAC, start: brecq, options: {affine: per_layer}}\n"
    )
    options = options_of(f"--config {path} --output {tmp_path}/run")
    assert options["rows"]["gac"] == Method("BRECQ + GAC", "brecq", {"affine": "per_layer"})
    assert options["rows"]["published"].qconfig["range_method"] == "minmax"
    assert options["data"].sources == [Composites(), CutOuts()]
    assert options["data"].held_out == ["anna_*", "beach"]


def test_a_printed_configuration_is_accepted(options_of, tmp_path, capsys):
    arguments = f"--data {tmp_path} --recipe quick --block_steps 7"
    expected = dict(options_of(arguments))
    capsys.readouterr()
    with pytest.raises(SystemExit):
        execute("quantize", *arguments.split(), "--print_config")
    path = tmp_path / "mine.yaml"
    path.write_text(capsys.readouterr().out)
    options = options_of(f"--config {path}")
    data = options.pop("data")
    expected_data = expected.pop("data")
    assert vars(data._arguments) == vars(expected_data._arguments)
    del options["recipe"], expected["recipe"]
    # The file has the values that were chosen for the settings that are left out.
    chosen = expected.pop("block_reconstruction").chosen("W8A8")
    assert options.pop("block_reconstruction") == chosen
    assert (options.pop("block_batch_size"), expected.pop("block_batch_size")) == (1, "auto")
    assert options == expected
    assert options["block_steps"] == 7


@pytest.fixture
def start_sweep(monkeypatch):
    """Return a function that starts a run of a sweep as `wandb agent` does, but for ptq4vm."""
    monkeypatch.chdir(CONFIGS.parent)

    def start(sweep, parameters, **variables):
        shell, option, line, *rest = sweep["command"]
        assert (shell, option, rest) == ("sh", "-c", ["sh", "${args}"])
        print_line = line.replace("exec ptq4vm", "printf '%s\\n'")
        arguments = {name: {"value": value} for name, value in parameters.items()}
        words = create_sweep_command_args({"args": arguments})["args"]
        return subprocess.run(
            [shell, option, print_line, "sh", *words],
            env={"WANDB_RUN_ID": "abc", **variables},
            capture_output=True, text=True, check=False,
        )  # fmt: skip

    return start


@pytest.mark.parametrize("name", ["recipes", "bits", "rounding_lr"])
def test_every_value_of_a_sweep_reaches_the_pipeline(name, options_of, tmp_path, start_sweep):
    sweep = yaml.safe_load((CONFIGS / "sweep" / f"{name}.yaml").read_text())
    assert sweep["program"] == "ptq4vm"
    assert sweep["metric"]["name"] == "result/mad_to_float"  # which is known without true alpha
    choices = {
        name: choice.get("values", [choice.get("value")])
        for name, choice in sorted(sweep["parameters"].items())
    }
    first = {name: values[0] for name, values in choices.items()}
    runs = [first]
    for parameter, values in choices.items():
        runs += [first | {parameter: value} for value in values[1:]]
    for parameters in runs:
        command, *args = start_sweep(sweep, parameters, DATA=str(tmp_path)).stdout.splitlines()
        assert command == "quantize"
        options = options_of("", *args)
        assert options["output"] == Path("runs/sweep/abc")
        assert options["data"].root == tmp_path
        recipe_bits = read_recipe(Path(parameters["config"]))["bits"]
        assert list(options["bits"]) == yaml.safe_load(parameters.get("bits", str(recipe_bits)))
        assert options["data"].seed == parameters.get("data.seed", 0)
        rounding_lr = parameters.get("rows.qdrop.options.rounding_lr")
        assert rounding_lr is None or options["rows"]["qdrop"].options["rounding_lr"] == rounding_lr
        assert not options["trainer"]["logger"]._offline
    refused_run = start_sweep(sweep, first)
    assert refused_run.returncode != 0
    assert "DATA" in refused_run.stderr


@pytest.mark.parametrize("recipe", ["quick", "w4a8"])
def test_a_recipe_runs_on_built_in_clips(recipe, options_of):
    data = options_of(f"--recipe {recipe} --data builtin")["data"]
    assert data.sources == [Builtin()]


def test_paper_configurations_have_the_published_setting(options_of, tmp_path):
    path = CONFIGS / "paper" / "qdrop_gac_ofa.yaml"
    options = options_of(f"--config {path} --scale 1/100 --output {tmp_path}/run")
    assert options["block_steps"] == 20000
    assert options["gac_epochs"] == 55
    assert options["scale"] == "1/100"
    assert options["rows"]["ofa"].options == {"flow_weight": 0.05}
    data = options["data"]
    assert data.num_sequences * data.seq_length == 256
    assert options["block_batch_size"] * data.seq_length == 32
    gac = options["gac"]
    assert (gac.affine, gac.lr) == ("per_layer", 1e-4)
    assert (gac.truth_weight, gac.teacher_weight) == (1, 0)
    qconfig = options["qconfig"]
    assert (qconfig.placement, qconfig.activation_grid) == ("paper", "symmetric")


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
        ("quantize --bits [auto] --budget -0.1", "budget of at least 0"),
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
        ("{size: '0x64', target: openvino}", "0 x 64 pixels"),
        ("bits: null", "bits has no value"),
        ("network: null", "network has no value"),
        ("gac: null", "gac must be a group"),
        ("block_reconstruction: 3", "block_reconstruction must be a group"),
        ("rows: {a: {title: x, options: null}}", "options of the method 'x'"),
        ("qconfig: {layer_bits: null}", "qconfig.layer_bits has no value"),
    ],
)
def test_mistakes_in_a_file_are_one_message(tmp_path, capsys, text, message):
    path = tmp_path / "mine.yaml"
    path.write_text(text)
    assert message in refused(capsys, f"quantize --config {path}")


@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("quantize --help", "w4a4_mixed"),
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


@pytest.mark.parametrize("group", ["all", "data", "qconfig", "gac", "trainer"])
def test_help_of_a_group_lists_its_settings(group, capsys):
    execute(f"quantize --help={group}")
    text = capsys.readouterr().out
    assert ("--gac.lr" in text) == (group in ("all", "gac"))
    assert ("--trainer.devices" in text) == (group in ("all", "trainer"))


def test_short_form_sets_what_the_settings_do(options_of, tmp_path):
    options = options_of(
        f"rvm_resnet50 --data {tmp_path} --recipe w4a8 --target onnxruntime --gac_epochs 3 "
        f"--output {tmp_path}/run"
    )
    assert options["network"] == "rvm_resnet50"
    assert options["bits"] == ("W4A8",)
    assert options["gac_epochs"] == 3
    assert options["target"] == "onnxruntime"
    assert options["data"].root == tmp_path
    assert options["data"].sources == [Auto(photographs=True)]
    assert options["qconfig"].small_layers == 0.12  # of the recipe
    assert options["gac"].average == 0.98  # of its base


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("[{class_path: Composites, init_args: {foregrounds: people, photographs: false}}, Videos]",
         [Composites("people"), Videos()]),
        ("{class_path: Videos, init_args: {videos: mine}}", [Videos("mine")]),
        ("{class_path: Auto, init_args: {videos: mine}}", [Auto("mine", photographs=True)]),
        ("Builtin", [Auto()]),
    ],
)  # fmt: skip
def test_a_data_folder_keeps_the_sources_of_a_configuration(options_of, tmp_path, source, expected):
    path = tmp_path / "mine.yaml"
    path.write_text(f"data: {{source: {source}}}")
    options = options_of(f"--data {tmp_path} --config {path}")
    assert options["data"].root == tmp_path
    assert options["data"].sources == expected


@SLOW
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_changed_configurations(count, tmp_path, options_of):
    path, recipes = tmp_path / "changed.yaml", sorted((CONFIGS / "quantize").glob("*.yaml"))

    def mutate(draw):
        settings = read_recipe(draw.choice(recipes))
        if draw.random() < 0.6:
            return mutate_text(
                settings, draw, functools.partial(yaml.safe_dump, allow_unicode=True)
            )
        return mutate_bytes(yaml.safe_dump(settings).encode(), draw).decode("latin-1")

    def attempt(text):
        path.write_text(text)
        return options_of(f"--config {path}") is not None

    fuzz(count, mutate, attempt)

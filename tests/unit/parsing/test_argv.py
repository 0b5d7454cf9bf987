"""Tests of the spelling and the order of options."""

import os
import subprocess
import sys
import zipfile
from importlib.metadata import version
from pathlib import Path

import pytest
import tiny
import yaml

from ptq4vm import cli
from ptq4vm.parsing.argv import configurations_first, normalize_words, with_wildcards_expanded
from ptq4vm.parsing.options import command
from ptq4vm.pipeline.recipes.row_loader import _row_argv
from ptq4vm.pipeline.recipes.rows import Row


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("my-clip.mp4 --downsample-ratio 0.5", "my-clip.mp4 --downsample_ratio 0.5"),
        ("--data.num-sequences=4 --out=a-b.onnx", "--data.num_sequences=4 --out=a-b.onnx"),
        ("--trainer.callbacks+=my-file.yaml -h", "--trainer.callbacks+=my-file.yaml -h"),
        ("--qconfig.layer-bits.my-layer W8A8", "--qconfig.layer_bits.my-layer W8A8"),
        ("--alpha a.mkv -- --my-clip.mp4", "--alpha a.mkv -- --my-clip.mp4"),
    ],
)
def test_dashes_in_names_of_options_alone_become_underscores(typed, expected):
    assert " ".join(normalize_words("matte", typed.split())) == expected


def test_every_command_takes_dashes(capsys, tmp_path):
    line = f"matte {tmp_path}/my-clip.mp4 --downsample-ratio 0.5 --alpha a.mkv"
    assert cli.main(line.split()) == 2
    assert "my-clip.mp4" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        cli.main(["quantize", "--data.num-sequences", "5", "--model.drop-prob=1", "--print-config"])
    settings = yaml.safe_load(capsys.readouterr().out)
    assert (settings["data"]["num_sequences"], settings["model"]["init_args"]["drop_prob"]) == (
        5,
        1,
    )


@pytest.mark.posix
def test_a_tilde_is_the_home_folder(capsys, monkeypatch, tmp_path):
    """Also where no shell replaces it, lest a folder named ~ be made, and removed by `rm -r ~`."""
    monkeypatch.setenv("HOME", "/home/me")
    words = ["~/clip.mp4", "--alpha=~/a.mkv", "--model", "~", "--background=#0a80ff", "a~b"]
    expected = "/home/me/clip.mp4 --alpha=/home/me/a.mkv --model /home/me --background=#0a80ff a~b"
    assert " ".join(normalize_words("matte", words)) == expected
    settings = {"model": {"init_args": {"weights": "~/a.pth"}}, "data": {"held_out": ["~/b"]}}
    (tmp_path / "mine.yaml").write_text(yaml.safe_dump(settings))
    with pytest.raises(SystemExit):
        cli.main(["quantize", "--config", f"{tmp_path}/mine.yaml", "--print_config"])
    printed = yaml.safe_load(capsys.readouterr().out)
    assert printed["model"]["init_args"]["weights"] == "/home/me/a.pth"
    assert printed["data"]["held_out"] == ["/home/me/b"]


def test_the_version_is_printed(capsys):
    assert cli.main(["--version"]) == 0
    assert capsys.readouterr().out == f"ptq4vm {version('ptq4vm')}\n"


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("--bits 1 --config a --size 1 --config=b", "--config=a --config=b --bits 1 --size 1"),
        ("--model my.Phase --config a", "--model=my.Phase --config=a --model=my.Phase"),
        ("clip.mp4 --model a", "clip.mp4 --model a"),
        ("--bits 1 --config", "--bits 1 --config"),
    ],
)
def test_options_follow_configurations(typed, expected):
    assert " ".join(configurations_first(typed.split())) == expected


def test_the_short_form_of_config_becomes_the_long_one():
    words = "-c a.yaml -c=b.yaml -cc.yaml --ckpt_path my-c"
    expected = "--config a.yaml --config=b.yaml --config=c.yaml --ckpt_path my-c"
    assert " ".join(normalize_words("fit", words.split())) == expected


def test_an_option_of_fit_wins_over_a_configuration_behind_it(capsys, tmp_path):
    path = Path(__file__).parents[3] / "lightning_configs/fit/qdrop_w4a4.yaml"
    network = ["--model.network=tiny", f"--model.weights={tiny.save_weights(tmp_path / 'a.pth')}"]
    with pytest.raises(SystemExit):
        cli.main(["fit", "--data.seq_length=9", "-c", str(path), *network, "--print_config"])
    data = yaml.safe_load(capsys.readouterr().out)["data"]
    assert (data["seq_length"], data["num_sequences"]) == (9, 96)


def test_the_package_is_the_program():
    """Without the program on the PATH, people type ``python -m ptq4vm``."""
    line = [sys.executable, "-m", "ptq4vm", "--version"]
    assert subprocess.check_output(line, text=True) == f"ptq4vm {version('ptq4vm')}\n"


def test_none_of_a_sweep_is_null_and_a_shipped_file_is_found(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    words = ["--model.solver=None", "--config", "fit/biq_w8a8.yaml"]
    solver, _, file = normalize_words("fit", words)
    assert solver == "--model.solver=null"
    assert Path(file).is_file()
    assert normalize_words("matte", ["--alpha=None"]) == ["--alpha=None"]


@pytest.mark.posix
def test_a_file_name_in_another_encoding_reaches_the_command(monkeypatch):
    name = os.fsdecode("M\u00fcller.mp4".encode("latin-1"))
    seen = []

    def run_show(video: Path, *, alpha: Path | None = None) -> None:
        """Show.

        Args:
            video: A file.
            alpha: Another.
        """
        seen.extend([video, alpha])

    command(run_show)([name, "--alpha", name])
    assert seen == [Path(name)] * 2


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("*.mp4 --alpha out", ["a.mp4", "b [1].mp4", "--alpha", "out"]),
        ("?.mp4 *.mkv", ["a.mp4", "*.mkv"]),
        ("*[1].mp4", ["b [1].mp4"]),
        ("--bits [W8A8] --data.held_out [W*]", ["--bits", "[W8A8]", "--data.held_out", "[W*]"]),
    ],
)
def test_wildcards_match_as_on_windows(typed, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("b [1].mp4", "a.mp4", "W"):
        (tmp_path / name).touch()
    assert with_wildcards_expanded(typed.split()) == expected


def test_on_windows_the_program_expands_wildcards_and_writes_utf8(tmp_path):
    (tmp_path / "\u89c6\u9891.mp4").touch()
    code = "import sys, rich.console, ptq4vm.cli as cli; sys.platform = 'win32'; cli.main()"
    environment = {**os.environ, "PYTHONIOENCODING": "cp1252"}
    line = [sys.executable, "-c", code, "*.mp4"]
    done = subprocess.run(line, cwd=tmp_path, env=environment, capture_output=True, check=True)
    assert "Unknown command '\u89c6\u9891.mp4'" in done.stderr.decode()


def test_further_ranks_can_be_started_from_the_windows_launcher(tmp_path):
    """pip's ptq4vm.exe is an archive. Lightning starts ranks by the name of the main module."""
    with zipfile.ZipFile(tmp_path / "ptq4vm.exe", "w") as launcher:
        launcher.writestr(
            "__main__.py",
            "import subprocess, sys, ptq4vm.cli\n"
            "ptq4vm.cli.main()\n"
            "subprocess.run([sys.executable, '-m', __spec__.name, *sys.argv[1:]], check=True)\n",
        )
    (tmp_path / "yaml.py").write_text("raise SystemExit('a file of the working directory was run')")
    line = [sys.executable, "ptq4vm.exe", "--version"]
    assert subprocess.check_output(line, cwd=tmp_path, text=True).count("ptq4vm") == 2


@pytest.mark.parametrize(
    "typed", ["--config fit/qdrop_w4a4.yaml", "-c=lightning_configs/fit/qdrop_w4a4.yaml"]
)
def test_fit_finds_a_shipped_configuration_outside_a_checkout(typed, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        cli.main(["fit", *typed.split(), "--print_config"])
    assert "BlockReconstructionModule" in capsys.readouterr().out


TOTAL_OF_4 = ["fit/gac_w8a8.yaml"]
EACH_HAS_8 = ["fit/qdrop_w4a4.yaml", "published/biq.yaml"]
ROW = _row_argv(Row(options={"data.global_batch_size": 8, "data.batch_size": 1}))


@pytest.mark.parametrize(
    ("earlier", "data", "options", "expected"),
    [
        (TOTAL_OF_4, "batch_size: 1", [], (1, None)),
        (TOTAL_OF_4, "batch_size: 1, global_batch_size: 2", [], (1, 2)),  # as in config.yaml
        (TOTAL_OF_4, "batch_size: 2", ["--data.global_batch_size=2"], (1, 2)),
        (TOTAL_OF_4, "batch_size: 2", ROW, (1, 8)),  # the options of a recipe's row
        (TOTAL_OF_4, "height: 64", [], ("auto", 4)),
        (EACH_HAS_8, "global_batch_size: 32", [], (1, 32)),
        (EACH_HAS_8, "global_batch_size: null", [], (8, None)),
    ],
)
def test_the_last_batch_size_replaces_the_other_kind(
    earlier, data, options, expected, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)  # with a fit in runs/biq_w8a8, GAC would resolve its values
    file = tmp_path / "mine.yaml"
    file.write_text(f"data: {{{data}}}")
    argv = [*(f"--config={config}" for config in (*earlier, file)), *options]
    with pytest.raises(SystemExit):
        cli.main(["fit", *argv, "--print_config"])
    printed = yaml.safe_load(capsys.readouterr().out)["data"]
    assert (printed["batch_size"], printed["global_batch_size"]) == expected

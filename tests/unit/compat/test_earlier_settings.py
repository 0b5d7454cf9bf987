"""Command lines and configurations as they were written for the first release."""

import pytest
import yaml

from ptq4vm import cli
from ptq4vm._compat.command_line import translate

RECIPE = """\
network: rvm_mobilenetv3
bits: [W4A4]
output: runs/mine
target: openvino
qconfig: {edge_bits: 4, equalize: true}
rows:
  rtn: {title: nearest, qconfig: {float_modules: []}}
  biq: {title: BIQ}
  all: {title: BIQ + GAC, start: biq}
gac: {window: 2}
budget: 0.1
data:
  source: [videomatte, video]
  foregrounds: people
  backgrounds: backgrounds
  photographs: true
  videos: user_clips
  num_sequences: 9
trainer: {limit_val_batches: null, max_steps: -1}
"""
TODAY = """\
network: rvm_mobilenetv3
bits: [W4A4]
output: runs/mine
target: openvino
qconfig: {first_last_bits: 4}
rows:
  rtn: {title: nearest, qconfig: {ignored_modules: []}}
  biq: {title: BIQ}
  all: {title: BIQ + GAC, start: biq}
gac: {window: 2}
data:
  source:
    - class_path: Composites
      init_args: {foregrounds: people, backgrounds: backgrounds, photographs: true}
    - class_path: Videos
      init_args: {videos: user_clips}
  num_sequences: 9
"""


@pytest.fixture
def settings_of(capsys):
    """Return a function from a command line to the settings that it gives, and its messages."""

    def run(*args):
        with pytest.raises(SystemExit) as end:
            cli.main([*map(str, args), "--print_config"])
        out, err = capsys.readouterr()
        assert not end.value.code, err
        return yaml.safe_load(out), err

    return run


def test_a_recipe_of_the_first_release_gives_the_same_job(tmp_path, settings_of):
    (tmp_path / "old.yaml").write_text(RECIPE)
    (tmp_path / "new.yaml").write_text(TODAY)
    settings, messages = settings_of("quantize", "--config", tmp_path / "old.yaml")
    expected, notes = settings_of("quantize", "--config", tmp_path / "new.yaml")
    assert settings == expected
    assert list(settings["rows"]) == ["rtn", "biq", "all"]
    assert {line.split()[0] for line in notes.splitlines()} == {"recipe"}
    assert "edge_bits" in messages
    assert "Write first_last_bits" in messages
    assert "equalize does nothing" in messages
    assert 'data.source as [{"class_path": "Composites"' in messages


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_files_saved_on_windows_are_read(tmp_path, settings_of, encoding):
    path = tmp_path / "mine.yaml"
    path.write_text("base: base.yaml\nblock_steps: 7\n", encoding=encoding)
    (tmp_path / "base.yaml").write_text("block_steps: 3\ngac_epochs: 5\n", encoding=encoding)
    settings, _ = settings_of("quantize", "--config", path)
    assert (settings["block_steps"], settings["gac_epochs"]) == (7, 5)


def test_the_configuration_of_a_fit_is_read(tmp_path, settings_of):
    (tmp_path / "config.yaml").write_text(
        "model:\n"
        "  class_path: ptq4vm.phases.BlockReconstructionModule\n"
        "  init_args: {qconfig: {bits: W4A8, edge_bits: 4, equalize: false}}\n"
        "data: {root: null, source: builtin, composites: evaluation, photographs: false}\n"
        "trainer: {callbacks: [{class_path: ptq4vm.callbacks.AlphaStrips}]}\n"
    )
    settings, messages = settings_of("fit", "--config", tmp_path / "config.yaml")
    assert settings["model"]["init_args"]["qconfig"]["first_last_bits"] == 4
    assert settings["data"]["source"]["class_path"] == "ptq4vm.data.Builtin"
    (callback,) = settings["trainer"]["callbacks"]
    assert callback["class_path"] == "ptq4vm.phases.callbacks.AlphaStrips"
    assert "ptq4vm.phases.callbacks.AlphaStrips" in messages


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--qconfig.edge_bits 8 --bits [W4A4]", "--qconfig.first_last_bits=8 --bits [W4A4]"),
        ("--qconfig.equalize=false --rows {}", "--rows {}"),
        ("--data.source videomatte --data.seed 1", "--data.seed 1 --data.source=Composites"),
        (
            "--data.videos a --data.source [video,my.Source]",
            '--data.source=[{"class_path": "Videos", "init_args": {"videos": "a"}}, "my.Source"]',
        ),
        (
            "--data.source=Auto --data.source.videos a --data.foregrounds b",
            "--data.source="
            '{"class_path": "Auto", "init_args": {"videos": "a", "foregrounds": "b"}}',
        ),
        ("--trainer.limit_test_batches 2 --trainer.devices 2", "--trainer.devices 2"),
    ],
)
def test_options_are_translated(line, expected):
    args, messages = translate("quantize", line.split())
    assert " ".join(args) == expected
    assert len(messages) == 1


@pytest.mark.parametrize(
    "args",
    [
        ["--data.source", "Composites", "--data.source.photographs", "true"],
        ["--data.source", "my.video.Source", "--data.root", "video"],
        ["--data.source", "{class_path: EvaluationTree, init_args: {composites: evaluation}}"],
        ["clip.mp4", "--alpha", "a.mp4", "--strict", "x" * 300, "-1", "--data", "5"],
        ["--rows", "&a [*a]", "--data.videos", "mine"],
        ["--data.source", "[{}, 2]", "--data.source=", "--config", "{[", "--config=5"],
    ],
)
def test_options_of_today_stay_as_they_are(args):
    assert translate("quantize", args) == (args, [])


def test_the_default_ratio_is_explained_where_it_differs():
    large = ["a", "--size", "720x1280"]
    small = ["a", "--size=288x512"]
    _, messages = translate("export", large)
    assert "downsample_ratio is 0.4" in messages[0]
    _, messages = translate("export", [*large, "--downsample_ratio", "1"])
    assert messages == []
    assert translate("export", small) == (small, [])
    args, messages = translate("matte", ["--downsample_ratio", "null"])
    assert args == ["--downsample_ratio=auto"]
    assert len(messages) == 1


def test_a_budget_is_explained():
    _, messages = translate("quantize", ["--budget", "0.1"])
    assert "adds this share" in messages[0]
    assert translate("quantize", ["--budget", "2"]) == (["--budget", "2"], [])


def test_the_help_has_earlier_options(capsys):
    assert not cli.main(["quantize", "--help=all"])
    help_text = capsys.readouterr().out
    assert "Write qconfig.first_last_bits. (type: int" in help_text
    assert "ptq4vm.callbacks.AlphaStrips" in help_text


def test_a_saved_configuration_without_a_framing_keeps_its_cropped_frames(tmp_path):
    saved = tmp_path / "config.yaml"
    saved.write_text("data: {labels: true, augment: true, eval_chunk: 25, num_workers: 0}\n")
    assert translate("fit", [f"--config={saved}"]) == ([f"--config={saved}"], []), "is the user's"
    saved.write_text(saved.read_text().replace("}", ", cache_dir: null}"))
    (word,), (note,) = translate("fit", [f"--config={saved}"])
    assert "framing: center" in word
    assert "--data.framing whole" in note
    words = [f"--config={saved}", "--data.framing=whole"]
    assert translate("fit", words) == (words, [])

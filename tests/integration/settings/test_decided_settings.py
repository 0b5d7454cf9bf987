"""What is printed is what runs, and a file means the same wherever it is."""

import json
import shutil
from pathlib import Path

import pytest
import tiny
import yaml
from jobs import execute, refused
from torch import nn

from ptq4vm import load_fit, load_model
from ptq4vm.errors import flat_settings
from ptq4vm.models import from_module, registry
from ptq4vm.models.custom_network import open_network
from ptq4vm.recipes import recipes_folder
from ptq4vm.settings.network import merge_network
from ptq4vm.settings.sources import read_sources

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges", "_no_report"),
]
TINY = "fit --config fit/biq_w4a8.yaml --model.network tiny --model.weights tiny.pth"
MADE = []


def make(weights: Path = Path(), head: nn.Module | None = None, mean: float = 0.0, **others):
    MADE.append((weights, head, mean, others))
    layers = nn.Sequential(nn.Conv2d(3, 4, 1), nn.Conv2d(4, 1, 1), nn.Sigmoid())
    return from_module(layers, (32, 48), own_size=True, name="sized")


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.setattr(registry, "_FACTORIES", {**registry._FACTORIES})
    monkeypatch.setattr(registry, "_TRAINED", {})
    tiny.save_weights(Path("tiny.pth"))


@pytest.fixture
def printed(capsys):
    def read(line, *more):
        capsys.readouterr()
        with pytest.raises(SystemExit, match="0"):
            execute(line, *more, "--print_config")
        said = capsys.readouterr()
        return yaml.safe_load(said.out), said.err

    return read


def test_a_fit_prints_and_saves_what_runs(printed):
    line = f"fit --config fit/biq_w4a8.yaml --network {__name__}.make --data.eval_frames 2"
    line += " --model.rounding codes --model.qconfig.depthwise_granularity per_tensor"
    config, _ = printed(line)
    assert config["model"]["init_args"]["qconfig"]["depthwise_granularity"] == "per_tensor"
    assert (config["data"]["height"], config["data"]["steps_per_epoch"]) == (32, 300)
    assert execute(line) == 0
    (path,) = Path("runs").rglob("config.yaml")
    saved = yaml.safe_load(path.read_text())
    assert (saved["model"], saved["data"] | {"seed": 0}) == (config["model"], config["data"])
    qconfig = json.loads(json.dumps(load_model(path.parent).qconfig.to_dict()))
    assert qconfig == config["model"]["init_args"]["qconfig"] | {"weight_range": "safe"}


@pytest.mark.parametrize("name", ["biq_w8a8", "biq_w4a4", "gac_ofa_w4a4"])
def test_a_full_fit_starts_without_notes(name, printed):
    assert printed(f"fit --config fit/{name}.yaml")[1] == ""


def test_a_file_means_the_same_in_any_folder(printed):
    name = "fit/biq_w8a8.yaml"
    shutil.copytree(recipes_folder().parent, "copies")
    line = f"fit --network {__name__}.make --model.rounding codes --config"
    shipped, _ = printed(line, name)
    assert printed(line, f"copies/{name}")[0] == shipped
    assert shipped["data"]["height"] == 32
    assert 300 in flat_settings(shipped).values()


def test_a_printed_file_takes_another_target(printed):
    Path("printed.yaml").write_text(yaml.safe_dump(printed(TINY)[0], sort_keys=False))
    again, _ = printed("fit --config printed.yaml --model.target litert")
    assert again == printed(f"{TINY} --model.target litert")[0]


def test_a_value_may_begin_with_a_brace(printed):
    config, _ = printed(
        TINY,
        "--trainer.callbacks=ModelCheckpoint",
        "--trainer.callbacks.filename",
        "{epoch}-{step}",
    )
    assert config["trainer"]["callbacks"][0]["init_args"]["filename"] == "{epoch}-{step}"


def test_the_arguments_of_a_network_are_merged_and_typed():
    head = {"class_path": "torch.nn.Hardtanh", "init_args": {"min_val": 0.0}}
    arguments = {"weights": "best.pth", "head": head, "mean": [0.4, 0.5], "width": 3}
    first = {"network": {"class_path": f"{__name__}.make", "init_args": arguments}}
    second = {"network": {"class_path": f"{__name__}.make", "init_args": {"width": 4}}}
    words = [f"--config={json.dumps(file)}" for file in (first, second)]
    words += ["--network.eps", "1e-3", "--network.init_args.head.init_args.max_val=2"]
    with pytest.warns(UserWarning, match="mean is no .*float"):
        open_network(merge_network(read_sources(words)))
    weights, head, mean, others = MADE[-1]
    assert (weights, head.min_val, head.max_val) == (Path("best.pth"), 0, 2)
    assert (mean, others) == ([0.4, 0.5], {"width": 4, "eps": 1e-3})
    assert merge_network(read_sources([*words, "--network=modnet"])) == "modnet"


def test_a_printed_file_takes_another_target_that_is_written_into_it(printed):
    config, _ = printed(TINY)
    config["model"]["init_args"]["target"] = "onnxruntime"
    Path("edited.yaml").write_text(yaml.safe_dump(config))
    assert printed("fit --config edited.yaml")[0] == printed(TINY, "--model.target=onnxruntime")[0]
    options = {"model.target": None, "model.qconfig.placement": "paper"}
    assert load_fit("edited.yaml", options)[0].qconfig.depthwise_granularity == "per_tensor"


def test_a_file_of_a_fit_builds_on_its_base(printed):
    Path("files").mkdir()
    Path("files/rate.yaml").write_text("base: fit/biq_w8a8.yaml\nmodel: {init_args: {scale_lr: 1}}")
    Path("files/few.yaml").write_text("base: rate.yaml\ndata: {num_sequences: 5}")
    options = "--model.scale_lr 1 --data.num_sequences 5"
    expected, _ = printed(f"fit --config fit/biq_w8a8.yaml {options}")
    assert printed("fit --config files/few.yaml")[0] == expected


def test_none_of_a_sweep_is_null(printed):
    config, _ = printed(TINY, "--model.slim=None", "--trainer.gradient_clip_val=None")
    assert config["model"]["init_args"]["slim"] is config["trainer"]["gradient_clip_val"] is None


@pytest.mark.parametrize(
    ("base", "sections"),
    [
        ("fit/biq_w8a8.yaml", "trainer:\n"),
        ("fit/biq_w8a8.yaml", "model:\ndata:\n  # height: 3\ntrainer:\n  callbacks+:\n"),
        ("fit/biq_w8a8.yaml", "model:\n  init_args:\n    qconfig:\ndata: {}\n"),
        ("fit/biq_w4a8.yaml", "model:\n  init_args:\ndata:\n  source:\n    init_args:\n"),
    ],
)
def test_an_empty_section_changes_nothing(base, sections, printed):
    Path("based.yaml").write_text(f"base: {base}\n{sections}")
    Path("added.yaml").write_text(sections)
    line = f"fit --network {__name__}.make --config"
    expected = printed(line, base)
    assert printed(line, "based.yaml") == expected
    assert printed(line, base, "--config=added.yaml") == expected


@pytest.mark.parametrize("null", ["null", ""])
def test_null_is_a_value_of_an_option(null, printed):
    text = f"model:\n  init_args:\n    target: {null}\ntrainer:\n  callbacks: {null}\ndata:\n"
    Path("mine.yaml").write_text(f"base: fit/biq_w8a8.yaml\n{text}")
    config, _ = printed("fit --config mine.yaml")
    assert config["model"]["init_args"]["target"] is config["trainer"]["callbacks"] is None


@pytest.mark.parametrize("section", ["trainer", "data", "model"])
def test_null_for_a_section_of_a_fit_is_refused(section, capsys):
    Path("mine.yaml").write_text(f"base: fit/biq_w8a8.yaml\n{section}: null")
    assert section in refused(capsys, "fit --config mine.yaml")


@pytest.mark.parametrize(
    ("folders", "right", "wrong"),
    [
        ("quantize", "ptq4vm quantize", ["fit", "validate", "quantize"]),
        ("sweep", "wandb sweep", ["fit", "quantize"]),
    ],
)
def test_a_file_for_another_command_names_that_command(folders, right, wrong, capsys):
    files = recipes_folder().parent.glob("*/*.yaml")
    files = [file for file in files if file.parent.name in folders.split()]
    for file in files:
        for command in wrong:
            assert f"`{right} " in refused(capsys, command, "--config", file)

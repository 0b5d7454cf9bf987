"""What a recipe, a configuration or a command line states is what runs."""

from dataclasses import asdict
from pathlib import Path

import pytest
import tiny
import yaml
from jobs import NEAREST, SMALL, execute, flags, refused

from benchmarks.common import read_recipe
from ptq4vm import QConfig
from ptq4vm.errors import flat_settings
from ptq4vm.settings.published import METHODS

CONFIGS = Path(__file__).parents[3] / "lightning_configs"
RECIPES = [
    path for room in ("quantize", "paper", "compare") for path in sorted(CONFIGS.glob(f"{room}/*"))
]
TINY = "--model.network tiny --model.weights tiny.pth --trainer.limit_val_batches 0"

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture(scope="module", autouse=True)
def _folder_with_a_model(tmp_path_factory, cache):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("stated"))
        tiny.save_weights(Path("tiny.pth"))
        line = f"fit --config {NEAREST} {TINY} --trainer.default_root_dir runs/biq"
        assert execute(line, *flags("data.", **SMALL, cache_dir=cache)) == 0
        yield


@pytest.fixture
def printed(capsys):
    """Return a function from a command line to the settings with which it would run."""

    def read(line):
        capsys.readouterr()
        with pytest.raises(SystemExit, match="0"):
            execute(line, "--print_config")
        return yaml.safe_load(capsys.readouterr().out)

    return read


def stated_in(path):
    """Return the values of a file and its bases by path; rows replace each other."""
    own = yaml.safe_load(path.read_text())
    base = own.pop("base", None)
    own.pop("fits", None)  # files whose values those of the recipe override
    values = {} if base is None else stated_in(path.parent / base)
    for group in ("rows", "data.source"):
        if any(name.startswith(group) for name in flat_settings(own)):
            values = {name: value for name, value in values.items() if not name.startswith(group)}
    return values | flat_settings(own)


def assert_among(stated, running):
    running = flat_settings(running)
    for name, value in stated.items():
        if name == "data.source" or name.endswith("class_path"):
            assert running[name.removesuffix(".class_path") + ".class_path"].endswith(value)
        else:
            assert running[name] == value, name


@pytest.mark.parametrize("path", RECIPES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_a_recipe_runs_as_stated(path, printed):
    assert_among(stated_in(path), printed(f"quantize --config {path}"))


@pytest.mark.parametrize("path", sorted(CONFIGS.glob("fit/*")), ids=lambda path: path.stem)
def test_a_configuration_of_a_fit_runs_as_stated(path, printed):
    assert_among(stated_in(path), printed(f"fit --config {path}"))


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(("name", "method"), [
    ("brecq_w4a4", "brecq"), ("qdrop_w4a4", "qdrop"), ("gac_ofa_w4a4", "gac_ofa"),
])  # fmt: skip
def test_the_published_settings_override_an_earlier_file(name, method, is_stored, printed):
    first = f"fit/{name}.yaml"
    if is_stored:
        Path("stored.yaml").write_text(yaml.safe_dump(printed(f"fit --config {first}")))
        first = "stored.yaml"
    published, kind = "gac" if method == "gac_ofa" else "biq", type(METHODS[method])
    model = printed(f"fit --config {first} --config published/{published}.yaml")["model"]
    arguments = model["init_args"]
    assert kind(**{key: arguments[key] for key in asdict(METHODS[method])}) == METHODS[method]
    if method != "gac_ofa":
        published = read_recipe(CONFIGS / "paper/base.yaml")["qconfig"]
        assert QConfig(**arguments["qconfig"]) == QConfig("W4A4", **published)
        assert arguments["target"] is None


@pytest.mark.parametrize(("command", "name"), [("fit", "fit/biq_w4a8"), ("quantize", "paper/base")])
def test_a_section_that_is_given_twice_is_refused(command, name, capsys):
    Path("twice.yaml").write_text((CONFIGS / f"{name}.yaml").read_text() + "data:\n  seed: 1\n")
    assert "data is given twice" in refused(capsys, f"{command} --config twice.yaml")

"""What a recipe, a configuration or a command line states is what runs."""

from dataclasses import asdict
from pathlib import Path

import pytest
import tiny
import yaml
from jobs import NEAREST, SMALL, execute, flags, refused

from ptq4vm import QConfig
from ptq4vm.errors import flat_settings
from ptq4vm.settings.published import _PAPER, METHODS

CONFIGS = Path(__file__).parents[3] / "lightning_configs"
RECIPES = [
    path for room in ("quantize", "paper", "compare") for path in sorted(CONFIGS.glob(f"{room}/*"))
]
BIQ = "--model BlockReconstructionModule"
GAC = "--model GACModule --model.checkpoint runs/biq"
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
    values = {} if base is None else stated_in(path.parent / base)
    for group in ("rows", "data.source"):
        if any(name.startswith(group) for name in flat_settings(own)):
            values = {name: value for name, value in values.items() if not name.startswith(group)}
    return values | flat_settings(own)


def below(values, group):
    prefix = f"{group}."
    return {name.removeprefix(prefix): values[name] for name in values if name.startswith(prefix)}


def assert_among(stated, running):
    running = flat_settings(running)
    for name, value in stated.items():
        if name == "data.source" or name.endswith("class_path"):
            assert running[name.removesuffix(".class_path") + ".class_path"].endswith(value)
        elif name.startswith("follow_"):
            assert running[name] is None, "printed values are final"
        elif name != "trainer.callbacks":  # whose defaults are printed too
            assert running[name] == value, name


@pytest.mark.parametrize("path", RECIPES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_a_recipe_runs_as_stated_in_quantize_and_in_fits(path, printed, capsys):
    stated = stated_in(path)
    assert_among(stated, printed(f"quantize --config {path}"))

    rows = dict.fromkeys(name.partition(".")[0] for name in below(stated, "rows"))
    for model, group in ((BIQ, "block_reconstruction"), (GAC, "gac")):
        own = [row for row in rows if (f"rows.{row}.start" in stated) == (model == GAC)]
        line = f"fit {model} --recipe {path}"
        if len(own) > 1:
            assert "several methods" in refused(capsys, line)
            continue
        if model == BIQ and stated.get("slim_steps"):
            with pytest.warns(UserWarning, match=r"--model\.slim"):
                assert printed(line)["model"]["init_args"]["slim"] is None
            slim = printed(f"fit --model SlimModule --recipe {path}")["model"]["init_args"]
            assert_among(below(stated, "slim"), slim)
            line += " --model.slim runs/slim"
        row = below(stated, f"rows.{own[0]}") if own else {}
        expected = asdict(METHODS[row["method"]]) if "method" in row else below(stated, group)
        expected |= below(row, "options")
        if model == BIQ:
            expected |= {f"qconfig.{name}": x for name, x in below(stated, "qconfig").items()}
            expected["target"] = stated.get("target")
            if len(stated["bits"]) == 1 and stated["bits"] != ["auto"]:
                expected["qconfig.bits"] = stated["bits"][0]
        running = printed(line)["model"]["init_args"]
        if model == BIQ and not QConfig(**running["qconfig"]).uses_weight_grid:
            expected["qconfig.weight_grid"] = "symmetric"
        assert_among(expected, running)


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
        assert QConfig(**arguments["qconfig"]) == QConfig("W4A4", **_PAPER["qconfig"])
        assert arguments["target"] is None


def test_a_fit_says_what_it_keeps_against_a_recipe(printed):
    with pytest.warns(UserWarning, match=r"W4A4 instead of W8A8, .*drop_prob 0\.5 instead of 0\.0"):
        printed("fit --config fit/qdrop_w4a4.yaml --recipe quick")


def test_a_recipe_of_the_users_gives_its_network_and_weights(printed, capsys):
    Path("mine.yaml").write_text("base: w4a8\nnetwork: tiny\nweights: tiny.pth\n")
    arguments = printed("fit --config fit/biq_w4a8.yaml --recipe mine.yaml")["model"]["init_args"]
    assert (arguments["network"], arguments["weights"]) == ("tiny", "tiny.pth")
    Path("mine.yaml").write_text("base: w4a8\nblock_reconstrction: {drop_prob: 0.2}\n")
    assert "block_reconstrction" in refused(
        capsys, "fit --config fit/biq_w4a8.yaml --recipe mine.yaml"
    )


def test_a_slim_fit_says_that_its_recipe_has_no_slim_decoder(printed):
    with pytest.warns(UserWarning, match="no slim decoder"):
        printed("fit --config fit/slim.yaml --recipe w8a8")


@pytest.mark.parametrize(("command", "name"), [("fit", "fit/biq_w4a8"), ("quantize", "paper/base")])
def test_a_section_that_is_given_twice_is_refused(command, name, capsys):
    Path("twice.yaml").write_text((CONFIGS / f"{name}.yaml").read_text() + "data:\n  seed: 1\n")
    assert "data is given twice" in refused(capsys, f"{command} --config twice.yaml")

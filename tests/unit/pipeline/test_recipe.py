"""Tests that a recipe gives the same job in Python and on the command line."""

import json
from pathlib import Path

import pytest
from jobs import decided, open_settings, write_clips

from ptq4vm import cli
from ptq4vm.cli.commands import quantize_job
from ptq4vm.pipeline.recipe import open_recipe
from ptq4vm.pipeline.run.resume import claim, describe_run
from ptq4vm.recipes import recipes_folder

CONFIGS = recipes_folder().parent
SHIPPED = [
    f"{kind}/{path.name}"
    for kind in ("quantize", "compare", "paper")
    for path in sorted((CONFIGS / kind).glob("*.yaml"))
]


class Called(Exception):
    """Carries the arguments with which the command calls `quantize`."""


@pytest.fixture
def job_of_command(monkeypatch):
    def called(network, data, settings, **options):
        raise Called(vars(options["recipe"]))

    def run(*words):
        with pytest.raises(Called) as end:
            cli.main(["quantize", *map(str, words)])
        return end.value.args[0]

    monkeypatch.setattr(quantize_job, "quantize", called)
    return run


def write_run(folder, recipe):
    described = describe_run("tiny", "official", 1.0, recipe.settings, recipe.data)
    claim(folder, {**described, "content": {}})
    return described


@pytest.mark.slow
@pytest.mark.parametrize("name", SHIPPED)
def test_python_the_command_and_the_stored_run_have_equal_settings(name, job_of_command, tmp_path):
    recipe = decided(name)
    job = job_of_command("--config", name, "--data", "builtin")
    for key in ("settings", "weights", "downsample_ratio", "size", "tolerance", "export"):
        assert job[key] == getattr(recipe, key)
    assert list(job["settings"].methods) == list(recipe.settings.methods)
    assert job["data"].settings() == recipe.data.settings()

    described = write_run(tmp_path, recipe)
    again = job_of_command("--config", tmp_path / "settings.json")
    assert describe_run("tiny", "official", 1.0, again["settings"], again["data"]) == described
    assert list(again["settings"].methods) == list(recipe.settings.methods)


def test_python_merges_a_source_and_reads_the_options_of_the_job(tmp_path):
    write_clips(tmp_path)
    path = tmp_path / "mine.yaml"
    path.write_text(
        "base: quick\nexport: false\ntrainer: {accelerator: cpu}\nqconfig: {first_last_bits: 6}\n"
        "data: {source: {init_args: {photographs: false}}}"
    )
    recipe = open_recipe(path, tmp_path)
    (source,) = recipe.data.sources
    assert (type(source).__name__, source.photographs) == ("Auto", False)
    assert (recipe.export, recipe.trainer) == (False, {"accelerator": "cpu"})
    assert recipe.settings.qconfig.first_last_bits == 6
    assert recipe.output == Path("runs/mine")


@pytest.mark.slow
def test_rows_that_were_stored_alphabetically_get_their_order_back(tmp_path):
    recipe = open_recipe("compare/methods.yaml", "builtin")
    write_run(tmp_path, recipe)
    path = tmp_path / "settings.json"
    path.write_text(json.dumps(json.loads(path.read_text()), sort_keys=True))
    unfinished = list(open_settings(path).methods)
    assert unfinished.index("qdrop") < unfinished.index("ofa")
    rows = [{"method": name} for name in ("float", *recipe.settings.methods)]
    (tmp_path / "metrics.json").write_text(json.dumps({"rows": rows}))
    assert list(open_settings(path).methods) == list(recipe.settings.methods)

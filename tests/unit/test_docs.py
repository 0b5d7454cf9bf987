"""The documents: set-up commands, links to files, and tables of benchmarks."""

import re
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]


def read(page):
    return (ROOT / page).read_text(encoding="utf-8")


def test_the_readme_has_the_set_up_commands():
    lines = read("README.md").splitlines()
    assert {line.split("#")[0].strip() for line in lines} >= {"make demo", "make test"}


def test_the_yaml_of_the_readme_is_a_part_of_the_shipped_fit():
    shown = yaml.safe_load(re.search(r"```yaml\n(.*?)```", read("README.md"), re.DOTALL)[1])
    fit = yaml.safe_load(read("lightning_configs/fit/gac_ofa_w4a4.yaml"))
    assert shown["model"].pop("init_args").items() <= fit["model"]["init_args"].items()
    for section, settings in shown.items():
        assert settings.items() <= fit[section].items()


@pytest.mark.parametrize("page", ["README.md", "CONTRIBUTING.md", "lightning_configs/README.md"])
def test_links_lead_to_files(page):
    links = re.findall(r"\[[^\]]*\]\(([^)#]+)", read(page))
    local = [link for link in links if not link.startswith("http")]
    assert local
    assert not [link for link in local if not ((ROOT / page).parent / link).exists()]


def test_generated_tables_have_figures():
    pages = [path.read_text(encoding="utf-8") for path in (ROOT / "docs").glob("*.md")]
    tables = dict(
        re.findall(r"<!-- table (\S+) -->(.*?)<!-- end \1 -->", "".join(pages), re.DOTALL)
    )
    assert tables.keys() >= {"speed_and_error", "claims", "all_networks"}
    assert [name for name, rows in tables.items() if not re.search(r"\| \d+\.\d", rows)] == []


def test_the_index_names_every_configuration_and_no_other():
    folder = ROOT / "lightning_configs"
    named = re.findall(r"`([\w/]+\.yaml)`", (folder / "README.md").read_text(encoding="utf-8"))
    assert set(named) == {path.relative_to(folder).as_posix() for path in folder.rglob("*.yaml")}

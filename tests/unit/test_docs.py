"""The documents: set-up commands, links to files, and tables of benchmarks."""

import re
from pathlib import Path

import pytest
import yaml

from ptq4vm.settings.defaults import biq_defaults

ROOT = Path(__file__).parents[2]


def read(page):
    return (ROOT / page).read_text(encoding="utf-8")


def test_the_readme_has_the_set_up_commands():
    lines = read("README.md").splitlines()
    assert {line.split("#")[0].strip() for line in lines} >= {"make demo", "make test"}


@pytest.mark.parametrize(
    ("column", "bits", "solves"),
    [
        (0, "W8A8", True),
        (1, "W4A8", True),
        (2, "W6A6", True),
        (3, "W4A4", True),
        (4, "W4A4", False),
    ],
)
def test_the_table_of_defaults_has_the_values_of_the_code(column, bits, solves):
    section = read("docs/experiments.md").partition("### The defaults")[2].partition("###")[0]
    _, _, *rows = [line.strip("| ").split(" | ") for line in re.findall(r"\|.*", section)]
    shown = {}
    for settings, *cells in rows:
        if cells[column] != "by the bits":
            names = re.findall(r"(\w+)`", settings)
            values = yaml.safe_load(f"[{cells[column].strip('`').replace('none', 'null')}]")
            shown |= dict(zip(names, values, strict=True))
    assert len(shown) >= 10
    assert shown.items() <= biq_defaults(bits, solves=solves).items()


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
    assert tables.keys() >= {"speed_and_error", "claims"}
    assert [name for name, rows in tables.items() if not re.search(r"\| \d+\.\d", rows)] == []


def test_the_index_names_every_configuration_and_no_other():
    folder = ROOT / "lightning_configs"
    named = re.findall(r"`([\w/]+\.yaml)`", (folder / "README.md").read_text(encoding="utf-8"))
    assert set(named) == {path.relative_to(folder).as_posix() for path in folder.rglob("*.yaml")}

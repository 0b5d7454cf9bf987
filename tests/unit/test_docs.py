"""The documents: set-up commands, links to files, and tables of benchmarks."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def test_the_readme_has_the_set_up_commands():
    lines = (ROOT / "README.md").read_text().splitlines()
    assert {line.split("#")[0].strip() for line in lines} >= {"make demo", "make test"}


@pytest.mark.parametrize("page", ["README.md", "CONTRIBUTING.md"])
def test_links_lead_to_files(page):
    links = re.findall(r"(?<!!)\[[^\]]*\]\(([^)#]+)", (ROOT / page).read_text())
    local = [link for link in links if not link.startswith("http")]
    assert local
    assert not [link for link in local if not (ROOT / link).exists()]


def test_the_results_have_the_tables_of_their_benchmarks():
    text = (ROOT / "docs" / "results.md").read_text()
    methods = {f"methods-{width}" for width in ("w8a8", "w4a8")}
    names = {"recipes", "gpu", "live", "speed_and_error", "claims", *methods}
    assert names <= set(re.findall(r"<!-- table (\S+) -->", text))

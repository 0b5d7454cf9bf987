"""Type checkers know the settings of the phases, and the command line keeps their defaults."""

import re
import subprocess
import sys
from dataclasses import fields
from pathlib import Path
from typing import get_type_hints

import pytest
from jsonargparse import ArgumentParser

import ptq4vm
from ptq4vm import phases
from ptq4vm.settings import keywords
from ptq4vm.settings.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.settings.slim import SlimSettings

PHASES = {
    "BlockReconstruction": BlockReconstructionSettings,
    "GAC": GACSettings,
    "Slim": SlimSettings,
}
TAKE_CLASSES = ("rounding", "solver")


@pytest.mark.parametrize("phase", PHASES)
def test_the_keywords_are_the_fields_of_the_settings(phase):
    """If this fails, repeat the dataclass's change in ptq4vm/settings/keywords.py."""
    expected = get_type_hints(PHASES[phase])
    for name in expected.keys() & TAKE_CLASSES:
        expected[name] |= type
    assert get_type_hints(getattr(keywords, f"{phase}Keywords")) == expected


@pytest.mark.parametrize("phase", PHASES)
def test_the_options_have_the_defaults_of_the_settings(phase):
    parser = ArgumentParser()
    parser.add_class_arguments(getattr(phases, f"{phase}Module"))
    expected = {field.name: field.default for field in fields(PHASES[phase])}
    defaults = parser.get_defaults()
    assert {name: defaults[name] for name in expected} == expected


def test_the_package_exports_both_phases_lazily():
    assert ptq4vm.GACModule is phases.GACModule
    assert ptq4vm.BlockReconstructionModule is phases.BlockReconstructionModule
    code = "import sys, ptq4vm; assert 'GACModule' in dir(ptq4vm) and 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


PROGRAM = """\
from ptq4vm import BlockReconstructionModule, GACModule
from ptq4vm.phases import SlimModule, Solver
GACModule("start", lr="x")  # wrong
GACModule("start", learning_rate=1e-3)  # wrong
BlockReconstructionModule(drop_porb=0.0)  # wrong
BlockReconstructionModule(granularity="blocks")  # wrong
SlimModule(crop=1.5)  # wrong
GACModule(["runs/a", "runs/b"], output="gac.safetensors", lr=1e-3, vary="auto")
BlockReconstructionModule(output="biq.safetensors", rounding="solved", solver=Solver)
"""


@pytest.mark.stress
def test_mypy_finds_wrong_types_and_misspelt_names(tmp_path):
    pytest.importorskip("mypy")
    (tmp_path / "mine.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", tmp_path / "mine.py"]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True)
    errors = set(map(int, re.findall(r"mine\.py:(\d+): error", done.stdout)))
    lines = enumerate(PROGRAM.splitlines(), start=1)
    assert errors == {number for number, line in lines if line.endswith("# wrong")}, done.stdout

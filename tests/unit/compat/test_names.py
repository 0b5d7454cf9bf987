"""Modules of earlier versions, and today's."""

import json
import warnings
from importlib import import_module
from pathlib import Path

import pytest

import ptq4vm
from ptq4vm._compat import names
from ptq4vm.errors import PTQ4VMError

STORED = Path(__file__).parents[2] / "data" / "earlier"


def test_a_module_that_moved_is_gone_and_leads_to_those_that_are_there():
    root = Path(ptq4vm.__file__).parents[1]
    for earlier, places in names.MOVED.items():
        assert not root.joinpath(*earlier.split(".")).with_suffix(".py").exists(), earlier
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            assert [import_module(place).__name__ for place in places] == places


@pytest.mark.filterwarnings("error:ptq4vm:DeprecationWarning")
def test_a_relocated_module_has_its_names_under_the_old_path_without_a_warning():
    for old, new in names.RELOCATED.items():
        parent, _, child = old.rpartition(".")
        if parent == "ptq4vm.earlier":  # it moved as a whole, and never imported all its modules
            import_module(old)
        assert getattr(import_module(parent), child, None) or new.startswith(old)
        for name, value in vars(import_module(new)).items():
            if getattr(value, "__module__", None) == new and not name.startswith("__"):
                assert getattr(import_module(old), name) is value


def test_every_alias_leads_to_a_name_that_exists():
    for module, aliases in names.NAMES.items():
        for alias in aliases:
            place, name = names.current_place(module, alias)
            assert name in dir(import_module(place)), (module, alias)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_every_public_name_is_found():
    """The file has those of both earlier versions."""
    for path, public_names in json.loads((STORED / "names.json").read_text()).items():
        module = import_module(path)
        missing = [name for name in public_names.split() if not hasattr(module, name)]
        assert not missing, path


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("command", ["quantize", "sensitivity"])
def test_names_of_settings_are_listed_and_checked(command):
    from ptq4vm.cli.setting_names import list_settings, require_settings

    assert list_settings(command) >= {"output", "data.height", "qconfig.placement"}
    require_settings(command, ["--data.height", "64"])
    with pytest.raises(PTQ4VMError, match=r"--data\.height"):
        require_settings(command, ["--data.hieght", "64"])

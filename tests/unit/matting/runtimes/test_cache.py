import configparser
from pathlib import Path

import ptq4vm
from ptq4vm.matting.runtimes import cache


def test_only_code_that_exports_cannot_import_is_left_out_of_their_key():
    package, setup = Path(ptq4vm.__file__).parent, configparser.ConfigParser()
    setup.read(package.parent / "setup.cfg")
    layers = setup["importlinter:contract:packages"]["layers"].split("deploy\n")[0]
    above = {name for name in layers.replace("|", " ").split() if (package / name).is_dir()}
    assert set(cache._ABOVE_EXPORTS) == above


def test_changed_code_gives_another_key(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "__file__", str(tmp_path / "matting/runtimes/cache.py"))
    keys = []
    for name in ("graph/trace.py", "cli/main.py", "errors.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
        cache._digest_exporter.cache_clear()
        keys.append(cache.cached_path("model"))
    cache._digest_exporter.cache_clear()
    folding, command, errors = keys
    assert folding == command != errors

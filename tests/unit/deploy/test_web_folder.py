"""Tests of the web page: its licence notices, and the browser's runtime from simulated sources."""

import hashlib
import io
import subprocess
import tarfile
from pathlib import Path
from unittest.mock import Mock
from urllib.error import URLError

import pytest

from ptq4vm.deploy import web, write_web_page
from ptq4vm.deploy.checked_export import Exported
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.download import WEIGHTS, are_official
from ptq4vm.utils import downloads

NAMES = {"ort.js": b"api", "wasm.js": b"loader", "wasm.wasm": b"code"}


def package():
    """Return a package with the runtime's files and another one."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, content in {"other.js": b"", **NAMES}.items():
            member = tarfile.TarInfo(f"package/dist/{web._FILES.get(name, name)}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()


@pytest.fixture
def content(monkeypatch, tmp_path):
    """Expect a small package, which no source has."""
    content = package()
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path))
    monkeypatch.setattr(web, "_SHA256", hashlib.sha256(content).hexdigest())

    no_npm, unreachable = FileNotFoundError("no program npm"), URLError("no route to host")
    monkeypatch.setattr(web, "run_program", Mock(side_effect=no_npm))
    monkeypatch.setattr(downloads, "urlopen", Mock(side_effect=unreachable))
    monkeypatch.setattr(downloads, "_PAUSES", ())
    return content


def test_npm_is_asked_first_and_then_the_cache(content, monkeypatch):
    commands = []

    def npm(command, folder, seconds):
        commands.append(command)
        Path(folder, "onnxruntime-web-1.31.1.tgz").write_bytes(content)
        return subprocess.CompletedProcess(command, 0, "", "")

    monkeypatch.setattr(web, "run_program", npm)
    for _ in range(2):
        assert web.fetch_web_runtime() == NAMES
    assert commands == [["npm", "pack", "onnxruntime-web@1.31.1"]]


def test_without_npm_the_public_registry_is_asked(content, monkeypatch):
    source = Mock(return_value=io.BytesIO(content))
    monkeypatch.setattr(downloads, "urlopen", source)
    assert web.fetch_web_runtime() == NAMES
    url = "https://registry.npmjs.org/onnxruntime-web/-/onnxruntime-web-1.31.1.tgz"
    assert [call.args[0] for call in source.call_args_list] == [url]


def test_another_package_is_refused(content, monkeypatch):
    monkeypatch.setattr(downloads, "urlopen", lambda url, timeout: io.BytesIO(content + b"more"))
    with pytest.raises(PTQ4VMError, match="expected sha256"):
        web.fetch_web_runtime()
    assert not web.web_runtime_archive().exists()


def test_the_remedy_names_the_place_for_the_package(content, monkeypatch):
    failed = subprocess.CompletedProcess([], 1, "", "npm error code E404\n")
    for npm, reason in (
        (lambda *_: failed, "npm failed: npm error code E404"),
        (web.run_program, "npm did not finish: no program npm"),
    ):
        monkeypatch.setattr(web, "run_program", npm)
        with pytest.raises(PTQ4VMError, match="no route to host") as caught:
            web.fetch_web_runtime()
        assert reason in str(caught.value)
        assert str(web.web_runtime_archive()) in str(caught.value)


@pytest.fixture
def _no_export(monkeypatch):
    def export(network, height, width, path, *_, **__):
        path.write_bytes(b"graph")
        return Exported(path, 0.1, "", "onnxruntime", None, None)

    monkeypatch.setattr(web, "export", export)
    monkeypatch.setattr(web, "fetch_web_runtime", lambda report: {"ort.js": b"api"})


@pytest.mark.usefixtures("_no_export")
@pytest.mark.parametrize("name", ["index.html", "network0.onnx", "runtime/LICENSE"])
def test_a_page_replaces_only_its_own_files(tmp_path, model, name):
    for _ in range(2):
        exports = write_web_page({"float": model}, 64, 96, tmp_path)
    assert exports["float"].path == tmp_path / "network0.onnx"
    (tmp_path / name).write_text("the user's")
    with pytest.raises(PTQ4VMError, match=Path(name).name):
        write_web_page({"float": model}, 64, 96, tmp_path)
    assert (tmp_path / name).read_text() == "the user's"


@pytest.mark.usefixtures("_no_export")
@pytest.mark.parametrize("official", [True, False])
def test_a_page_names_the_licences_of_what_it_contains(tmp_path, model, official):
    folder = tmp_path / "page"
    write_web_page({"W8A8": model, "float": model}, 64, 96, folder, official=official)
    notice = (folder / "LICENSES.txt").read_text()
    for path in folder.rglob("*"):
        if path.name == "LICENSES.txt":
            continue
        is_listed = path.name in notice or f"{path.parent.name}/" in notice
        # Users choose the licence of their own networks.
        assert is_listed == (official or path.suffix != ".onnx")
    assert ("GPL-3.0" in notice) == official == (folder / "GPL-3.0.txt").is_file()
    assert "MIT License" in (folder / "runtime/LICENSE").read_text()
    assert "LICENSES.txt" in (folder / "index.html").read_text()


def test_a_copy_of_the_official_file_is_recognized(tmp_path, monkeypatch):
    copy = tmp_path / "copy.onnx"
    copy.write_bytes(b"published")
    users_file = tmp_path / "users.onnx"
    users_file.write_bytes(b"trained")
    source = WEIGHTS["rvm_resnet50"]._replace(sha256=downloads.sha256_of(copy))
    monkeypatch.setitem(WEIGHTS, "rvm_resnet50", source)
    assert are_official("official")
    assert are_official(str(copy))
    assert not are_official(str(users_file))

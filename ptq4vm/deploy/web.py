"""A web page that mattes a camera or a video in the browser, with several networks side by side."""

import json
import math
import subprocess
import tarfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ptq4vm.deploy.checked_export import Exported, export
from ptq4vm.deploy.onnx.layout import state_names
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.sessions import import_runtime
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.export import ExportOptions
from ptq4vm.utils.downloads import Attempt, Report, SourceError, fetch_file, from_url
from ptq4vm.utils.files import cache_folder, require_writable
from ptq4vm.utils.overwrite import recorded_write, require_not_inputs, require_replaceable
from ptq4vm.utils.processes import run_program

_PAGE = Path(__file__).parent / "page"
_NETWORKS = "networks.json"
_OPTIONS = ExportOptions(target="onnxruntime", dynamic_size=True, pack=True, simulate=True)
"""Options for the smallest download. Integer layers are no faster in the browser."""
_ASPECTS = (16 / 9, 4 / 3, 1, 3 / 4, 9 / 16)
"""Aspect ratios, width to height. The page chooses the one closest to the video."""
_STRIDE = 32


def write_web_page(
    networks: Mapping[str, MattingModel],
    height: int,
    width: int,
    folder: str | Path,
    clip: str | Path | None = None,
    tolerance: float = 5e-4,
    progress: Callable[[int, int, str], None] | None = None,
    report: Callable[[str], None] | None = None,
    official: bool = False,
) -> dict[str, Exported]:
    """Write a web page with networks, which any static server can serve.

    The folder says under which licenses its parts are.

    Args:
        networks: float and quantized networks by the title that the page shows; the page starts
            with the first.
        height: height in pixels of frames of 16:9; frames of another shape have as many pixels.
        width: width of these frames.
        folder: folder to write. If it exists, only files of an earlier page are replaced.
        clip: video or folder of images for the parity check; a built-in clip by default.
        tolerance: maximum mean |Δα| between PyTorch and ONNX Runtime.
        progress: callback, called with (frames done, total frames, description).
        report: callback that receives one line of text per message of the download.
        official: the networks are made from the official weights of Robust Video Matting, whose
            license is then named.

    Returns:
        The exported graphs, by title.

    Raises:
        PTQ4VMError: as for :func:`ptq4vm.deploy.export`; the browser's runtime can't be
            downloaded; or the folder has a file of the user's under one of the page's names.
    """
    folder = Path(folder)
    for title, network in networks.items():
        if network.mask is not None:
            raise PTQ4VMError(f"{title} takes a mask, which the page can't give. Leave it out.")
    graphs = [f"network{index}.onnx" for index in range(len(networks))]
    files = {path.name: path.read_bytes() for path in _PAGE.iterdir()}
    files |= license_files(graphs if official else [])
    names = [*files, *graphs, _NETWORKS, *(f"runtime/{name}" for name in _FILES)]
    paths = [folder / name for name in names]
    require_not_inputs(paths, [clip])
    require_replaceable(paths)
    require_writable(folder / _NETWORKS)

    files |= {f"runtime/{name}": content for name, content in fetch_web_runtime(report).items()}
    exports, descriptions = {}, []
    for name, (title, network) in zip(graphs, networks.items(), strict=True):
        with recorded_write(folder / name) as part:
            exported = export(
                network, height, width, part, _OPTIONS, clip, tolerance=tolerance, progress=progress
            )
        exports[title] = exported._replace(path=folder / name)
        descriptions.append({"name": title, "file": name, "megabytes": exported.size_mb})
    shapes = _shapes(next(iter(networks.values())), height * width)
    files[_NETWORKS] = json.dumps({"networks": descriptions, "shapes": shapes}, indent=2).encode()
    for name, content in files.items():
        with recorded_write(folder / name) as part:
            part.write_bytes(content)
    return exports


def _shapes(network: MattingModel, pixels: int) -> list[dict[str, Any]]:
    """Return frames of about ``pixels`` pixels in several shapes, with the shapes of the states."""
    frames = []
    for aspect in _ASPECTS:
        height = _STRIDE * max(1, round(math.sqrt(pixels / aspect) / _STRIDE))
        width = _STRIDE * max(1, round(math.sqrt(pixels * aspect) / _STRIDE))
        states = network.initial_state(torch.zeros(1, 3, height, width))
        names, _ = state_names(len(states))
        shapes = {name: list(state.shape) for name, state in zip(names, states, strict=True)}
        frames.append({"height": height, "width": width, "states": shapes})
    return frames


_VERSION = "1.31.1"
_SHA256 = "bdccdb9fbb9ab537247c0c734e9b1d2b1b338b4f2a09faa58f0dc1cfa27c312c"
_URL = f"https://registry.npmjs.org/onnxruntime-web/-/onnxruntime-web-{_VERSION}.tgz"
_NPM_SECONDS = 600
# Servers know the type of .js, but not all of them that of .mjs.
_FILES = {
    "ort.js": "ort.wasm.min.js",
    "wasm.js": "ort-wasm-simd-threaded.mjs",
    "wasm.wasm": "ort-wasm-simd-threaded.wasm",
}


def web_runtime_archive() -> Path:
    """Return the path of the npm package in the cache, whether it is there or not."""
    return cache_folder() / "web" / _URL.rpartition("/")[2]


def fetch_web_runtime(report: Report | None = None) -> dict[str, bytes]:
    """Return the runtime's files by the names that the page uses, downloaded if not cached.

    The package comes from npm, which knows the user's registry, or else from the public registry.
    """
    sources: dict[str, Attempt] = {
        f"npm (onnxruntime-web@{_VERSION})": _from_npm,
        _URL: partial(from_url, _URL, report=report),
    }
    archive = fetch_file(web_runtime_archive(), _SHA256, sources, report)
    names = {f"package/dist/{file}": name for name, file in _FILES.items()}
    files = {}
    with tarfile.open(archive) as package:
        # In the archive's order, since going back means to decompress it again.
        for member in package:
            if member.name in names and (file := package.extractfile(member)):
                files[names[member.name]] = file.read()
    return files


def _from_npm(fresh: Path) -> None:
    """Download the package with npm, whose file name matches ``fresh``, into that file's folder."""
    command = ["npm", "pack", f"onnxruntime-web@{_VERSION}"]
    try:
        npm = run_program(command, fresh.parent, _NPM_SECONDS)
    except (OSError, subprocess.SubprocessError) as error:
        raise SourceError(f"npm did not finish: {error}") from error
    if not fresh.is_file():
        raise SourceError(f"npm failed: {' '.join(npm.stderr.split()) or npm.returncode}")


_GPL = Path(__file__).with_name("GPL-3.0.txt")
_PAGE_AND_RUNTIME = """\
index.html, page.css, page.js, worker.js, headers.js, networks.json, .ptq4vm.sha256
  ptq4vm, Apache-2.0. Text: https://www.apache.org/licenses/LICENSE-2.0

runtime/
  ONNX Runtime, MIT, by Microsoft, with parts by others. Texts: LICENSE and ThirdPartyNotices.txt in
  runtime/, and at https://github.com/microsoft/onnxruntime
"""
_OFFICIAL_WEIGHTS = """
{files}
  Robust Video Matting, GPL-3.0, by its authors. Text: GPL-3.0.txt
  Source: https://github.com/PeterL1n/RobustVideoMatting
  Changed by ptq4vm: exported to ONNX, and quantized where the page shows bits.
"""


def license_files(official: Sequence[str]) -> dict[str, bytes]:
    """Return the license notices of a page, by their paths in its folder.

    ``official`` names the networks made from the official weights of Robust Video Matting.
    """
    notice = _PAGE_AND_RUNTIME
    # npm's package has no such files; it is built from the same source as Python's.
    package = Path(import_runtime("onnxruntime").__file__).parent
    texts = {f"runtime/{name}": package / name for name in ("LICENSE", "ThirdPartyNotices.txt")}
    if official:
        notice += _OFFICIAL_WEIGHTS.format(files=", ".join(official))
        texts[_GPL.name] = _GPL
    files = {name: text.read_bytes() for name, text in texts.items() if text.is_file()}
    return {"LICENSES.txt": notice.encode(), **files}

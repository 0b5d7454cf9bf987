"""The example of docs/service.md, as a server on this machine."""

import re
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from pathlib import Path
from wsgiref.simple_server import WSGIRequestHandler, make_server

import numpy as np
import pytest
import tiny
from networks import export_every_size

from ptq4vm.video import open_frames

PAGE = (Path(__file__).parents[2] / "docs/service.md").read_text()
EXAMPLES = [
    (Path(__file__).parents[2] / "docs/examples/service.py").read_text(),
    *re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL),
]


class Silent(WSGIRequestHandler):
    def log_message(self, *_):
        pass


@pytest.fixture
def service(tmp_path, monkeypatch):
    """Run the example; return its names and a function that posts a request."""
    tiny.save_weights(tmp_path / "tiny.safetensors")
    network = tiny.TinyMatting().eval().requires_grad_(False)
    monkeypatch.setenv("MODEL", str(export_every_size(network, tmp_path / "model.onnx")))
    names = {}
    exec(EXAMPLES[0], names)
    server = make_server("127.0.0.1", 0, names["app"], handler_class=Silent)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()

    address = f"http://127.0.0.1:{server.server_port}"

    def post(content):
        try:
            with urllib.request.urlopen(address, content) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()

    yield names, post
    server.shutdown()
    thread.join()
    server.server_close()


def test_the_example_mattes_and_tells_errors_apart(service, make_video, make_frames, tmp_path):
    names, post = service
    clip = make_video(tmp_path / "clip.mp4", make_frames(48, 64)).read_bytes()
    status, composite = post(clip)
    assert status == 200
    (tmp_path / "composite.mp4").write_bytes(composite)
    assert open_frames(tmp_path / "composite.mp4").count() == 3
    status, text = post(b"no video")
    assert status == 422
    assert b"/" not in text
    names["LONGEST"] = 0
    assert post(clip)[0] == 504
    names["LARGEST"] = 10
    assert post(clip)[0] == 413
    names |= {"LONGEST": 100, "LARGEST": 10**6, "MODEL": str(tmp_path / "none.onnx")}
    assert post(clip) == (500, b"Matting failed.")


def test_models_are_opened_for_frames_of_a_size(service, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {}
    exec(EXAMPLES[1], names)
    frame = np.zeros((48, 64, 3), np.uint8)
    _, alpha, state = names["open_model"](frame.shape[:2])(frame, None)
    assert alpha.shape == (48, 64)
    assert state


@pytest.mark.stress  # mypy reads PyTorch for it, which takes two minutes
def test_the_examples_are_typed(tmp_path):
    pytest.importorskip("mypy")
    for number, example in enumerate(EXAMPLES):
        (tmp_path / f"example{number}.py").write_text(example)
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports", "silent", tmp_path]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout

"""Tests of `ptq4vm web`: the page in Debian's chromium, with a fake camera that plays a clip."""

import functools
import json
import shutil
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import cv2
import numpy as np
import onnxruntime
import pytest
import torch
from jobs import execute
from skimage.data import astronaut

from ptq4vm.deploy.web import fetch_web_runtime, web_runtime_archive
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_model, quantize_network, quantized_layers, save_quantized
from ptq4vm.quantizers import QConfig, activation_quantizers, observing
from ptq4vm.settings.targets import find_target

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("official_weights"),
    pytest.mark.skipif(not (CHROMIUM and DRIVER), reason="needs Debian's chromium, chromedriver"),
]
HEIGHT, WIDTH = 96, 128
RECORD = """
window.recorded = [];
const Plain = Worker;
window.Worker = class extends Plain {
  constructor(file) {
    super(file);
    this.addEventListener("message", ({ data }) => {
      if (data.pha) recorded.push({ ...this.request, pha: Array.from(data.pha) });
    });
  }
  postMessage(request, transfer) {
    if (recorded.length >= 20) return;  // enough, and the page leaves the processor to others
    const { rgba, ...others } = request;
    if (rgba) this.request = { ...others, rgba: Array.from(rgba) };
    super.postMessage(request, transfer);
  }
};
"""
"""Script that records the frames sent to the page's worker, and the alphas that come back."""


def clip():
    """Return ten frames of a person who moves, RGB."""
    frame = cv2.resize(astronaut(), (WIDTH, HEIGHT), interpolation=cv2.INTER_AREA)
    return [np.roll(frame, 2 * t, 1) for t in range(10)]


@pytest.fixture(scope="module")
def camera(tmp_path_factory):
    """Write the clip as a file that chromium's fake camera plays."""
    path = tmp_path_factory.mktemp("camera") / "clip.y4m"
    with path.open("wb") as file:
        file.write(f"YUV4MPEG2 W{WIDTH} H{HEIGHT} F10:1 Ip A1:1 C420jpeg\n".encode())
        for frame in clip():
            file.write(b"FRAME\n" + cv2.cvtColor(frame, cv2.COLOR_RGB2YUV_I420).tobytes())
    return path


@pytest.fixture(scope="module")
def page(tmp_path_factory, camera):
    """Write the page of a W8A8 network that was observed on the clip."""
    try:
        if not web_runtime_archive().is_file():  # reading it takes seconds
            fetch_web_runtime()
    except PTQ4VMError as error:
        pytest.skip(f"needs onnxruntime-web: {error}")
    folder = tmp_path_factory.mktemp("web")
    qconfig = find_target("onnxruntime").fit(QConfig("W8A8", range_method="minmax"))
    network = quantize_network(load_model("rvm_mobilenetv3"), qconfig)
    src = torch.from_numpy(np.stack(clip())).permute(0, 3, 1, 2)[None] / 255
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(src)
    for layer in quantized_layers(network).values():
        layer.fix_()
    save_quantized(network, qconfig, folder / "quantized.safetensors", {})
    line = f"web {folder} --out {folder}/page --size {HEIGHT}x{WIDTH} --clip {camera}"
    assert execute(f"{line} --downsample_ratio 1 --tolerance 0.01") == 0
    return folder / "page"


class _Isolating(SimpleHTTPRequestHandler):
    """Server that sends the headers which browsers require for threads."""

    def end_headers(self):
        self.send_header("Cross-Origin-Opener-Policy", "same-origin")
        self.send_header("Cross-Origin-Embedder-Policy", "require-corp")
        super().end_headers()


@pytest.fixture(params=[SimpleHTTPRequestHandler, _Isolating], ids=["plain", "isolating"])
def url(page, request):
    handler = functools.partial(request.param, directory=page)
    with ThreadingHTTPServer(("localhost", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://localhost:{server.server_port}/"
        server.shutdown()


@pytest.fixture
def chromium(camera, tmp_path):
    webdriver = pytest.importorskip("selenium.webdriver")
    options = webdriver.ChromeOptions()
    options.binary_location = CHROMIUM
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    quiet = "headless=new no-sandbox disable-dev-shm-usage disable-gpu no-first-run disable-sync"
    quiet += " disable-background-networking disable-component-update"
    fake = "use-fake-ui-for-media-stream use-fake-device-for-media-stream"
    files = [f"user-data-dir={tmp_path}", f"use-file-for-fake-video-capture={camera}"]
    for argument in (*quiet.split(), *fake.split(), *files):
        options.add_argument(f"--{argument}")
    driver = webdriver.Chrome(options=options, service=webdriver.ChromeService(DRIVER))
    driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": RECORD})
    yield driver
    driver.quit()


def native_alphas(graph, frames):
    """Run recorded frames through ONNX Runtime, with states fed back and exact integer sums."""
    options = onnxruntime.SessionOptions()
    options.add_session_config_entry("session.x64quantprecision", "1")
    session = onnxruntime.InferenceSession(graph, options, providers=["CPUExecutionProvider"])
    alphas, states = [], {}
    for frame in frames:
        if frame["states"]:
            states = {name: np.zeros(size, np.float32) for name, size in frame["states"].items()}
        rgba = np.array(frame["rgba"], np.uint8).reshape(frame["height"], frame["width"], 4)
        src = rgba[None, ..., :3].transpose(0, 3, 1, 2).astype(np.float32) / 255
        _, pha, *after = session.run(None, {"src": src, **states})
        states = dict(zip(states, after, strict=True))
        alphas.append(pha.ravel())
    return np.stack(alphas)


@pytest.mark.stress
def test_the_camera_is_matted_as_in_onnx_runtime(chromium, url, page):
    from selenium.webdriver.support.ui import WebDriverWait

    patient = WebDriverWait(chromium, 300)
    chromium.get(url)
    boxes = patient.until(lambda page: page.find_elements("css selector", "#networks input"))
    boxes[1].click()
    chromium.find_element("id", "camera").click()
    patient.until(lambda page: page.execute_script("return recorded.length >= 20"))
    assert chromium.find_element("id", "message").text == ""
    recorded = chromium.execute_script("return recorded.slice(0, 20)")
    for network in json.loads((page / "networks.json").read_text())["networks"]:
        frames = [frame for frame in recorded if frame["network"] == network["file"]]
        assert [bool(frame["states"]) for frame in frames] == [True] + [False] * 9
        alphas = np.array([frame["pha"] for frame in frames])
        assert 0.05 < alphas.mean() < 0.95
        difference = np.abs(alphas - native_alphas(page / network["file"], frames))
        if network["name"] == "float":
            assert difference.max() < 1e-3
        else:  # amplifies single roundings, which depend on the number of threads
            assert difference.mean() < 1e-2

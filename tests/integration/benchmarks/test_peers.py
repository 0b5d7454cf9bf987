"""Tests of benchmarks/peers.py: calibration frames, and a run with ONNX Runtime."""

import importlib
import importlib.util
import json
from functools import partial

import cv2
import numpy as np
import onnx
import pytest
import torch
from jobs import flags
from transformer import PatchMatting

from ptq4vm.models import create_model, registry

HEIGHT, WIDTH = 48, 64


@pytest.fixture
def peers(script):
    return script("peers")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Write two evaluation clips of four frames: a soft disc moving over noise."""
    root = tmp_path_factory.mktemp("root")
    y, x = np.mgrid[:HEIGHT, :WIDTH]
    noise = np.random.default_rng(0)
    for clip in ("one", "two"):
        for t in range(4):
            pha = np.clip(16 - np.hypot(x - 24 - 3 * t, y - 24), 0, 1) * 255
            com = noise.integers(0, 256, (HEIGHT, WIDTH, 3))
            for kind, image in (("com", com), ("pha", pha), ("fgr", com)):
                path = root / "evaluation" / "set" / clip / kind / f"{t:04d}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                assert cv2.imwrite(str(path), image.astype(np.uint8))
    return root


def test_calibration_frames_carry_the_float_networks_state(peers, random_rvm):
    src = torch.rand(3, 3, HEIGHT, WIDTH)
    fresh = list(peers.make_feeds(random_rvm, iter([src]), settled=False))
    settled = list(peers.make_feeds(random_rvm, iter([src]), settled=True))
    assert [list(feed) for feed in fresh + settled] == [["src", "r1i", "r2i", "r3i", "r4i"]] * 6

    assert not fresh[0]["r4i"].any()
    state = random_rvm.unroll(src[None, :2]).state
    np.testing.assert_allclose(fresh[2]["r4i"], state[3], atol=1e-4)

    state = random_rvm.unroll(src[None, [2, 1, 0, 0, 1]]).state
    np.testing.assert_allclose(settled[2]["r1i"], state[0], atol=1e-4)
    np.testing.assert_array_equal(settled[2]["src"], src[2:])


@pytest.mark.slow
def test_a_run_leaves_graphs_and_metrics(peers, root, tmp_path, monkeypatch, capsys):
    # A network whose weights take more room than the graph around them.
    monkeypatch.setitem(registry._FACTORIES, "patch_matting", partial(PatchMatting, width=96))
    weights = tmp_path / "weights.pth"
    torch.manual_seed(0)
    torch.save(create_model("patch_matting").state_dict(), weights)
    # The evaluation clips are larger than the calibration frames: graphs need dynamic sizes.
    data = {"root": root, "source": "EvaluationTree", "cache_dir": tmp_path / "cache"}
    data |= {"num_sequences": 2, "seq_length": 2, "height": 32, "width": 48}
    out = tmp_path / "out"
    options = {"network": "patch_matting", "weights": weights, "peers": "[minmax,percentile]"}
    assert peers.main([*flags("data.", **data), *flags(output=out, **options)]) == 0

    results = json.loads((out / "peers.json").read_text())
    assert results["meta"]["calibration_frames"] == 4
    assert results["meta"]["graphs"] == "open height and width"
    float_row, *rows = results["rows"]
    assert float_row["bits"] == "W32A32"
    assert float_row["fidelity"]["mad"] < 1e-2
    for row in rows:
        assert row["bits"] == "W8A8"
        assert row["cost"]["size_mb"] < 0.4 * float_row["cost"]["size_mb"]
        assert 0 < row["fidelity"]["mad"] < 100
        assert row["cost"]["minutes"] > 0
        assert set(row["metrics"]) == {"mad", "mse", "grad", "conn", "dtssd"}

    assert sorted(file.name for file in out.iterdir()) == [
        "float.frames.json", "float.onnx", "minmax.frames.json", "minmax.onnx", "peers.json",
        "percentile.frames.json", "percentile.onnx",
    ]  # fmt: skip
    by_frame = json.loads((out / "minmax.frames.json").read_text())
    assert [len(clip["mad_to_float"]) for clip in by_frame.values()] == [4, 4]
    assert "ONNX Runtime, min-max" in capsys.readouterr().out


def test_a_missing_package_is_told_before_any_work(peers, tmp_path, capsys, monkeypatch):
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name: None if name == "nncf" else find_spec(name)
    )
    assert peers.main(["--data.root", str(tmp_path), "--output", str(tmp_path / "out")]) == 2
    message = capsys.readouterr().err
    assert "nncf" in message
    assert ".[peers]" in message
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("reader", "expected"), [("MatMul", True), ("Mul", False)])
def test_a_softmax_alone_makes_no_transformer(peers, reader, expected):
    nodes = f"a = MatMul(x, x) b = Softmax(a) c = Identity(b) y = {reader}(c, x)"
    graph = onnx.parser.parse_graph(f"g (float[2, 2] x) => (float[2, 2] y) {{ {nodes} }}")
    assert peers._is_transformer(onnx.helper.make_model(graph)) == expected

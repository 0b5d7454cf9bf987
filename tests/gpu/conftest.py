"""Tests on real CUDA, which are skipped without it. Some also run on a pretended GPU."""

import pytest
import torch
from pretend_device import pretend_gpus


@pytest.fixture
def _real_gpu():
    if not torch.cuda.is_available():
        pytest.skip("needs a GPU")


@pytest.fixture(params=["real", pytest.param("pretended", marks=pytest.mark.slow)])
def replays(request, monkeypatch):
    """Run a test on a GPU; return a list that gets an entry for each replay of a graph."""
    if request.param == "real":
        request.getfixturevalue("_real_gpu")
    replayed = []
    with pretend_gpus() if request.param == "pretended" else monkeypatch.context():
        graph = torch.cuda.CUDAGraph
        replay = graph.replay
        monkeypatch.setattr(graph, "replay", lambda self: replayed.append(replay(self)))
        yield replayed

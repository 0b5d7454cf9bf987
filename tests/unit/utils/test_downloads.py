import threading
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from ptq4vm.utils import downloads
from ptq4vm.utils.downloads import GoneError, SourceError, from_url

NOW = 1_800_000_000


@pytest.fixture
def server(monkeypatch):
    """A server on this machine. It sends its `refusals`, (status, Retry-After), then a file."""
    state = SimpleNamespace(refusals=[], pauses=[])

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, header = state.refusals.pop(0) if state.refusals else (200, "")
            self.send_response(status)
            self.send_header("Retry-After", header)
            self.end_headers()
            self.wfile.write(b"content")

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    clock = SimpleNamespace(sleep=state.pauses.append, time=lambda: NOW)
    monkeypatch.setattr(downloads, "time", clock)
    with HTTPServer(("127.0.0.1", 0), Handler) as running:
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        state.url = f"http://127.0.0.1:{running.server_port}/file"
        yield state
        running.shutdown()


@pytest.mark.parametrize(
    ("header", "pause"),
    [("6", 6), (formatdate(NOW + 40, usegmt=True), 40), (formatdate(0), 1), ("soon", 1), ("", 1)],
)
def test_a_download_waits_as_the_server_asks(server, tmp_path, header, pause):
    server.refusals = [(429, header)]
    from_url(server.url, tmp_path / "file")
    assert server.pauses == [pause]
    assert (tmp_path / "file").read_bytes() == b"content"


def test_a_download_does_not_wait_for_hours(server, tmp_path):
    server.refusals = [(503, "7200")]
    with pytest.raises(SourceError, match="7200 s"):
        from_url(server.url, tmp_path / "file")
    assert server.pauses == []


@pytest.mark.parametrize("status", [404, 410, 451])
def test_a_file_that_is_gone_is_not_asked_for_again(server, tmp_path, status):
    server.refusals = [(status, "")]
    with pytest.raises(GoneError):
        from_url(server.url, tmp_path / "file")
    assert server.pauses == []

"""A stand-in for W&B's server on this machine, which notes what runs send."""

import gzip
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_PROJECT = {"id": "project", "name": "ptq4vm", "entity": {"id": "team", "name": "team"}}

_ARTIFACT = {
    "id": "model", "artifactSequence": {"name": "model", "project": None}, "versionIndex": 0,
    "artifactType": {"name": "model"}, "description": None, "metadata": "{}", "tags": [],
    "ttlDurationSeconds": 0, "ttlIsInherited": True, "historyStep": None, "state": "COMMITTED",
    "size": 1, "digest": "0", "commitHash": "0", "fileCount": 1, "createdAt": "", "updatedAt": "",
}  # fmt: skip


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        request = json.loads(body or "{}")
        if self.path.endswith("file_stream"):
            self._note_summary(request)
            self._answer({"exitcode": None, "limits": {}})
        else:
            self._answer({"data": self._query(request["query"], request.get("variables") or {})})

    def _note_summary(self, request):
        run = self.server.runs[self.path.split("/")[-2]]
        for line in request.get("files", {}).get("wandb-summary.json", {}).get("content", ()):
            run["summary"] |= json.loads(line)

    def _query(self, query, variables):
        if "upsertBucket" in query:
            name = variables.get("name") or variables["id"]
            run = self.server.runs.setdefault(name, {"sweep": None, "config": {}, "summary": {}})
            run["sweep"] = variables.get("sweep") or run["sweep"]
            run["config"] |= json.loads(variables.get("config") or "{}")
            bucket = {"id": name, "name": name, "displayName": name, "project": _PROJECT}
            return {"upsertBucket": {"bucket": bucket}}
        if "createArtifact(" in query:  # as if the server had its files already
            artifact = {"id": "model", "state": "COMMITTED", "artifactSequence": {}}
            self.server.artifacts.append(variables["input"])
            return {"createArtifact": {"artifact": artifact}}
        if "query ArtifactByID" in query:
            return {"artifact": _ARTIFACT}
        if "useArtifact(" in query:
            used = variables["input"]
            self.server.runs[used["runName"]].setdefault("inputs", []).append(used["artifactID"])
            artifact = {"id": "model", "state": "COMMITTED"}
            return {"useArtifact": {"artifact": artifact}}
        if "createRunFiles" in query:  # without an address to upload them to
            return {"createRunFiles": {"runID": variables["run"], "uploadHeaders": [], "files": []}}
        if "viewer" in query:
            return {"viewer": {"id": "user", "entity": "team", "username": "user", "flags": "{}"}}
        return {"project": None}

    def _answer(self, content):
        body = json.dumps(content).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def wandb_server(artifacts=None):
    """Serve on loopback; yield the variables that lead W&B there, and the runs by their IDs.

    The list ``artifacts`` receives the requests that create one.
    """
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.runs, server.artifacts = {}, [] if artifacts is None else artifacts
        threading.Thread(target=server.serve_forever, daemon=True).start()
        variables = {
            "WANDB_BASE_URL": f"http://127.0.0.1:{server.server_port}",
            "WANDB_API_KEY": "0" * 40,
            "WANDB_ERROR_REPORTING": "false",
        }
        try:
            yield variables, server.runs
        finally:
            server.shutdown()

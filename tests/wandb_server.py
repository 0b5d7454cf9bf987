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
        self.server.sent.append(body)
        request = json.loads(body or "{}")
        if self.path.endswith("file_stream"):
            self._note_summary(request)
            self._answer({"exitcode": None, "limits": {}})
        else:
            self._answer({"data": self._query(request["query"], request.get("variables") or {})})

    def do_PUT(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.sent.append(body)
        self._answer({})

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
        upload = {"uploadUrl": f"http://127.0.0.1:{self.server.server_port}/", "uploadHeaders": []}
        if "createArtifact(" in query:
            artifact = {"id": "model", "state": "PENDING", "artifactSequence": {}}
            self.server.artifacts.append(variables["input"])
            return {"createArtifact": {"artifact": artifact}}
        if "createArtifactManifest(" in query:
            manifest = {"id": "manifest", "file": {"id": "file", **upload}}
            return {"createArtifactManifest": {"artifactManifest": manifest}}
        if "createArtifactFiles(" in query:
            node = {**upload, "artifact": {"id": "model"}}
            edges = [{"node": node} for _ in variables["input"]["artifactFiles"]]
            return {"createArtifactFiles": {"files": {"edges": edges}}}
        if "commitArtifact(" in query:
            return {"commitArtifact": {"artifact": {"id": "model", "digest": "0"}}}
        if "query ArtifactMembershipByName" in query:
            return {"project": {"artifactCollectionMembership": self._find(variables["name"])}}
        if "query ArtifactByID" in query:
            return {"artifact": _ARTIFACT}
        if "useArtifact(" in query:
            used = variables.get("input", variables)
            self.server.runs[used["runName"]].setdefault("inputs", []).append(used["artifactID"])
            artifact = {"id": "model", "state": "COMMITTED"}
            return {"useArtifact": {"artifact": artifact}}
        if "createRunFiles" in query:
            files = [{"name": name, **upload} for name in variables["files"]]
            created = {"runID": variables["run"], "uploadHeaders": [], "files": files}
            return {"createRunFiles": created}
        if "viewer" in query:
            return {"viewer": {"id": "user", "entity": "team", "username": "user", "flags": "{}"}}
        return {"project": None}

    def _find(self, version):
        name, alias = version.split(":")
        wanted = {"artifactCollectionName": name, "alias": alias}
        if not any(wanted in artifact["aliases"] for artifact in self.server.artifacts):
            return None
        project = {**_PROJECT, "internalId": "project"}
        collection = {
            "__typename": "ArtifactSequence",
            "id": name,
            "name": name,
            "project": project,
        }
        return {
            "__typename": "ArtifactCollectionMembership", "id": "member", "versionIndex": 0,
            "aliases": [], "artifactCollection": collection, "artifact": _ARTIFACT, "createdAt": "",
        }  # fmt: skip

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
def wandb_server(artifacts=None, sent=None):
    """Serve on loopback; yield the variables that lead W&B there, and the runs by their IDs.

    The list ``artifacts`` receives the requests that create one, and ``sent`` every body.
    """
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.runs, server.artifacts = {}, [] if artifacts is None else artifacts
        server.sent = [] if sent is None else sent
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

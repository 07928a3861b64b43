"""A stand-in for the Hugging Face hub that serves the commits of one model to the real client."""

import hashlib
import json
import re
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

NAME = "acme/model"


class ModelHub(ThreadingHTTPServer):
    """Each commit is a directory, and the newest is `main`."""

    def __init__(self, root: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.root = root
        self.commits: list[Path] = []
        self.requested: set[str] = set()
        """The names of the files that a client has asked for."""

    def add_commit(self) -> Path:
        """Return the empty directory of a new commit, whose hash is its name."""
        folder = self.root / f"{len(self.commits) + 1:040x}"
        folder.mkdir(parents=True)
        self.commits.append(folder)
        return folder


class _Handler(BaseHTTPRequestHandler):
    server: ModelHub

    def do_GET(self) -> None:
        commit = re.search("[0-9a-f]{40}", self.path)
        folder = self.server.root / commit[0] if commit else self.server.commits[-1]
        if "/resolve/" in self.path:
            name = self.path.rpartition("/")[2]
            self.server.requested.add(name)
            body = (folder / name).read_bytes()
        elif "/tree/" in self.path:
            body = json.dumps([_describe(path) for path in folder.iterdir()]).encode()
        else:
            files = [{"rfilename": path.name} for path in folder.iterdir()]
            body = json.dumps({"id": NAME, "sha": folder.name, "siblings": files}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", hashlib.sha1(body).hexdigest())
        self.send_header("X-Repo-Commit", folder.name)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        """Suppress the request log."""


def _describe(path: Path) -> dict[str, object]:
    data = path.read_bytes()
    oid = hashlib.sha1(data).hexdigest()
    return {"type": "file", "path": path.name, "size": len(data), "oid": oid}

"""A stand-in for the Hugging Face hub that serves one dataset, `org/chats`, from a directory."""

import hashlib
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

_COMMIT = "c0ffee" + "0" * 34


@contextmanager
def serve_dataset(root: Path) -> Iterator[str]:  # noqa: C901 - the routes of a server
    """Yield the value for HF_ENDPOINT."""

    def describe(path: Path) -> dict[str, Any]:
        kind = "directory" if path.is_dir() else "file"
        name = path.relative_to(root).as_posix()
        oid = hashlib.sha1(name.encode()).hexdigest()
        return {"type": kind, "path": name, "size": path.stat().st_size, "oid": oid}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            path = unquote(url.path)
            if re.fullmatch(r"/api/datasets/org/chats(/revision/\w+)?", path):
                files = [{"rfilename": describe(p)["path"]} for p in root.rglob("*") if p.is_file()]
                self._send_json({"id": "org/chats", "sha": _COMMIT, "siblings": files})
            elif found := re.fullmatch(r"/api/datasets/org/chats/tree/\w+/?(.*)", path):
                is_deep = parse_qs(url.query).get("recursive", [""])[0].lower() == "true"
                if (folder := root / found[1]).is_dir():
                    self._send_json([describe(p) for p in folder.glob("**/*" if is_deep else "*")])
                else:
                    self._refuse("EntryNotFound")
            elif found := re.fullmatch(r"/datasets/org/chats/resolve/\w+/(.*)", path):
                if (file := root / found[1]).is_file():
                    self._send_file(file.read_bytes())
                else:
                    self._refuse("EntryNotFound")
            else:
                self._refuse("RepoNotFound")

        do_HEAD = do_GET  # noqa: N815

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            paths = (root / name for name in parse_qs(body).get("paths", []))
            self._send_json([describe(path) for path in paths if path.exists()])

        def _send_file(self, data: bytes) -> None:
            headers = {"X-Repo-Commit": _COMMIT, "ETag": hashlib.sha1(data).hexdigest()}
            if wanted := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
                self._send(206, data[int(wanted[1]) : int(wanted[2] or len(data)) + 1], headers)
            else:
                self._send(200, data, headers)

        def _send_json(self, value: Any) -> None:
            self._send(200, json.dumps(value).encode(), {})

        def _refuse(self, code: str) -> None:
            self._send(404, b"{}", {"X-Error-Code": code})

        def _send(self, status: int, body: bytes, headers: dict[str, str]) -> None:
            self.send_response(status)
            for name, value in {"Content-Length": str(len(body)), **headers}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()

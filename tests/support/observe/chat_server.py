"""An HTTP server in the place of a chat's incoming webhook."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue
from typing import Any

SECRET = "s3cr3t-t0ken"
HANG = 0
"""In place of a status: the server never answers."""


@dataclass
class Chat:
    """The webhook's URL, and the headers and the body of each request."""

    url: str = ""
    requests: SimpleQueue[tuple[dict[str, str], dict[str, Any]]] = field(
        default_factory=SimpleQueue
    )

    def read(self) -> dict[str, Any]:
        """Wait for the next request, and return its body."""
        return self.requests.get(timeout=60)[1]

    def read_texts(self) -> list[str]:
        """Return the texts of the requests that have arrived, without waiting."""
        return [self.read()["text"] for _ in range(self.requests.qsize())]


def find_secret(folder: Path) -> list[Path]:
    """Return the files in a directory that contain the secret part of the webhook's URL."""
    files = (path for path in folder.rglob("*") if path.is_file())
    return [path for path in files if SECRET.encode() in path.read_bytes()]


@contextmanager
def serve_chat(*statuses: int, ip: str = "127.0.0.1") -> Iterator[Chat]:
    """Answer the first requests with these statuses, and all later ones with Discord's 204."""
    chat = Chat()
    pending = iter(statuses)
    closing = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status = next(pending, 204)
            chat.requests.put((dict(self.headers), body))
            if status == HANG:
                closing.wait()
                return
            self.send_response(status, f"a reason that quotes {self.path}")
            self.send_header("Location", "/")
            self.end_headers()

        def do_GET(self) -> None:
            """Slack redirects an invalid URL to its home page."""
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer((ip, 0), Handler) as server:
        chat.url = f"http://{ip}:{server.server_port}/api/webhooks/1/{SECRET}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield chat
        finally:
            closing.set()
            server.shutdown()

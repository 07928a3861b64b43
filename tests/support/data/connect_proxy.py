"""An HTTP proxy on a real socket, which supports CONNECT and asks for a password."""

import select
import socket
import threading
from base64 import b64encode
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class ConnectProxy:
    """Tunnels each `HOST:PORT` in `routes` to a local server, and records every target."""

    def __init__(self, login: str) -> None:
        self.routes: dict[str, str] = {}
        self.asked: list[str] = []
        expected = f"Basic {b64encode(login.encode()).decode()}"
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            def do_CONNECT(self) -> None:
                proxy.asked.append(self.path)
                if self.headers["Proxy-Authorization"] != expected:
                    self.send_error(407)
                elif self.path not in proxy.routes:
                    self.send_error(502)
                else:
                    host, port = proxy.routes[self.path].split(":")
                    with socket.create_connection((host, int(port))) as server:
                        self.send_response(200)
                        self.end_headers()
                        _splice(self.connection, server)

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.host = f"127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


def _splice(client: socket.socket, server: socket.socket) -> None:
    other = {client: server, server: client}
    with suppress(ConnectionError):
        while True:
            for source in select.select(list(other), [], [])[0]:
                data = source.recv(1 << 16)
                if not data:
                    return
                other[source].sendall(data)

"""Tunnels through the operator's HTTP proxy, which HTTPS_PROXY and NO_PROXY select.

The proxy's URL may hold a password, so no message here quotes any part of it.
"""

import http.client
import socket
from base64 import b64encode
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import getproxies_environment, proxy_bypass

from psyche_p2p.common.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy that supports CONNECT (RFC 9110, section 9.3.6)."""

    host: str
    port: int
    login: bytes | None = field(repr=False)
    """The user and the password, joined by a colon."""

    def open_tunnel(self, target: tuple[str, int], timeout_s: float) -> socket.socket:
        """Connect to a host and port. Raises OSError, whose message blames the proxy."""
        host, port = target
        authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        request = f"CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n"
        if self.login is not None:
            request += f"Proxy-Authorization: Basic {b64encode(self.login).decode()}\r\n"
        with ExitStack() as undo:
            try:
                tunnel = socket.create_connection((self.host, self.port), timeout_s)
                undo.callback(tunnel.close)
                tunnel.sendall(f"{request}\r\n".encode())
                # Its buffer swallows no byte of the tunnel, since in TLS the client speaks first.
                with closing(http.client.HTTPResponse(tunnel, method="CONNECT")) as response:
                    response.begin()
            except OSError as error:
                raise OSError(f"the proxy in HTTPS_PROXY fails: {error}") from error
            except http.client.HTTPException:
                raise OSError("the proxy in HTTPS_PROXY does not speak HTTP") from None
            if response.status != http.client.OK:
                raise OSError(f"the proxy in HTTPS_PROXY answers with status {response.status}")
            undo.pop_all()
        return tunnel


def find_proxy(url: str) -> Proxy | None:
    """Return the proxy for an HTTPS URL, if it has one. Raises ConfigError if that is malformed."""
    setting = getproxies_environment().get("https")
    if setting is None or urlsplit(url).scheme != "https":
        return None
    if proxy_bypass(urlsplit(url).netloc.rpartition("@")[2]):
        return None
    with suppress(ValueError):  # its message may quote the password
        parts = urlsplit(setting)
        # After an unescaped /, ? or # in the password, the user's name would pass for the host.
        has_rest = parts.path not in ("", "/") or parts.query or parts.fragment
        if parts.scheme == "http" and parts.hostname and not has_rest:
            login = None
            if parts.username is not None:
                login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            return Proxy(parts.hostname, parts.port or http.client.HTTP_PORT, login)
    raise ConfigError(
        "HTTPS_PROXY does not have the form http://[USER:PASSWORD@]HOST[:PORT]",
        "correct or unset it, and percent-encode the password's punctuation",
    )

"""The hosts that a download may connect to: the defence against server-side request forgery.

A run's configuration and a server's redirects are untrusted input. A download connects only to the
hosts of the URLs that it started from, which the operator was shown, and only to their globally
routable addresses. The operator lifts both limits for one host with `--allow-host`.

Names are resolved here and the socket connects to the address that was checked, so neither DNS
rebinding nor an unusual spelling of an address gets past the check. A proxy is asked for that
address too. It resolves only names that a run cannot choose: the Hub's, and the allowed hosts.
"""

import os
import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from urllib.parse import urlsplit

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.data.proxy import find_proxy

HUB = "https://huggingface.co"
_DEFAULT_PORTS = {"http": 80, "https": 443}
_CDN_DOMAINS = ("huggingface.co", "hf.co")
"""The domains to whose changing subdomains the Hub and its mirrors redirect their downloads."""
_PLAIN_NAME = re.compile(r"[a-z0-9.-]+")
_GLOBAL_UNICAST = IPv6Network("2000::/3")
_NAT64 = IPv6Network("64:ff9b::/96")


class HostRefused(Exception):
    """The policy forbids a connection. The message names the option that would allow it."""


@dataclass(frozen=True, slots=True)
class HostPolicy:
    """The hosts that a download may contact, as `name`, or `name:port` for a non-default port."""

    public: tuple[str, ...]
    """The hosts that the run names. They are reachable at global addresses only."""
    allowed: tuple[str, ...]
    """The hosts that the operator names with --allow-host. They are reachable at any address."""
    cdn_domains: tuple[str, ...] = ()
    """The domains to whose subdomains a public host may redirect, over HTTPS."""

    @classmethod
    def for_urls(
        cls, urls: Iterable[str], allowed: Iterable[str] = (), *, has_hub: bool = False
    ) -> HostPolicy:
        """Return the policy for downloads that start from these URLs.

        `has_hub` says that one of them is on the Hub, or on the mirror that the operator uses.
        """
        public = tuple(sorted({host_of(url) for url in urls}))
        has_cdn = has_hub or host_of(HUB) in public
        return cls(public, tuple(allowed), _CDN_DOMAINS if has_cdn else ())

    @classmethod
    def trusting(cls, url: str) -> HostPolicy:
        """Return the policy for a server that the run did not choose, like the peer's own."""
        return cls((), (host_of(url),))

    def permits(self, url: str) -> bool:
        """Return True if the URL's host is listed. Its addresses are checked by `connect`."""
        host = host_of(url)
        is_cdn = any(host.endswith(f".{domain}") for domain in self.cdn_domains)
        return host in self.public + self.allowed or (is_cdn and urlsplit(url).scheme == "https")

    def connect(self, url: str, timeout_s: float) -> socket.socket:
        """Open a TCP connection to the URL's host, through the operator's proxy if there is one.

        Raises:
            ConfigError: HTTPS_PROXY is malformed.
            HostRefused: The host is not listed, or resolves to an address that is not global.
            OSError: The name does not resolve, or no address accepts the connection.
        """
        parts = urlsplit(url)
        host = host_of(url)
        remedy = f"if you trust it, add --allow-host {host}"
        if not self.permits(url):
            raise HostRefused(f"it redirects to a host that is not in the run file: {remedy}")
        port = parts.port or _DEFAULT_PORTS[parts.scheme]
        proxy = find_proxy(url)
        # Behind a proxy, a machine often has no DNS for the internet.
        if proxy is not None and (host in self.allowed or _is_hub(host)):
            return proxy.open_tunnel((parts.hostname or "", port), timeout_s)
        try:
            resolved = socket.getaddrinfo(parts.hostname, port, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            if proxy is None:
                raise
            raise OSError(f"only the proxy may know this name: {remedy}") from error
        addresses = [str(sockaddr[0]) for *_, sockaddr in resolved]
        for address in addresses:
            if host not in self.allowed and not is_global(address):
                raise HostRefused(f"{address} is not a public address: {remedy}")
        # The addresses share the time, and the Hub has a dozen. They are sorted by family, so the
        # two at each end include both IPv6 and IPv4.
        del addresses[2:-2]
        each_s = timeout_s / len(addresses)
        dial = socket.create_connection if proxy is None else proxy.open_tunnel
        for address in addresses[:-1]:  # only the last address's error is raised
            with suppress(OSError):
                return dial((address, port), each_s)
        return dial((addresses[-1], port), each_s)


def _is_hub(host: str) -> bool:
    """Return True for a name in the Hub's domains, at the default port."""
    # A proxy might read `10.0.0.1\.hf.co` or `10.0.0.1%00.hf.co` as an address.
    is_plain = _PLAIN_NAME.fullmatch(host) is not None
    return is_plain and any(f".{host}".endswith(f".{domain}") for domain in _CDN_DOMAINS)


def find_hub(allowed: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """Return the URL of the Hugging Face Hub that the environment selects, and the allowed hosts.

    The host of HF_ENDPOINT is the operator's own choice, so it joins those that are `allowed`.
    """
    endpoint = os.environ.get("HF_ENDPOINT", "").rstrip("/")
    if not endpoint:
        return HUB, allowed
    if endpoint.startswith(("http://", "https://")):
        with suppress(ValueError):
            return endpoint, (*allowed, host_of(endpoint))
    raise ConfigError(f"HF_ENDPOINT={endpoint!r} is not an HTTP URL", "correct or unset it")


def host_of(url: str) -> str:
    """Return the host of a URL as a policy lists it. Raises ValueError for a malformed one."""
    parts = urlsplit(url)
    name = parts.hostname or ""
    if not (name and name.isascii() and name.isprintable()):
        raise ValueError("the URL has no valid host")
    host = f"[{name}]" if ":" in name else name
    is_default = parts.port in (None, _DEFAULT_PORTS.get(parts.scheme))
    return host if is_default else f"{host}:{parts.port}"


def is_global(address: str) -> bool:
    """Return True for a globally routable unicast address.

    An IPv6 address that embeds an IPv4 address (mapped, 6to4, NAT64) is judged by the embedded one.
    """
    ip = ip_address(address)
    if isinstance(ip, IPv6Address):
        translated = IPv4Address(ip.packed[-4:]) if ip in _NAT64 else None
        embedded = ip.ipv4_mapped or ip.sixtofour or translated
        if embedded is None:
            return ip in _GLOBAL_UNICAST and ip.is_global
        ip = embedded
    return ip.is_global and not ip.is_multicast

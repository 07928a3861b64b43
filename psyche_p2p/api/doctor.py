"""Diagnosis of a machine and its connections, each problem with its remedy."""

import asyncio
import os
import shutil
import subprocess
import sysconfig
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from psyche_p2p import __version__
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.common.text import make_printable
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.config import RunConfig
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.data.hosts import HUB, host_of
from psyche_p2p.data.load import Downloads, list_places, probe_hub, probe_mirror
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.launch import SCOPED_ABI, UNIX_SOCKET_ABI, find_landlock_abi
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.port_mapping import find_gateway
from psyche_p2p.net.streams.paths import Paths
from psyche_p2p.net.streams.stream import STREAM_ERRORS
from psyche_p2p.node.blocks.light_client import visit
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.joining.invite_code import addresses_of, parse_invite_code
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.disk import measure_free_bytes, require_disk, show_bytes
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.training.devices.health import require_sound_device
from psyche_p2p.training.devices.memory import available_bytes, choose_helper, choose_placement
from psyche_p2p.training.devices.select import choose_device, describe_driver, find_device_problem
from psyche_p2p.training.ipc.formats import require_possible_size
from psyche_p2p.wire.messages import InviteCode
from psyche_p2p.wire.requests import Service

_LOW_BYTES = 2e9
_MAX_PEERS = 12
_MAX_MIRRORS = 4
_PEER_TIMEOUT_S = 20.0
_FORWARD = "for direct paths enable UPnP, or forward one port (docs/how-to/connect.md)"
_INSTALL_COMPILER = "install gcc and Python's headers, as with: sudo apt install gcc python3-dev"


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the diagnosis. It is a problem if it has a remedy."""

    subject: str
    detail: str
    remedy: str | None = None


def examine_machine(home: Path) -> Iterator[Finding]:
    """Check the software, the device, its memory, the disk that holds `home`, and Landlock."""
    yield Finding("version", f"{__version__}, protocol {PROTOCOL_VERSION}")
    device = choose_device("auto")
    yield Finding("device", describe_driver(device), find_device_problem("auto", device))
    if device.type == "cuda":  # no other device compiles by default
        yield examine_compiler()
    memory = available_bytes(device)
    remedy = "close other programs, or train with LoRA" if memory < _LOW_BYTES else None
    yield Finding("memory", f"{memory / 1e9:.1f} GB free on {device}", remedy)
    disk = measure_free_bytes(home)
    remedy = "free some space, or choose another --home" if disk < _LOW_BYTES else None
    yield Finding("disk", f"{disk / 1e9:.1f} GB free for {home}", remedy)
    try:
        open_home(home)
    except PsycheError as error:
        yield Finding("home", error.cause, error.remedy)
    yield describe_sandbox(find_landlock_abi())


def describe_sandbox(abi: int | None) -> Finding:
    """Say how far this version of Landlock confines the libp2p daemon. A peer works without it."""
    if abi is None:
        return Finding("sandbox", "none: without Landlock, the libp2p daemon can read your files")
    detail = f"Landlock {abi} keeps the libp2p daemon from your files and programs"
    if abi < SCOPED_ABI:
        detail += ", but not from signaling processes, or from Unix sockets such as D-Bus"
    elif abi < UNIX_SOCKET_ABI:
        detail += ", but not from Unix sockets such as D-Bus"
    else:
        detail += ", and from other processes' Unix sockets"
    return Finding("sandbox", detail)


def examine_compiler() -> Finding:
    """Check that Triton can build its Python extensions, which torch.compile needs on a GPU."""
    compiler = os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")  # as in Triton
    cost = "so torch.compile fails and training is slower"
    if compiler is None or shutil.which(compiler) is None:
        return Finding("compiler", f"{compiler or 'gcc'} is missing, {cost}", _INSTALL_COMPILER)
    command = [compiler, f"-I{sysconfig.get_path('include')}", "-fsyntax-only", "-x", "c", "-"]
    result = subprocess.run(command, input=b"#include <Python.h>", capture_output=True, check=False)
    if result.returncode:
        return Finding("compiler", f"{compiler} cannot compile Python.h, {cost}", _INSTALL_COMPILER)
    return Finding("compiler", f"{compiler} and Python's headers, for torch.compile")


async def examine_upnp() -> Finding:
    """Check whether the router would forward a port. A peer works without that."""
    try:
        gateway = await find_gateway()
    except PsycheError as error:
        return Finding(
            "router",
            f"{error.cause}. Without a forwarded port, this peer cannot relay for peers behind NAT",
        )
    return Finding("router", f"it offers {gateway.name}; its address is {gateway.outside}")


async def examine_network(code: str, options: PeerOptions) -> AsyncIterator[Finding]:
    """Check the clock, the NAT, the paths to a run's peers, and what the run needs here."""
    async with AsyncExitStack() as stack:
        try:
            invited = parse_invite_code(code)
            config = DaemonConfig(Identity.generate(), is_private=True)
            daemon = await stack.enter_async_context(Daemon(config))
            discovery = await stack.enter_async_context(Discovery(daemon, addresses_of(invited)))
            peers = await discovery.lookup(invited.run_id)
        except PsycheError as error:
            yield Finding("network", error.cause, error.remedy or "ask for a new invite code")
            return
        if discovery.clock_offset_s is not None:
            yield Finding("clock", f"{abs(discovery.clock_offset_s):.1f} s from the other peers'")
        yield await _examine_nat(discovery.paths)
        if not peers:
            yield Finding("run", "none of its peers is online", "ask its owner to start one")
            return
        for finding in await examine_run(invited, options):
            yield finding
        for peer in sorted(peers)[:_MAX_PEERS]:
            yield await _examine_path(discovery.paths, peer)


async def examine_run(invited: InviteCode, options: PeerOptions) -> list[Finding]:
    """Check the memory, the disk and the data's servers for a trainer of a run."""
    try:
        async with visit(addresses_of(invited), invited.run_id.hex(), SystemHost()) as client:
            config = client.config
        require_possible_size(config.model)
    except PsycheError as error:
        return [Finding("work", error.cause, error.remedy)]
    data = await asyncio.to_thread(list, examine_data(config, options))
    return [_examine_work(config), _examine_disk(config, options), *data]


def _examine_work(config: RunConfig) -> Finding:
    """Say what a peer would train in a run, with the memory that is free now."""
    device = choose_device("auto")
    try:
        require_sound_device(device, config.model.vocab_size)
        if config.model.lora.rank:
            choose_placement(config, device)  # raises if nothing fits
            return Finding("work", "this machine would train the LoRA adapters")
        _, choice = choose_helper(config, device)
    except PsycheError as error:
        return Finding("work", error.cause, error.remedy)
    return Finding("work", f"this machine would train {choice}")


def _examine_disk(config: RunConfig, options: PeerOptions) -> Finding:
    try:
        footprint = compute_footprint(config, options)
        needed = show_bytes(require_disk(config, options, footprint))
    except PsycheError as error:
        return Finding("run's disk", error.cause, error.remedy)
    bound = show_bytes(footprint.disk_bytes)
    return Finding("run's disk", f"the run needs {needed}, and uses up to {bound} if that is free")


def examine_data(config: RunConfig, options: PeerOptions) -> Iterator[Finding]:
    """Download a few bytes from each server of a run's data, within a trainer's host policy."""
    downloads = Downloads(allowed_hosts=options.allowed_hosts, hub=options.hub, waits_for_hub=False)
    if config.data.hub.files:
        yield _probe(options.hub or HUB, partial(probe_hub, config.data.hub, downloads))
    mirrors = [url for place in list_places(config.data) for url in place.mirrors]
    for url in mirrors[:_MAX_MIRRORS]:
        yield _probe(url, partial(probe_mirror, url, downloads))


def _probe(url: str, request: Callable[[], None]) -> Finding:
    try:
        request()
    except PsycheError as error:
        return Finding("data", make_printable(error.cause), error.remedy)
    return Finding("data", f"{host_of(url)} serves the run's data")


async def _examine_nat(paths: Paths) -> Finding:
    await paths.own.dial_back(list(await paths.host.refresh()))
    return describe_nat(paths.own.observed, paths.host.daemon.addresses())


def describe_nat(observed: Multiaddr | None, own: tuple[Multiaddr, ...]) -> Finding:
    """Classify the NAT by comparing `observed`, as a peer sees us, with our `own` addresses."""
    if observed is None or not observed.is_public:
        return Finding("NAT", "unknown: no peer sees this machine from the internet")
    if any(address.ip == observed.ip for address in own):
        return Finding("NAT", f"none; the address is {observed.host}")
    if not observed.is_quic:
        return Finding("NAT", "UDP is blocked, so hole punching fails", _FORWARD)
    if observed.port != own[0].port:
        return Finding("NAT", "it changes ports (symmetric), so hole punching may fail", _FORWARD)
    return Finding("NAT", f"port-preserving, seen as {observed.host}; hole punching works")


async def _examine_path(paths: Paths, peer: PeerId) -> Finding:
    subject = f"peer {short_id(peer)}"
    with suppress(*STREAM_ERRORS, asyncio.TimeoutError):
        return Finding(subject, await asyncio.wait_for(_measure(paths, peer), _PEER_TIMEOUT_S))
    return Finding(subject, "unreachable", "if it is still running, run this command there too")


async def _measure(paths: Paths, peer: PeerId) -> str:
    """Describe the path to a peer. If it is relayed, only the part up to the hub is measured."""
    kind = "direct"
    end = peer
    if not await paths.connect(peer):
        # Opening any stream settles which hub relays to this peer.
        stream = await paths.open(peer, Service.JOINERS)
        hub = paths.describe()[peer].hub
        stream.close()
        if hub:
            kind = f"relayed; to its relay {short_id(hub)}"
            end = hub
    round_trip_s, bytes_per_s = await paths.measure(end)
    return f"{kind}: {1000 * round_trip_s:.0f} ms, at least {8e-6 * bytes_per_s:.1f} Mbit/s"

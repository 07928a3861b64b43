"""Finding an owner's later run in the network, and moving a peer's options and files to it."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path

from psyche_p2p.config import RunConfig, canonical_bytes, run_id
from psyche_p2p.consensus import compute_slowdown
from psyche_p2p.errors import ConfigError, PsycheError, Unavailable, VersionError
from psyche_p2p.files import write_atomically
from psyche_p2p.identity import Identity
from psyche_p2p.ids import PeerId, RunId, Tier
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.network import Network
from psyche_p2p.net.transport.auth import MemberTrust
from psyche_p2p.node.following import Following
from psyche_p2p.node.founding import is_successor, read_successor
from psyche_p2p.node.host import Host
from psyche_p2p.node.network.find_run import STRAGGLER_S, describe
from psyche_p2p.node.network.invite_code import addresses_of, parse_invite_code
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.options import PeerOptions, read_options
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home import Home, RunFolder

Wanted = Callable[[RunConfig], bool]
_LOOK_S, _VISIT_S = 5.0, 60.0
_EXAMINED_AT_ONCE = 8
"""Listings are free to forge."""
_log = get_logger(__name__)


class Superseded(Unavailable):
    """The owner has announced a later run, to which this peer moves."""

    def __init__(
        self, earlier: RunConfig, later: RunConfig, addresses: tuple[Multiaddr, ...] = ()
    ) -> None:
        verb = "continued" if is_successor(later, earlier) else "followed"
        super().__init__(f"run {earlier.run.name} is {verb} by {run_id(later).hex()[:16]}")
        self.earlier = earlier
        self.later = later
        self.addresses = addresses
        """Where the later run was found, if not in the earlier run's network."""


async def find_later_run(network: Network, host: Host, me: PeerId, wants: Wanted) -> RunConfig:
    """Watch the network's runs until some are wanted, and return the one announced last."""
    unwanted: set[RunId] = set()
    while True:
        found, peers = [], 0
        with suppress(PsycheError):
            runs = await network.discovery.find_runs()
            listed, peers = {run.run_id for run in runs}, sum(run.peers for run in runs)
            unwanted &= listed
            new = sorted(listed - unwanted)
            for run in host.entropy.sample(new, min(len(new), _EXAMINED_AT_ONCE)):
                try:
                    config = await _fetch_config(network, host, me, run)
                except VersionError:
                    unwanted.add(run)
                    continue
                if config is not None and wants(config):
                    found.append(config)
                elif config is not None:
                    unwanted.add(run)
        if found:
            return max(found, key=lambda config: config.run.nonce)
        await asyncio.sleep(_LOOK_S * compute_slowdown(peers) ** 2)


async def _fetch_config(network: Network, host: Host, me: PeerId, run: RunId) -> RunConfig | None:
    directory = PeerDirectory(run, me, network.discovery, MemberTrust(host.clock), host.entropy)
    await directory.look()
    contacts = list(directory.join_endpoints().values())[:_EXAMINED_AT_ONCE]
    async with network.rpc.make_client() as client:
        # a run stays listed for a while after its peers have left it
        described = await describe(client, contacts, run, straggler_s=STRAGGLER_S, warns=False)
    return described[0].config if described else None


async def look_for_next_run(
    host: Host, home: Home, following: Following, wants: Wanted
) -> tuple[RunConfig, tuple[Multiaddr, ...]] | None:
    """Visit the LAN and the peers met before for a while; return a wanted run and its addresses."""
    addresses = [*map(parse_multiaddr, following.addresses), *home.read_peer_cache(None)]
    for text in await host.find_on_lan():
        with suppress(ConfigError):
            addresses[:0] = addresses_of(parse_invite_code(text))
    guest, known = Identity.generate(host.entropy), tuple(dict.fromkeys(addresses))
    try:
        async with AsyncExitStack() as stack:
            network = await host.visit_network(stack, known, guest)
            looking = find_later_run(network, host, guest.peer_id, wants)
            return await asyncio.wait_for(looking, _VISIT_S), known
    except (PsycheError, asyncio.TimeoutError) as error:
        _log.debug("the owner has no new run", cause=str(error))
    await asyncio.sleep(_LOOK_S)
    return None


def retire_predecessors(home: Home, config: RunConfig) -> None:
    """Never start this home's runs again that the owner has replaced by this one."""
    for folder in home.known_runs():
        try:
            newest = read_successor(folder) or read_log_head(folder.log).config
        except PsycheError:  # damaged, or of another protocol version
            continue
        if is_successor(config, newest):
            write_atomically(folder.successor, canonical_bytes(config))


def move_options(options: PeerOptions, earlier: RunConfig | None, later: RunConfig) -> PeerOptions:
    """Return the options for a later run, which also gets the peers that were met so far."""
    Home(options.home).pass_on_peer_cache(run_id(later).hex(), options.bootstrap)
    return choose_options(options, earlier, later)


def choose_options(
    options: PeerOptions, earlier: RunConfig | None, later: RunConfig
) -> PeerOptions:
    """Return the options for a later run; local files stay only if it needs the same ones."""
    home = Home(options.home)
    has_same_data = earlier is not None and earlier.data.manifest == later.data.manifest
    has_same_base = earlier is not None and earlier.model.lora.files == later.model.lora.files
    files = read_options(home.locate_run(run_id(later))) or replace(
        options,
        data_dir=options.data_dir if has_same_data or not later.data.serve_to_peers else None,
        base=options.base if has_same_base else "",
        result_dir=options.result_dir if earlier and is_successor(later, earlier) else None,
    )
    return replace(
        options,
        run=run_id(later).hex(),
        run_file=None,
        checkpoint=None,
        trusted_block=None,
        invite_code=None,
        assume_yes=options.assume_yes and not options.follows,
        tier=options.tier and Tier(min(options.tier, later.model.max_tier)),
        data_dir=files.data_dir,
        share_data=files.share_data,
        base=files.base,
        share_base=files.share_base,
        result_dir=files.result_dir,
    )


def inherit_downloads(home: Home, config: RunConfig) -> None:
    """Link the data and the base model that earlier runs have downloaded, if this one has the same.

    Both are checked against this run's hashes like any download.
    """
    folder = home.locate_run(run_id(config))
    for earlier in home.known_runs():
        with suppress(PsycheError, OSError):
            theirs = read_log_head(earlier.log).config
            if config.data.manifest and theirs.data.manifest == config.data.manifest:
                _link_tree(earlier.data, folder.data)
            if config.model.lora.files and theirs.model.lora.files == config.model.lora.files:
                _link_tree(earlier.base, folder.base)


def _link_tree(source: Path, target: Path) -> None:
    if source.is_dir() and not target.exists():
        shutil.copytree(source, target, symlinks=True, copy_function=os.link)


def release_unasked_runs(home: Home, current: RunFolder) -> None:
    """Delete the stores and downloads of earlier runs that were joined unasked; results stay."""
    for folder in home.known_runs():
        if folder != current and not folder.consent.exists():
            for bulk in (folder.store, folder.data, folder.base):
                shutil.rmtree(bulk, ignore_errors=True)

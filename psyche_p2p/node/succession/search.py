"""Finding an owner's later run in the network, and moving a peer's options and files to it."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path

from psyche_p2p.common.errors import ConfigError, PsycheError, Unavailable, VersionError
from psyche_p2p.common.ids import PeerId, RunId, Tier
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus import compute_slowdown
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.download.run_description import Description
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.network import Network
from psyche_p2p.node.founding import is_successor, read_successor
from psyche_p2p.node.host import Host
from psyche_p2p.node.joining.find_run import STRAGGLER_S, describe
from psyche_p2p.node.joining.invite_code import addresses_of, parse_invite_code
from psyche_p2p.node.options import PeerOptions, read_options
from psyche_p2p.node.peer_directory import PeerDirectory
from psyche_p2p.node.permission.following import Following
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home import Home, RunFolder

Wanted = Callable[[RunConfig], bool]
_LOOK_S = 5.0
_VISIT_S = 60.0
"""Seconds for which one visit to the network searches for the followed owner's next run."""
_EXAMINED_AT_ONCE = 8
"""The most runs that one look examines, and the most peers that it asks about each run.

These are bounded because anyone can list a run at no cost.
"""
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


async def _dismiss(_described: Description) -> bool:
    return True


class RunSearch:
    """A search of the network's runs, which remembers the runs that it has dismissed.

    Args:
        wants: Returns True for the configuration of a run that is looked for.
        on_unwanted: Receives each run that `wants` refuses. It returns True to dismiss the run,
            and False to receive it again in a later look.
        on_unreadable: Receives the error of each run with another protocol version.
    """

    def __init__(
        self,
        network: Network,
        host: Host,
        me: PeerId,
        wants: Wanted,
        on_unwanted: Callable[[Description], Awaitable[bool]] = _dismiss,
        on_unreadable: Callable[[VersionError], None] = lambda _: None,
    ) -> None:
        self._network = network
        self._host = host
        self._me = me
        self._wants = wants
        self._on_unwanted = on_unwanted
        self._on_unreadable = on_unreadable
        self._dismissed: set[RunId] = set()
        self._peer_count = 0

    async def find(self) -> RunConfig:
        """Look until a run is wanted."""
        while (found := await self.look()) is None:  # noqa: ASYNC110 - the DHT sends no news
            await asyncio.sleep(_LOOK_S * compute_slowdown(self._peer_count) ** 2)
        return found

    async def look(self) -> RunConfig | None:
        """Examine some of the listed runs, and return the newest that is wanted."""
        found = []
        with suppress(PsycheError):
            runs = await self._network.discovery.find_runs()
            self._peer_count = sum(run.peers for run in runs)
            listed = {run.run_id for run in runs}
            self._dismissed &= listed  # so that forged listings cannot fill the memory
            new = sorted(listed - self._dismissed)
            for run in self._host.entropy.sample(new, min(len(new), _EXAMINED_AT_ONCE)):
                if (described := await self._describe(run)) is None:
                    continue
                if self._wants(described.config):
                    found.append(described.config)
                elif await self._on_unwanted(described):
                    self._dismissed.add(run)
        # A nonce begins with the run's number.
        return max(found, key=lambda config: config.run.nonce, default=None)

    async def _describe(self, run: RunId) -> Description | None:
        """Fetch a run's description, with its genesis if a peer has that."""
        trust = MemberTrust(self._host.clock)
        directory = PeerDirectory(run, self._me, self._network.discovery, trust, self._host.entropy)
        await directory.look()
        contacts = list(directory.join_endpoints().values())[:_EXAMINED_AT_ONCE]
        async with self._network.rpc.make_client() as client:
            try:
                # a run stays listed for a while after its peers have left it
                answers = await describe(
                    client, contacts, run, straggler_s=STRAGGLER_S, warns=False
                )
            except VersionError as error:
                self._dismissed.add(run)
                self._on_unreadable(error)
                return None
        return max(answers, key=lambda answer: answer.head is not None, default=None)


async def look_for_next_run(
    host: Host,
    home: Home,
    following: Following,
    wants: Wanted,
    on_unreadable: Callable[[VersionError], None],
) -> tuple[RunConfig, tuple[Multiaddr, ...]] | None:
    """Visit the LAN and the peers met before for a while; return a wanted run and its addresses."""
    addresses = [*map(parse_multiaddr, following.addresses), *home.read_peer_cache(None)]
    for text in await host.find_on_lan():
        try:
            code = parse_invite_code(text)
        except ConfigError as error:
            if isinstance(error, VersionError):
                on_unreadable(error)
            continue
        addresses = [*addresses_of(code), *addresses]
    guest = Identity.generate(host.entropy)
    known = tuple(dict.fromkeys(addresses))
    try:
        async with AsyncExitStack() as stack:
            network = await host.visit_network(stack, known, guest)
            search = RunSearch(network, host, guest.peer_id, wants, on_unreadable=on_unreadable)
            return await asyncio.wait_for(search.find(), _VISIT_S), known
    except (PsycheError, asyncio.TimeoutError) as error:
        _log.debug("the owner has no new run", cause=str(error))
    await asyncio.sleep(_LOOK_S)
    return None


def recall_successor(home: Home, run: str | None) -> RunConfig | None:
    """Return the run with this id, if it has replaced one of this home's runs."""
    for folder in home.known_runs():
        with suppress(PsycheError):  # damaged, or of another protocol version
            successor = read_successor(folder)
            if successor is not None and run_id(successor).hex() == run:
                return successor
    return None


def move_options(options: PeerOptions, earlier: RunConfig | None, later: RunConfig) -> PeerOptions:
    """Return `choose_options` for a later run, and pass the home's cached peers on to that run."""
    Home(options.home).pass_on_peer_cache(run_id(later).hex(), options.bootstrap)
    return choose_options(options, earlier, later)


def choose_options(
    options: PeerOptions, earlier: RunConfig | None, later: RunConfig
) -> PeerOptions:
    """Return the options for a later run; local files stay only if it needs the same ones."""
    home = Home(options.home)
    has_same_data = earlier is not None and earlier.data.manifest == later.data.manifest
    has_same_base = earlier is not None and earlier.model.lora.files == later.model.lora.files
    # A run that this home has been in keeps the files that it had then.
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
        assume_yes=False,  # it was given for the run that the operator named
        tier=None if options.tier is None else Tier(min(options.tier, later.model.max_tier)),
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
                if config.model.lora.quantization is theirs.model.lora.quantization:
                    _link_tree(earlier.quantized, folder.quantized)


def _link_tree(source: Path, target: Path) -> None:
    if source.is_dir() and not target.exists():
        shutil.copytree(source, target, symlinks=True, copy_function=os.link)


def delete_auto_joined_downloads(home: Home, current: RunFolder) -> None:
    """Delete the stores and downloads of earlier runs that were joined unasked; results stay."""
    for folder in home.known_runs():
        if folder != current and not folder.consent.exists():
            for bulk in (folder.store, folder.data, folder.base, folder.quantized):
                shutil.rmtree(bulk, ignore_errors=True)

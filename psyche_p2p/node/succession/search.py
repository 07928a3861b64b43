"""Finding a run's successor in the network, and moving a peer's options and files to it."""

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from psyche_p2p.common.errors import PsycheError, Unavailable, VersionError
from psyche_p2p.common.ids import PeerId, RunId, Tier
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus import compute_spacing
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.download.run_description import Description
from psyche_p2p.net.network import Network
from psyche_p2p.node.founding import is_successor, read_successor
from psyche_p2p.node.host import Host
from psyche_p2p.node.joining.find_run import STRAGGLER_S, describe
from psyche_p2p.node.options import PeerOptions, read_options
from psyche_p2p.node.peer_directory import PeerDirectory
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home import Home

_LOOK_S = 5.0
_EXAMINED_AT_ONCE = 8
"""The most runs that one look examines, and the most peers that it asks about each run.

These are bounded because anyone can list a run at no cost.
"""


class Superseded(Unavailable):
    """The owner has announced a successor, to which this peer moves."""

    def __init__(self, earlier: RunConfig, later: RunConfig) -> None:
        super().__init__(f"run {earlier.run.name} is continued by {run_id(later).hex()[:16]}")
        self.earlier = earlier
        self.later = later


async def _dismiss(_described: Description) -> bool:
    return True


class SuccessorSearch:
    """A search of the network for a run's successor, which remembers the dismissed runs.

    Args:
        earlier: The run whose successor is looked for.
        on_other_run: Receives each run that is no such successor. It returns True to dismiss the
            run, and False to receive it again in a later look.
    """

    def __init__(
        self,
        network: Network,
        host: Host,
        me: PeerId,
        earlier: RunConfig,
        on_other_run: Callable[[Description], Awaitable[bool]] = _dismiss,
    ) -> None:
        self._network = network
        self._host = host
        self._me = me
        self._earlier = earlier
        self._on_other_run = on_other_run
        self._dismissed: set[RunId] = set()
        self._peer_count = 0

    async def find(self) -> RunConfig:
        """Look until there is a successor."""
        while (found := await self.look()) is None:  # noqa: ASYNC110 - the DHT sends no news
            await asyncio.sleep(_LOOK_S * compute_spacing(self._peer_count))
        return found

    async def look(self) -> RunConfig | None:
        """Examine some of the listed runs, and return the newest successor among them."""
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
                if is_successor(described.config, self._earlier):
                    found.append(described.config)
                elif await self._on_other_run(described):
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
            except VersionError:
                self._dismissed.add(run)
                return None
        return max(answers, key=lambda answer: answer.head is not None, default=None)


def recall_successor(home: Home, run: str | None) -> RunConfig | None:
    """Return the run with this id, if it has replaced one of this home's runs."""
    for folder in home.known_runs():
        with suppress(PsycheError):  # damaged, or of another protocol version
            successor = read_successor(folder)
            if successor is not None and run_id(successor).hex() == run:
                return successor
    return None


def move_options(options: PeerOptions, earlier: RunConfig, later: RunConfig) -> PeerOptions:
    """Return the options for a successor, and pass the home's cached peers on to it.

    Local files stay in the options only if the successor needs the same ones.
    """
    home = Home(options.home)
    home.pass_on_peer_cache(run_id(later).hex(), options.bootstrap)
    has_same_data = earlier.data.manifest == later.data.manifest
    has_same_base = earlier.model.lora.files == later.model.lora.files
    # A run that this home has been in keeps the files that it had then.
    files = read_options(home.locate_run(run_id(later))) or replace(
        options,
        data_dir=options.data_dir if has_same_data or not later.data.serve_to_peers else None,
        base=options.base if has_same_base else "",
        teacher=options.teacher if earlier.teacher == later.teacher else "",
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
        teacher=files.teacher,
        share_teacher=files.share_teacher,
        result_dir=files.result_dir,
    )


def inherit_downloads(home: Home, config: RunConfig) -> None:
    """Link the data and the models that earlier runs have downloaded, if this one has the same.

    They are checked against this run's hashes like any download.
    """
    folder = home.locate_run(run_id(config))
    for earlier in home.known_runs():
        with suppress(PsycheError, OSError):
            theirs = read_log_head(earlier.log).config
            if config.data.manifest and theirs.data.manifest == config.data.manifest:
                _link_tree(earlier.data, folder.data)
            if config.teacher.files and theirs.teacher.files == config.teacher.files:
                _link_tree(earlier.teacher, folder.teacher)
            if config.model.lora.files and theirs.model.lora.files == config.model.lora.files:
                _link_tree(earlier.base, folder.base)
                if config.model.lora.quantization is theirs.model.lora.quantization:
                    _link_tree(earlier.quantized, folder.quantized)


def _link_tree(source: Path, target: Path) -> None:
    if source.is_dir() and not target.exists():
        shutil.copytree(source, target, symlinks=True, copy_function=os.link)

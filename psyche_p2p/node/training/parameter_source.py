"""Other peers as a source of parameters: fetched from all at once, checked against the log."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from psyche_p2p import events
from psyche_p2p.blobs import BlobStore
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.errors import Unavailable
from psyche_p2p.ids import BlobHash, PeerId, RoundIndex, Tier, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.net.bulk.client import BulkClient
from psyche_p2p.net.sync.parameters import ParameterFetcher, Wanted
from psyche_p2p.net.sync.run_description import Description
from psyche_p2p.net.sync.swarm import FetchProgress, Swarm
from psyche_p2p.node.network.find_run import STRAGGLER_S, describe
from psyche_p2p.node.training.contributions import Members
from psyche_p2p.node.training.snapshots import find_parameters_fault
from psyche_p2p.train.ipc.formats import expect_parameters
from psyche_p2p.wire.requests import ParameterOffer

_log = get_logger(__name__)


class Fetching(Protocol):
    """What fetches from members."""

    client: BulkClient
    swarm: Swarm


class ParameterSource:
    """The members of the run, who make snapshots when asked."""

    def __init__(
        self,
        config: RunConfig,
        tier: Tier,
        store: BlobStore,
        endpoint: Fetching,
        directory: Members,
        history: RoundHistory,
        emit: Callable[[events.Event], None],
    ) -> None:
        self._config = config
        self._tier = tier
        self._store = store
        self._client = endpoint.client
        self._directory = directory
        self._history = history
        self._emit = emit
        self._fetcher = ParameterFetcher(endpoint.swarm, self.find_fault)

    async def fetch(self) -> ParameterOffer:
        """The newest parameters that we can check and whose later updates we know."""
        if not self._directory.members():
            raise Unavailable("no member of the run is known that could be asked", "wait a moment")
        rounds: dict[BlobHash, RoundIndex] = {}

        async def ask() -> list[Description]:
            contacts = list(self._directory.members().values())
            run = run_id(self._config)
            told = await describe(self._client, contacts, run, self._tier, straggler_s=STRAGGLER_S)
            rounds.update(rounds_offered(told))
            return told

        arrival = Arrival(rounds, self._emit)
        fetched = await self._fetcher.fetch(ask, self._find_wanted, arrival.on_progress)
        _log.info(
            "parameters fetched",
            rounds=fetched.offer.param_round,
            megabytes=round(fetched.offer.size_bytes / 1e6, 1),
            seconds=round(fetched.seconds, 2),
            sources=",".join(map(short_id, fetched.sources)),
        )
        self._emit(
            events.Resynced(
                fetched.offer.param_round,
                fetched.seconds,
                fetched.offer.size_bytes,
                fetched.sources,
            )
        )
        return fetched.offer

    def _find_wanted(self) -> Wanted:
        first = self._history.first_round
        agreed = frozenset(index for index in self._history.agreed_roots if index >= first)
        expected = expect_parameters(self._config, self._tier, param_round=None, size_bytes=0)
        return Wanted(self._tier, agreed, expected.most_bytes)

    def find_fault(self, offer: ParameterOffer) -> str | None:
        """Why a blob in our store does not hold what the log says."""
        roots = self._history.agreed_roots
        return find_parameters_fault(self._store, self._config, offer, roots)


TOLD_EVERY_S = 1.0


class Arrival:
    """Takes in the progress of one attempt, blob after blob, and tells of it now and then."""

    def __init__(
        self,
        rounds: Mapping[BlobHash, RoundIndex],
        emit: Callable[[events.Event], None],
    ) -> None:
        self._rounds = rounds
        self._emit = emit
        self._given: dict[BlobHash, Counter[PeerId]] = {}
        self._next_at = 0.0

    def on_progress(self, progress: FetchProgress) -> None:
        """A chunk came: the first and the last are told of, and others once a second."""
        is_first = progress.blob_hash not in self._given
        given = self._given.setdefault(progress.blob_hash, Counter())
        given[progress.source] += 1
        now = asyncio.get_running_loop().time()
        is_last = progress.chunks_here == progress.chunks_total
        if is_first or is_last or now >= self._next_at:
            self._next_at = now + TOLD_EVERY_S
            self._emit(
                events.WeightsDownloadProgressed(
                    self._rounds[progress.blob_hash],
                    progress.chunks_here,
                    progress.chunks_total,
                    tuple(sorted(given)),
                    tuple(given[peer] for peer in sorted(given)),
                )
            )


def rounds_offered(descriptions: Iterable[Description]) -> dict[BlobHash, RoundIndex]:
    """Of which round each blob is said to be."""
    return {offer.blob_hash: offer.param_round for one in descriptions for offer in one.offers}

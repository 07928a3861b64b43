"""Download of weight snapshots from several members in parallel, verified against the log."""

import math
from collections.abc import Callable
from functools import partial
from typing import Protocol

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common import events
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.log import activity, get_logger
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.parameters import (
    FetchedParameters,
    ParameterFetcher,
    ParameterOffers,
    Wanted,
)
from psyche_p2p.net.download.run_description import Description
from psyche_p2p.net.download.swarm import FetchProgress, Swarm
from psyche_p2p.node.jobs.contributions import Members
from psyche_p2p.node.jobs.snapshots import find_parameters_fault
from psyche_p2p.node.joining.find_run import STRAGGLER_S, describe
from psyche_p2p.training.ipc.formats import expect_parameters
from psyche_p2p.wire.requests import ParameterOffer

_log = get_logger(__name__)


class Downloader(Protocol):
    """The subset of `BulkEndpoint` that downloads from members."""

    client: BulkClient
    swarm: Swarm
    offers: ParameterOffers


class ParameterSource:
    """Downloads weight snapshots from the run's members, which take them on request."""

    def __init__(
        self,
        config: RunConfig,
        tier: Tier,
        store: BlobStore,
        endpoint: Downloader,
        directory: Members,
        history: RoundHistory,
        emit: Callable[[events.Event], None],
    ) -> None:
        self._config = config
        self._tier = tier
        self._store = store
        self._client = endpoint.client
        self._offers = endpoint.offers
        self._directory = directory
        self._history = history
        self._emit = emit
        self._fetcher = ParameterFetcher(
            endpoint.swarm, self.find_fault, list_members=self._shuffle_members
        )

    async def fetch(self, min_round: int = 0, *, may_request: bool = True) -> ParameterOffer:
        """Fetch the newest snapshot that has an agreed root and whose later rounds are known.

        With `may_request`, the members are asked for a new one unless they already offer one.
        """
        fetched = await self._download(min_round, math.inf, may_request=may_request)
        offer = fetched.offer
        self._emit(
            events.Resynced(offer.param_round, fetched.seconds, offer.size_bytes, fetched.sources)
        )
        return offer

    async def fetch_past(self, max_round: int) -> ParameterOffer:
        """Fetch the newest snapshot of at most `max_round` rounds, for an audit."""
        fetched = await self._download(0, max_round, may_request=False)
        return fetched.offer

    async def _download(
        self, min_round: int, max_round: float, *, may_request: bool
    ) -> FetchedParameters:
        if not self._directory.members():
            raise Unavailable("no member of the run has been found yet", "wait a moment")
        find_wanted = partial(self._find_wanted, min_round, max_round)
        requested: Tier | None = None

        async def ask() -> list[Description]:
            nonlocal requested
            contacts = list(self._directory.members().values())
            run = run_id(self._config)
            descriptions = await describe(
                self._client, contacts, run, requested, straggler_s=STRAGGLER_S
            )
            # A request makes every member write a snapshot.
            is_served = self._fetcher.has_honest_offer(find_wanted, descriptions)
            if may_request and requested is None and not is_served:
                requested = self._tier
                return await ask()
            return descriptions

        def on_progress(progress: FetchProgress) -> None:
            # `download` is bound by the `with` below, before the first call. A chunk is 1 MiB.
            download.done = progress.chunks_here
            download.total = progress.chunks_total
            # The chunks that other joiners get from here must also yield to updates.
            self._offers.note_snapshot(progress.blob_hash)

        with activity("downloading the weights", unit="MiB") as download:
            fetched = await self._fetcher.fetch(ask, find_wanted, on_progress)
        if fetched.sources:  # otherwise the store already had them
            _log.info(
                "weights downloaded",
                megabytes=round(fetched.offer.size_bytes / 1e6, 1),
                seconds=round(fetched.seconds, 2),
                sources=len(fetched.sources),
            )
        return fetched

    def _shuffle_members(self) -> list[Contact]:
        contacts = list(self._directory.members().values())
        self._client.entropy.shuffle(contacts)
        return contacts

    def _find_wanted(self, min_round: int, max_round: float) -> Wanted:
        """Describe the snapshots that are of use now: their tier, rounds and largest size."""
        history = self._history
        # Older weights cannot be brought up to date: their next rounds are pruned or rewound.
        first = max(min_round, history.first_round, history.find_branch_start(history.closed_count))
        agreed = frozenset(index for index in history.agreed_roots if first <= index <= max_round)
        # Only `most_bytes` is read. It follows from the tier's tensors, whatever `size_bytes` is.
        expected = expect_parameters(self._config, self._tier, param_round=None, size_bytes=0)
        return Wanted(self._tier, agreed, expected.most_bytes)

    def find_fault(self, offer: ParameterOffer) -> str | None:
        """Verify a stored snapshot against the log; return the fault or None."""
        roots = self._history.agreed_roots
        return find_parameters_fault(self._store, self._config, offer, roots)

"""Parameter sync for joining peers: members offer snapshots, and the joiner picks one.

The peers that make an offer are its *backers*. f is the number of Byzantine peers that the run
tolerates, so an offer with more than f backers has an honest one.

An offer is only a claim. The blob is verified against its hash chunk by chunk, and then against the
parameter root in the verified log; if that fails, the next offer is tried. An offer backed by at
most f peers is abandoned as soon as another has more than f, because Byzantine peers could serve it
so slowly that the download takes hours.

Members that do not back an offer are sources too. They may be downloading the same snapshot, and
serve the chunks that they have, so that joiners together need about one copy from its backers.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain

from psyche_p2p.blobs import BlobError
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BlobHash, PeerId, Tier, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.download.run_description import Description
from psyche_p2p.net.download.swarm import FetchProgress, OnProgress, Swarm
from psyche_p2p.net.download.swarm_plan import SourceBook
from psyche_p2p.wire.requests import ParameterOffer

KEPT_PER_TIER = 2
"""The number of snapshots of each tier that stay on offer."""
ASK_AGAIN_S = 10.0
"""The seconds between polls for better offers, while one with at most f backers is downloaded."""
_REMEMBERED = 64
"""The number of latest snapshots that `is_snapshot` recognizes."""
_MIN_POLLS = 3
"""The fewest polls of the sources, without a chunk, before a download counts as stalled."""
_log = get_logger(__name__)
Ask = Callable[[], Awaitable[Sequence[Description]]]
"""Fetches all peers' run descriptions, which also asks them for a snapshot if they have none."""
FindWanted = Callable[[], "Wanted"]
"""Returns which snapshots are acceptable now. More become so as the log advances."""
ListMembers = Callable[[], Sequence[Contact]]
"""Returns the present members, in random order: a download uses only the first few."""
FindFault = Callable[[ParameterOffer], str | None]
"""Returns why an offer's downloaded blob does not match the log, or None if it matches.

Called in a thread, because it reads and hashes the whole model.
"""


def select_kept(
    newest_first: Sequence[ParameterOffer], count: int, agreed: Container[int]
) -> tuple[ParameterOffer, ...]:
    """Return the `count` newest snapshots, but always the newest of a round in `agreed`.

    While a tier's holders disagree, no new snapshot can be verified. A recount and a restart then
    have only that one to begin with.
    """
    kept = tuple(newest_first[:count])
    verifiable = next((offer for offer in newest_first if offer.param_round in agreed), None)
    if verifiable is None or verifiable in kept:
        return kept
    return (*kept[:-1], verifiable)


class ParameterOffers:
    """The snapshots that this peer offers to joining peers, and the tiers in demand (pure).

    Members with the same parameters produce identical blobs. A snapshot costs a copy of the model,
    so it is made only on demand. It stays on offer until two newer ones of its tier exist, so that
    a download that outlasts one snapshot interval can still finish. The snapshots of rewind points
    stay on offer for as long as this peer has them, for the judges that have deleted theirs.
    """

    def __init__(self) -> None:
        self._offers: dict[Tier, tuple[ParameterOffer, ...]] = {}
        self.points: tuple[ParameterOffer, ...] = ()
        """The snapshots of rewind points."""
        self._wanted: set[Tier] = set()
        self._snapshots: deque[BlobHash] = deque(maxlen=_REMEMBERED)

    def offer(self, new: ParameterOffer, agreed: Container[int] = ()) -> tuple[ParameterOffer, ...]:
        """Offer a stored blob, and return the displaced offers whose blobs may be evicted.

        `agreed` are the rounds for which the log has a root.
        """
        self.note_snapshot(new.blob_hash)
        self._wanted.discard(new.tier)
        others = [offer for offer in self._offers.get(new.tier, ()) if offer != new]
        newest_first = sorted([new, *others], key=lambda offer: offer.param_round, reverse=True)
        self._offers[new.tier] = select_kept(newest_first, KEPT_PER_TIER, agreed)
        # A blob must stay if another offer still names it.
        return tuple(offer for offer in newest_first if not self.is_public(offer.blob_hash))

    def withdraw(self, blob_hash: BlobHash) -> None:
        """Stop offering a blob that is corrupted or belongs to an abandoned branch."""
        for tier, offers in self._offers.items():
            self._offers[tier] = tuple(offer for offer in offers if offer.blob_hash != blob_hash)
        self.points = tuple(offer for offer in self.points if offer.blob_hash != blob_hash)

    def current(self) -> tuple[ParameterOffer, ...]:
        """Return all offers by tier, newest first within each tier."""
        offers = dict.fromkeys(chain(*self._offers.values(), self.points))
        return tuple(sorted(offers, key=lambda offer: (offer.tier, -offer.param_round)))

    def is_public(self, blob_hash: BlobHash) -> bool:
        """Return whether a blob is on offer, so that non-members may fetch it."""
        return any(offer.blob_hash == blob_hash for offer in self.current())

    def note_snapshot(self, blob_hash: BlobHash) -> None:
        """Record that a blob is a snapshot, of which this peer holds at least some chunks."""
        if blob_hash not in self._snapshots:
            self._snapshots.append(blob_hash)

    def is_snapshot(self, blob_hash: BlobHash) -> bool:
        """Return whether a blob is a recent snapshot, which other peers may be downloading."""
        is_point = any(point.blob_hash == blob_hash for point in self.points)
        return is_point or blob_hash in self._snapshots

    def note_wanted(self, tier: Tier) -> None:
        """Record a request for parameters of a tier. It lasts until that tier's next snapshot."""
        self._wanted.add(tier)

    def wanted_tiers(self) -> frozenset[Tier]:
        """Return the tiers that have been requested since their last snapshots."""
        return frozenset(self._wanted)


@dataclass(frozen=True, slots=True)
class Wanted:
    """The acceptable snapshots: one tier, at the rounds for which the log has a parameter root.

    Offers that cannot be verified yet are skipped: rejecting them would blame an honest peer.
    """

    tier: Tier
    rounds: Container[int]
    max_bytes: int
    """Upper bound on the size of a snapshot blob."""

    def fits(self, offer: ParameterOffer) -> bool:
        """Return whether an offer has the right tier, a verifiable round and a possible size."""
        is_possible = offer.tier == self.tier and offer.size_bytes <= self.max_bytes
        return is_possible and offer.param_round in self.rounds


@dataclass(frozen=True, slots=True)
class FetchedParameters:
    """A downloaded and verified snapshot, whose blob is in the swarm's store."""

    offer: ParameterOffer
    sources: tuple[PeerId, ...]
    """The peers that served at least one chunk; empty if the blob was already stored."""
    seconds: float


@dataclass(frozen=True, slots=True)
class RefusedOffer:
    """An offer whose blob failed verification, and the peers that made it."""

    fault: str
    backers: frozenset[PeerId]


class Outnumbered(Unavailable):
    """A different offer than the one being downloaded now has more than f backers."""


class ParameterFetcher:
    """Snapshot downloader that remembers invalid offers and their backers across attempts."""

    def __init__(
        self,
        swarm: Swarm,
        find_fault: FindFault,
        stall_s: float = 30.0,
        list_members: ListMembers = tuple,
    ) -> None:
        self._swarm = swarm
        self._list_members = list_members
        self._find_fault = find_fault
        self._stall_s = stall_s
        self._abandoned: set[BlobHash] = set()
        """Abandoned partial downloads, which get no priority for being partly stored."""
        self.refused: dict[ParameterOffer, RefusedOffer] = {}

    async def fetch(
        self,
        ask: Ask,
        find_wanted: FindWanted,
        on_progress: OnProgress | None = None,
    ) -> FetchedParameters:
        """Download a snapshot that `find_fault` accepts.

        Raises:
            StorageError: The blob cannot be written.
            Unavailable: No offer succeeded; the message lists each offer's backers and failure.
            Outnumbered: A better-backed offer appeared during the download.
        """
        problems = []
        descriptions = await ask()
        for description in descriptions:
            self._swarm.book.note_answer(description.contact.peer)
        backers = self._count_backers(find_wanted, descriptions)
        begun = await asyncio.to_thread(self._swarm.store.incomplete)
        faulty = max_faulty(len(descriptions) + 1)  # this peer is a member too
        for offer in _choose(backers, faulty, frozenset(begun) - self._abandoned):
            donors = [
                description.contact for description in descriptions if offer in description.offers
            ]
            has_honest_backer = backers[offer] > faulty
            count_backers = partial(self._count_backers, find_wanted)
            watcher = None if has_honest_backer else _OfferWatcher(offer, ask, count_backers)
            try:
                return await self._fetch(offer, donors, watcher, on_progress)
            except Outnumbered:
                self._abandoned.add(offer.blob_hash)
                raise
            except (Unavailable, BlobError) as error:
                names = ", ".join(short_id(contact.peer) for contact in donors)
                problems.append(f"after {offer.param_round} rounds from {names}: {error.cause}")
                _log.warning(
                    "snapshot download failed",
                    rounds=offer.param_round,
                    peers=names,
                    cause=error.cause,
                )
        cause = (
            "; ".join(problems)
            or f"none of the {len(descriptions)} peers asked has a usable snapshot"
        )
        raise Unavailable(
            f"parameters of tier {find_wanted().tier}: {cause}",
            "try again, since peers create a newer snapshot on request",
        )

    def has_honest_offer(
        self, find_wanted: FindWanted, descriptions: Sequence[Description]
    ) -> bool:
        """Return whether more than f peers offer the same acceptable snapshot."""
        backers = self._count_backers(find_wanted, descriptions)
        return max(backers.values(), default=0) > max_faulty(len(descriptions) + 1)

    def _count_backers(
        self, find_wanted: FindWanted, descriptions: Sequence[Description]
    ) -> dict[ParameterOffer, int]:
        """Count each usable offer's backers, excluding peers that made an invalid offer."""
        misleading = {peer for refusal in self.refused.values() for peer in refusal.backers}
        wanted = find_wanted()
        backers: dict[ParameterOffer, set[PeerId]] = {}
        for description in descriptions:
            for offer in filter(wanted.fits, description.offers):
                backers.setdefault(offer, set()).add(description.contact.peer)
        return {offer: len(peers - misleading) for offer, peers in backers.items()}

    async def _fetch(
        self,
        offer: ParameterOffer,
        donors: Sequence[Contact],
        watcher: _OfferWatcher | None,
        on_progress: OnProgress | None,
    ) -> FetchedParameters:
        if offer in self.refused:
            raise Unavailable(self.refused[offer].fault)
        snapshot_sources = _SnapshotSources(
            donors, self._list_members, self._swarm.book, self._stall_s, watcher, on_progress
        )
        begun_at = asyncio.get_running_loop().time()
        # No deadline while chunks arrive: a slow link is no reason to give up.
        await self._swarm.fetch(
            offer.blob_hash,
            snapshot_sources.find_sources,
            snapshot_sources.on_progress,
            deadline_s=math.inf,
            size_bytes=offer.size_bytes,
        )
        fault = await self._verify(offer)
        if fault is not None:
            backers = frozenset(donor.peer for donor in donors)
            self.refused[offer] = RefusedOffer(fault, backers)
            raise Unavailable(fault)
        seconds = asyncio.get_running_loop().time() - begun_at
        return FetchedParameters(offer, tuple(sorted(snapshot_sources.sources)), seconds)

    async def _verify(self, offer: ParameterOffer) -> str | None:
        """Return why an offer's downloaded blob is unacceptable, or None if it is acceptable."""
        manifest = await asyncio.to_thread(self._swarm.store.manifest, offer.blob_hash)
        if manifest.size_bytes != offer.size_bytes:
            return f"the blob has {manifest.size_bytes} bytes, not the {offer.size_bytes} offered"
        return await asyncio.to_thread(self._find_fault, offer)


def _choose(
    backers: Mapping[ParameterOffer, int], faulty: int, begun: Container[BlobHash]
) -> Sequence[ParameterOffer]:
    """Rank offers: partly downloaded ones first, then by backers up to f + 1, then by round.

    A partial download takes priority only while it has a backer that made no invalid offer. Without
    this priority, a peer that downloads more slowly than snapshots are made would never finish.
    """

    def rank(offer: ParameterOffer) -> tuple[bool, int, int]:
        count = backers[offer]
        return count > 0 and offer.blob_hash in begun, min(count, faulty + 1), offer.param_round

    return sorted(backers, key=rank, reverse=True)


class _OfferWatcher:
    """Watcher that polls for a better offer while one with at most f backers is downloaded.

    An offer with more than f backers is never abandoned; otherwise a Byzantine peer could force
    restarts by always backing the next one.
    """

    def __init__(
        self,
        offer: ParameterOffer,
        ask: Ask,
        count_backers: Callable[[Sequence[Description]], Mapping[ParameterOffer, int]],
    ) -> None:
        self._offer = offer
        self._ask = ask
        self._count_backers = count_backers
        self._ask_at = asyncio.get_running_loop().time() + ASK_AGAIN_S

    async def poll(self) -> None:
        """Poll the offers if due; raise Outnumbered if only another has more than f backers."""
        clock = asyncio.get_running_loop().time
        if clock() < self._ask_at:
            return
        descriptions = await self._ask()
        backers = self._count_backers(descriptions)
        faulty = max_faulty(len(descriptions) + 1)  # this peer is a member too
        if backers.get(self._offer, 0) > faulty:
            self._ask_at = math.inf  # an honest peer backs it now, so stop watching
        elif max(backers.values(), default=0) > faulty:
            raise Outnumbered(
                "more peers now offer a different snapshot", "download that snapshot instead"
            )
        else:
            self._ask_at = clock() + ASK_AGAIN_S


class _SnapshotSources:
    """The sources of one snapshot download, with stall detection."""

    def __init__(
        self,
        donors: Sequence[Contact],
        list_members: ListMembers,
        book: SourceBook,
        stall_s: float,
        watcher: _OfferWatcher | None,
        on_progress: OnProgress | None,
    ) -> None:
        self._donors = donors
        self._list_members = list_members
        self._book = book
        self._stall_s = stall_s
        self._watcher = watcher
        self._on_progress = on_progress
        self.sources: set[PeerId] = set()
        self._polled_at = asyncio.get_running_loop().time()
        self._stalled_s = 0.0

    async def find_sources(self) -> Sequence[Contact]:
        """Return backers, then other members; raise Unavailable without a backer, or on a stall."""
        if self._watcher is not None:
            await self._watcher.poll()
        honest = [donor for donor in self._donors if donor.peer not in self._book.banned]
        now = asyncio.get_running_loop().time()
        # One gap between polls counts only up to a limit. A longer one is no fault of the sources:
        # this peer was verifying the stored part of the blob.
        self._stalled_s += min(now - self._polled_at, self._stall_s / _MIN_POLLS)
        self._polled_at = now
        if not honest or self._stalled_s > self._stall_s:
            reasons = [
                f"peer {short_id(donor.peer)}: {self._book.explain(donor.peer)}"
                for donor in self._donors
            ]
            raise Unavailable("; ".join(reasons))
        backers = {donor.peer for donor in self._donors}
        return honest + [other for other in self._list_members() if other.peer not in backers]

    def on_progress(self, progress: FetchProgress) -> None:
        """Record a received chunk and reset the stall timer."""
        self._stalled_s = 0.0
        self.sources.add(progress.source)
        if self._on_progress is not None:
            self._on_progress(progress)

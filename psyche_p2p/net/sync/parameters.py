"""How a newcomer gets its parameters: what members offer, and the newest that most of them do.

An offer is a claim. That the blob is what its hash says is checked chunk by chunk on the way; that
it holds the parameters of that round only whoever has verified the log can say, and says it before
the blob is accepted. Otherwise the next offer is tried. One that liars alone may have made is left
as soon as there is another, because they could give its blob so slowly that it takes hours.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from psyche_p2p.blobs import BlobError
from psyche_p2p.clock import Clock
from psyche_p2p.coordinator.state.quorum import max_faulty
from psyche_p2p.errors import Unavailable
from psyche_p2p.ids import BlobHash, PeerId, Tier, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.sync.run_description import Description
from psyche_p2p.net.sync.swarm import FetchProgress, OnProgress, Swarm
from psyche_p2p.net.sync.swarm_plan import SourceBook
from psyche_p2p.wire.requests import ParameterOffer

KEPT_PER_TIER = 2
WANTED_FOR_S = 60.0
ASK_AGAIN_S = 10.0
_REMEMBERED = 64
_LOOKS = 3  # for donors, at the least, in the time after which nothing more is expected of them
_log = get_logger(__name__)
Ask = Callable[[], Awaitable[Sequence[Description]]]
"""Has everyone describe the run, and make parameters for us if there are none."""
FindWanted = Callable[[], "Wanted"]
"""The log goes on while something is fetched, and says of more and more rounds what is right."""
FindFault = Callable[[ParameterOffer], str | None]
"""Why the blob of an offer, now in the store, does not hold what the log says; None if it does.

Called in a thread, because it reads and hashes the whole model.
"""


class ParameterOffers:
    """Which parameters this peer offers to newcomers, and which they asked for (pure).

    Every member that has the same parameters makes the same blob of them. A snapshot costs a copy
    of the model, so it is made only when somebody wants it, and stays offered until two newer ones
    of its tier are there: a download that takes longer than one snapshot's life can still end.
    """

    def __init__(self, clock: Clock, wanted_for_s: float = WANTED_FOR_S) -> None:
        self._clock = clock
        self._wanted_for_s = wanted_for_s
        self._offers: dict[Tier, tuple[ParameterOffer, ...]] = {}
        self._asked_at: dict[Tier, float] = {}
        self._made: deque[BlobHash] = deque(maxlen=_REMEMBERED)

    def offer(self, new: ParameterOffer) -> tuple[ParameterOffer, ...]:
        """Offer a blob that is in the store; the offers it replaces, whose blobs may go."""
        self._made.append(new.blob_hash)
        others = [one for one in self._offers.get(new.tier, ()) if one != new]
        newest_first = sorted([new, *others], key=lambda one: one.param_round, reverse=True)
        self._offers[new.tier] = tuple(newest_first[:KEPT_PER_TIER])
        return tuple(
            one for one in newest_first[KEPT_PER_TIER:] if not self.is_public(one.blob_hash)
        )

    def withdraw(self, blob_hash: BlobHash) -> None:
        """Offer a blob no longer: it was damaged, or belongs to a branch that was left."""
        for tier, offers in self._offers.items():
            self._offers[tier] = tuple(one for one in offers if one.blob_hash != blob_hash)

    def current(self) -> tuple[ParameterOffer, ...]:
        """Every offer, by tier, the newest of each first."""
        return tuple(one for tier in sorted(self._offers) for one in self._offers[tier])

    def is_public(self, blob_hash: BlobHash) -> bool:
        """Whether strangers may fetch this blob."""
        return any(one.blob_hash == blob_hash for one in self.current())

    def was_made(self, blob_hash: BlobHash) -> bool:
        """Whether this blob is or was on offer: who began to fetch it may still be at it."""
        return blob_hash in self._made

    def note_wanted(self, tier: Tier) -> None:
        """Somebody asked for parameters of this tier."""
        self._asked_at[tier] = self._clock.monotonic_s()

    def wanted_tiers(self) -> frozenset[Tier]:
        """The tiers that somebody asked for lately."""
        since = self._clock.monotonic_s() - self._wanted_for_s
        return frozenset(tier for tier, asked_at in self._asked_at.items() if asked_at >= since)


@dataclass(frozen=True, slots=True)
class Wanted:
    """Parameters of a tier, after a number of rounds for which the log names their root.

    What nobody could check yet is left alone: to refuse it would be to accuse an honest peer.
    """

    tier: Tier
    rounds: Container[int]
    most_bytes: int
    """What a blob of them can need at the most."""

    def fits(self, offer: ParameterOffer) -> bool:
        """Whether an offer may be of use."""
        is_possible = offer.tier == self.tier and offer.size_bytes <= self.most_bytes
        return is_possible and offer.param_round in self.rounds


@dataclass(frozen=True, slots=True)
class FetchedParameters:
    """What was fetched and found good; the blob is in the swarm's store."""

    offer: ParameterOffer
    sources: tuple[PeerId, ...]
    """Who gave at least one chunk; empty if the blob was here already."""
    seconds: float


@dataclass(frozen=True, slots=True)
class RefusedOffer:
    """An offer whose blob holds something else than it says."""

    fault: str
    makers: frozenset[PeerId]


class Outnumbered(Unavailable):
    """Somebody honest makes other parameters than those that are being fetched."""


class ParameterFetcher:
    """Remembers which offers were no good, and who made them, from one attempt to the next."""

    def __init__(self, swarm: Swarm, find_fault: FindFault, stall_s: float = 30.0) -> None:
        self._swarm = swarm
        self._find_fault = find_fault
        self._stall_s = stall_s
        self._left: set[BlobHash] = set()
        """Begun, and not to be completed before anything else."""
        self.refused: dict[ParameterOffer, RefusedOffer] = {}

    async def fetch(
        self,
        ask: Ask,
        find_wanted: FindWanted,
        on_progress: OnProgress | None = None,
    ) -> FetchedParameters:
        """Parameters that `find_fault` accepts.

        A StorageError if the disk refuses; Unavailable, with what became of every offer and who
        made it, if none of them can be had; Outnumbered if there is something better meanwhile.
        """
        problems, descriptions = [], await ask()
        makers = self._count_makers(find_wanted, descriptions)
        begun = await asyncio.to_thread(self._swarm.store.incomplete)
        for offer in _choose(makers, frozenset(begun) - self._left):
            donors = [one.contact for one in descriptions if offer in one.offers]
            is_sound = makers[offer] > _most_liars(descriptions)
            count_makers = partial(self._count_makers, find_wanted)
            doubt = None if is_sound else _Doubt(offer, ask, count_makers)
            try:
                return await self._fetch(offer, donors, doubt, on_progress)
            except Outnumbered:
                self._left.add(offer.blob_hash)
                raise
            except (Unavailable, BlobError) as error:
                names = ", ".join(short_id(contact.peer) for contact in donors)
                problems.append(f"after {offer.param_round} rounds from {names}: {error.cause}")
                _log.warning("offer failed", rounds=offer.param_round, of=names, cause=error.cause)
        cause = "; ".join(problems) or f"none of the {len(descriptions)} peers asked has any of use"
        raise Unavailable(
            f"parameters of tier {find_wanted().tier}: {cause}",
            "ask again: peers make newer ones when asked",
        )

    def _count_makers(
        self, find_wanted: FindWanted, descriptions: Sequence[Description]
    ) -> dict[ParameterOffer, int]:
        """The offers of use, and how many make each who never misled us."""
        misleading = frozenset[PeerId]().union(*(one.makers for one in self.refused.values()))
        wanted, makers = find_wanted(), dict[ParameterOffer, set[PeerId]]()
        for description in descriptions:
            for offer in filter(wanted.fits, description.offers):
                makers.setdefault(offer, set()).add(description.contact.peer)
        return {offer: len(peers - misleading) for offer, peers in makers.items()}

    async def _fetch(
        self,
        offer: ParameterOffer,
        donors: Sequence[Contact],
        doubt: _Doubt | None,
        on_progress: OnProgress | None,
    ) -> FetchedParameters:
        if offer in self.refused:
            raise Unavailable(self.refused[offer].fault)
        donated = _Donation(donors, self._swarm.book, self._stall_s, doubt, on_progress)
        begun_at = asyncio.get_running_loop().time()
        # However long it takes, as long as chunks come: a slow line is not a reason to give up.
        await self._swarm.fetch(
            offer.blob_hash,
            donated.find_sources,
            donated.on_progress,
            deadline_s=math.inf,
            size_bytes=offer.size_bytes,
        )
        fault = await self._judge(offer)
        if fault is not None:
            makers = frozenset(donor.peer for donor in donors)
            self.refused[offer] = RefusedOffer(fault, makers)
            raise Unavailable(fault)
        seconds = asyncio.get_running_loop().time() - begun_at
        return FetchedParameters(offer, tuple(sorted(donated.sources)), seconds)

    async def _judge(self, offer: ParameterOffer) -> str | None:
        manifest = await asyncio.to_thread(self._swarm.store.manifest, offer.blob_hash)
        if manifest.size_bytes != offer.size_bytes:
            return f"the blob has {manifest.size_bytes} bytes, not the {offer.size_bytes} offered"
        return await asyncio.to_thread(self._find_fault, offer)


def _choose(
    makers: Mapping[ParameterOffer, int], begun: Container[BlobHash]
) -> Sequence[ParameterOffer]:
    """The offers, best first.

    One that is partly here and still offered by somebody who never misled us: whoever is slower
    than the others make snapshots would otherwise begin again and again. Then what most such peers
    made, then the newest.
    """

    def rank(offer: ParameterOffer) -> tuple[bool, int, int]:
        count = makers[offer]
        return count > 0 and offer.blob_hash in begun, count, offer.param_round

    return sorted(makers, key=rank, reverse=True)


def _most_liars(descriptions: Sequence[Description]) -> int:
    """How many of those who gave them may lie, in a run that has us as well."""
    return max_faulty(len(descriptions) + 1)


class _Doubt:
    """Looks for something better while an offer is fetched that as few make as may lie.

    What more of them make is never left: else a liar could always join those who make the next.
    """

    def __init__(
        self,
        offer: ParameterOffer,
        ask: Ask,
        count_makers: Callable[[Sequence[Description]], Mapping[ParameterOffer, int]],
    ) -> None:
        self._offer = offer
        self._ask = ask
        self._count_makers = count_makers
        self._ask_at = asyncio.get_running_loop().time() + ASK_AGAIN_S

    async def look_again(self) -> None:
        """Outnumbered if there is an offer that somebody honest makes."""
        clock = asyncio.get_running_loop().time
        if clock() < self._ask_at:
            return
        descriptions = await self._ask()
        makers, most_liars = self._count_makers(descriptions), _most_liars(descriptions)
        if makers.get(self._offer, 0) > most_liars:
            self._ask_at = math.inf
        elif max(makers.values(), default=0) > most_liars:
            raise Outnumbered("more peers make other parameters by now", "begin with those")
        else:
            self._ask_at = clock() + ASK_AGAIN_S


class _Donation:
    """One blob and those who offer it, until nobody of them can be expected to give more."""

    def __init__(
        self,
        donors: Sequence[Contact],
        book: SourceBook,
        stall_s: float,
        doubt: _Doubt | None,
        on_progress: OnProgress | None,
    ) -> None:
        self._donors = donors
        self._book = book
        self._stall_s = stall_s
        self._doubt = doubt
        self._on_progress = on_progress
        self.sources: set[PeerId] = set()
        self._looked_at = asyncio.get_running_loop().time()
        self._still_s = 0.0

    async def find_sources(self) -> Sequence[Contact]:
        """Those who have not lied; Unavailable if there are none, or nothing came for long."""
        if self._doubt is not None:
            await self._doubt.look_again()
        honest = [one for one in self._donors if one.peer not in self._book.liars]
        now = asyncio.get_running_loop().time()
        # longer without a look means that this disk is at work: what is here of a blob is checked
        self._still_s += min(now - self._looked_at, self._stall_s / _LOOKS)
        self._looked_at = now
        if not honest or self._still_s > self._stall_s:
            reasons = [
                f"peer {short_id(one.peer)}: {self._book.explain(one.peer)}" for one in self._donors
            ]
            raise Unavailable("; ".join(reasons))
        return honest

    def on_progress(self, progress: FetchProgress) -> None:
        """A chunk came."""
        self._still_s = 0.0
        self.sources.add(progress.source)
        if self._on_progress is not None:
            self._on_progress(progress)

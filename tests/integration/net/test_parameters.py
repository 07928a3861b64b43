"""A joining peer gets parameters that match the log, or a clear error, on real sockets."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.blobs import (
    BlobStore,
    Origin,
    PartialBlob,
    SealedBlob,
    read_dense,
    read_layout,
    seal_dense,
)
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import (
    BlobHash,
    EpochIndex,
    Height,
    RoundIndex,
    RunId,
    SchemaHash,
    Tier,
    short_id,
)
from psyche_p2p.config import canonical_bytes, run_id
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import NotHeld
from psyche_p2p.net.download import parameters, swarm
from psyche_p2p.net.download.parameters import (
    FetchedParameters,
    Outnumbered,
    ParameterFetcher,
    ParameterOffers,
    Wanted,
)
from psyche_p2p.net.download.run_description import Description, fetch_description
from psyche_p2p.net.download.swarm import FetchProgress, Swarm, SwarmLimits
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.wire import BlobKind, ChunkManifest, encode
from psyche_p2p.wire.requests import ParameterOffer, RunDescription
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import make_config
from tests.support.net.builders import (
    Host,
    joiner_client,
    make_person,
    open_store,
    serve_joiners,
    serve_members,
)

CONFIG = make_config(run={"total_rounds": 1})
RUN = run_id(CONFIG)
HEAD = Recorded(CONFIG).head
DONORS = [make_person(f"donor {number}") for number in range(4)]
TIER = Tier(1)
CHUNKS = 12
MAX_BYTES = CHUNKS << 20
ROUNDS = Wanted(TIER, range(100), MAX_BYTES)
SLOW = CallLimits(bytes_per_s=8 << 20)
STALL_S = 3.0


@cache
def make_parameters(
    param_round: int, claimed_round: int | None = None, tier: int = 1
) -> SealedBlob:
    """Make a snapshot that is unique to `param_round`, optionally labelled with another round."""
    values = np.random.default_rng(param_round).normal(size=(CHUNKS - 1, 1 << 18))
    label = param_round if claimed_round is None else claimed_round
    origin = Origin(RUN, EpochIndex(0), RoundIndex(label), Tier(tier), SchemaHash(bytes(32)))
    return seal_dense(BlobKind.PARAMETERS, origin, {"weight": values.astype(np.float32)})


def offer_of(sealed: SealedBlob, param_round: int) -> ParameterOffer:
    size_bytes = sealed.manifest.size_bytes
    return ParameterOffer(Tier(1), RoundIndex(param_round), sealed.blob_hash, size_bytes)


class Donor:
    """A member that stores and offers snapshots, and describes the run."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.offers = ParameterOffers()
        self.contact: Contact = host.contact()

    @property
    def run_id(self) -> RunId:
        return RUN

    def data_files(self) -> bytes:
        return b"the files"

    def schema(self) -> bytes:
        return b"the schema"

    def describe(self, wanted: Tier | None) -> RunDescription:
        if wanted is not None:
            self.offers.note_wanted(wanted)
        offers = self.offers.current()
        config = canonical_bytes(CONFIG)
        return RunDescription(config, encode(HEAD.genesis), HEAD.signature, Height(0), offers)

    def give(self, sealed: SealedBlob, param_round: int, *, is_held: bool = True) -> ParameterOffer:
        """Offer a blob, and store it unless `is_held` is false."""
        if is_held:
            self.host.store.add(sealed)
        offer = offer_of(sealed, param_round)
        self.offers.offer(offer)
        return offer


@asynccontextmanager
async def donors(
    folder: Path, count: int, limits: CallLimits | None = None
) -> AsyncIterator[list[Donor]]:
    """Run members that serve joiners."""
    async with AsyncExitStack() as stack:
        made = []
        for person in DONORS[:count]:
            directory = folder / person.peer[-8:]
            host = await stack.enter_async_context(serve_members(person, directory, DONORS))
            donor = Donor(host)
            serve = serve_joiners(host, donor.offers.is_public, described=donor, limits=limits)
            port = await stack.enter_async_context(serve)
            donor.contact = host.contact(port)
            made.append(donor)
        yield made


@dataclass
class Verifier:
    """A stand-in for the log's parameter roots: checks a snapshot's first value."""

    store: BlobStore
    verified: list[ParameterOffer] = field(default_factory=list)

    def find_fault(self, offer: ParameterOffer) -> str | None:
        self.verified.append(offer)
        view = read_layout(self.store.read(offer.blob_hash))
        weight = read_dense(view)["weight"]
        expected = np.random.default_rng(offer.param_round).normal(size=1).astype(np.float32)
        is_right = bool(weight.reshape(-1)[0] == expected[0])
        return None if is_right else f"its root is not the log's after round {offer.param_round}"


class Joiner:
    """A joining peer without a certificate that knows the run id and some contacts."""

    def __init__(
        self, folder: Path, client: BulkClient, stall_s: float = STALL_S, deadline_s: float = 600.0
    ) -> None:
        self.client = client
        self.store = open_store(folder / "newcomer")
        limits = SwarmLimits(1 << 30, deadline_s)
        self.swarm = Swarm(self.store, ChunkReader(self.store), client, SystemClock(), limits)
        self.verifier = Verifier(self.store)
        self.fetcher = ParameterFetcher(self.swarm, self.verifier.find_fault, stall_s)
        self.progress: list[FetchProgress] = []
        self.on_progress: Callable[[FetchProgress], None] = lambda _: None

    async def fetch(self, members: Sequence[Donor], wanted: Wanted = ROUNDS) -> FetchedParameters:
        return await self.fetcher.fetch(lambda: self.ask(members), lambda: wanted, self.note)

    def note(self, progress: FetchProgress) -> None:
        self.progress.append(progress)
        self.on_progress(progress)

    async def ask(self, members: Sequence[Donor]) -> list[Description]:
        return [await fetch_description(self.client, donor.contact, RUN, TIER) for donor in members]


@asynccontextmanager
async def donors_and_joiner(
    folder: Path, count: int, limits: CallLimits | None = None
) -> AsyncIterator[tuple[list[Donor], Joiner]]:
    """Run `count` donors and one joining peer."""
    async with donors(folder, count, limits) as made, joiner_client() as client:
        yield made, Joiner(folder, client)


async def test_parameters_are_fetched_from_four_donors_in_parallel(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 4, SLOW) as (members, joiner):
        sealed = make_parameters(7)
        for donor in members:
            donor.give(sealed, 7)
        fetched = await joiner.fetch(members)
        assert fetched.offer == offer_of(sealed, 7)
        assert set(fetched.sources) == {donor.host.person.peer for donor in members}
        assert fetched.seconds > 0
        assert {event.source for event in joiner.progress} == set(fetched.sources)
        assert joiner.progress[-1].chunks_here == CHUNKS
        assert joiner.store.has(sealed.blob_hash)
        assert not any(donor.offers.wanted_tiers() for donor in members), "only members order"


def test_equal_parameters_give_equal_blobs() -> None:
    assert make_parameters(7).blob_hash == make_parameters.__wrapped__(7).blob_hash
    assert make_parameters(7).blob_hash != make_parameters(8).blob_hash


async def test_newest_of_best_backed_offers_is_chosen(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 3) as (members, joiner):
        for donor in members:
            for number in (5, 7):
                donor.give(make_parameters(number), number)
        members[0].give(make_parameters(9), 9)
        assert (await joiner.fetch(members)).offer.param_round == 7
        newest = Wanted(TIER, range(8, 100), MAX_BYTES)
        assert (await joiner.fetch(members, newest)).offer.param_round == 9


async def test_wrong_snapshot_is_refused_and_its_donor_named(
    tmp_path: Path,
) -> None:
    async with donors_and_joiner(tmp_path, 3) as (members, joiner):
        wrong = members[0].give(make_parameters(3, claimed_round=9), 9)
        honest = [donor.give(make_parameters(7), 7) for donor in members[1:]]
        wanted = Wanted(TIER, range(8, 100), MAX_BYTES)
        with pytest.raises(Unavailable, match="root is not the log's after round 9") as caught:
            await joiner.fetch(members, wanted)
        assert short_id(members[0].host.person.peer) in str(caught.value)
        assert joiner.fetcher.refused[wrong].backers == {members[0].host.person.peer}
        verified = joiner.verifier.verified
        with pytest.raises(Unavailable, match=r"after 9 rounds from .*root is not the log's"):
            await joiner.fetch(members, wanted)
        assert verified == [wrong]  # and not a second time
        fetched = await joiner.fetch(members)
        assert fetched.offer == honest[0]


async def test_next_offer_is_tried_within_one_call(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 1) as (members, joiner):
        wrong = members[0].give(make_parameters(3, claimed_round=9), 9)
        right = members[0].give(make_parameters(7), 7)
        fetched = await joiner.fetch(members)
        assert fetched.offer == right
        assert list(joiner.fetcher.refused) == [wrong]
        joiner.progress.clear()
        assert (await joiner.fetch(members)).sources == ()  # here already, and no other tried
        assert joiner.progress == []


async def test_backer_of_invalid_offer_no_longer_counts(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 2) as (members, joiner):
        members[0].give(make_parameters(3, claimed_round=9), 9)
        with pytest.raises(Unavailable):
            await joiner.fetch(members[:1])
        members[0].give(make_parameters(4, claimed_round=12), 12)
        members[1].give(make_parameters(7), 7)
        assert (await joiner.fetch(members)).offer.param_round == 7
        assert len(joiner.fetcher.refused) == 1


async def test_unobtainable_offer_is_skipped(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 2) as (members, joiner):
        for donor in members:
            donor.give(make_parameters(9), 9, is_held=False)
            donor.give(make_parameters(7), 7)
        assert (await joiner.fetch(members)).offer.param_round == 7
        assert joiner.fetcher.refused == {}


async def test_offer_with_wrong_size_is_refused(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 1) as (members, joiner):
        sealed = make_parameters(7)
        members[0].host.store.add(sealed)
        claim = ParameterOffer(TIER, RoundIndex(7), sealed.blob_hash, 1000)
        members[0].offers.offer(claim)
        with pytest.raises(Unavailable, match="promised were 1000"):
            await joiner.fetch(members)
        assert joiner.progress == []


@pytest.mark.parametrize(
    "wanted",
    [
        Wanted(Tier(0), range(100), MAX_BYTES),
        Wanted(TIER, range(8, 100), MAX_BYTES),
        Wanted(TIER, {RoundIndex(5), RoundIndex(6), RoundIndex(8)}, MAX_BYTES),
        Wanted(TIER, range(100), MAX_BYTES // 2),
    ],
    ids=["another tier", "too old", "no root in the log", "too large for the model"],
)
async def test_no_suitable_offer_gives_clear_error(wanted: Wanted, tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 2) as (members, joiner):
        for donor in members:
            donor.give(make_parameters(7), 7)
        with pytest.raises(
            Unavailable, match=f"parameters of tier {wanted.tier}: none of the 2 peers"
        ):
            await joiner.fetch(members, wanted)
        assert joiner.progress == []


async def test_joiner_cannot_fetch_blob_that_is_not_offered(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 1) as (members, joiner):
        donor = members[0]
        hidden = donor.host.store.add(make_parameters(3))
        donor.give(make_parameters(7), 7)
        holdings = await joiner.client.have(donor.contact, [hidden])
        assert [holding.chunk_count for holding in holdings] == [0]
        with pytest.raises(NotHeld, match="not a blob of this service"):
            await joiner.client.manifest(donor.contact, BlobHash(hidden))
        stolen = ParameterOffer(TIER, RoundIndex(3), BlobHash(hidden), 1000)
        (description,) = await joiner.ask(members)
        claimed = Description(description.contact, CONFIG, HEAD, Height(0), (stolen,), ())

        async def claim() -> list[Description]:
            return [claimed]

        with pytest.raises(Unavailable, match="it has nothing we need"):
            await joiner.fetcher.fetch(claim, lambda: ROUNDS)
        assert not joiner.store.has(BlobHash(hidden))


async def test_slow_link_does_not_abort_download(tmp_path: Path) -> None:
    """The deadline for ordinary blobs passes long before the last chunk arrives."""

    async with donors(tmp_path, 1, SLOW) as members, joiner_client() as client:
        joiner = Joiner(tmp_path, client, stall_s=30.0, deadline_s=0.2)
        members[0].give(make_parameters(7), 7)
        fetched = await joiner.fetch(members)
        assert fetched.seconds > 0.2


async def test_slow_disk_does_not_count_as_source_stall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Verifying the stored part of a large blob can take minutes before the rest is requested."""
    async with donors_and_joiner(tmp_path, 1) as (members, joiner):
        receive = joiner.store.receive

        def receive_slowly(manifest: ChunkManifest) -> PartialBlob | None:
            time.sleep(1.1 * STALL_S)
            return receive(manifest)

        monkeypatch.setattr(joiner.store, "receive", receive_slowly)
        members[0].give(make_parameters(7), 7)
        await joiner.fetch(members)


async def test_single_backer_offer_is_abandoned_for_better_backed_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A single Byzantine peer could serve its blob so slowly that it takes hours."""
    monkeypatch.setattr(parameters, "ASK_AGAIN_S", 0.0)
    monkeypatch.setattr(swarm, "REFRESH_S", 0.01)

    async with donors(tmp_path, 4, SLOW) as members, joiner_client() as client:
        joiner = Joiner(tmp_path, client, stall_s=30.0)
        members[0].give(make_parameters(9), 9)
        theirs, agreed = make_parameters(7), {RoundIndex(9)}
        for donor in members[1:]:
            donor.host.store.add(theirs)

        def go_on(_: FetchProgress) -> None:
            agreed.add(RoundIndex(7))
            for donor in members[1:]:
                donor.offers.offer(offer_of(theirs, 7))

        joiner.on_progress = go_on
        with pytest.raises(Outnumbered):
            await joiner.fetcher.fetch(
                lambda: joiner.ask(members),
                lambda: Wanted(TIER, frozenset(agreed), MAX_BYTES),
                joiner.note,
            )
        assert joiner.progress[-1].chunks_here < CHUNKS
        assert (await joiner.fetch(members)).offer.param_round == 7


async def interrupted(joiner: Joiner, members: Sequence[Donor]) -> int:
    """Cancel a download halfway, and return the number of stored chunks."""
    half_way = asyncio.Event()
    joiner.on_progress = lambda progress: (
        half_way.set() if progress.chunks_here >= CHUNKS // 2 else None
    )
    fetching = asyncio.create_task(joiner.fetch(members))
    await half_way.wait()
    fetching.cancel()
    await asyncio.gather(fetching, return_exceptions=True)
    await joiner.swarm.close()
    return joiner.progress[-1].chunks_here


async def test_partial_download_is_preferred_over_newer_offer(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 2, SLOW) as (members, joiner):
        for donor in members:
            donor.give(make_parameters(7), 7)
        stored = await interrupted(joiner, members)
        for donor in members:
            donor.give(make_parameters(9), 9)
        joiner.progress.clear()
        assert (await joiner.fetch(members)).offer.param_round == 7
        assert joiner.progress[0].chunks_here > stored


async def test_partial_download_is_abandoned_when_withdrawn(tmp_path: Path) -> None:
    async with donors_and_joiner(tmp_path, 2, SLOW) as (members, joiner):
        for donor in members:
            donor.give(make_parameters(7), 7)
        await interrupted(joiner, members)
        for donor in members:
            donor.offers.withdraw(make_parameters(7).blob_hash)
            donor.give(make_parameters(9), 9)
        assert (await joiner.fetch(members)).offer.param_round == 9

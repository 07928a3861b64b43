"""Contributions of others: fetched from whoever has them, checked against the log, kept.

What a member wants looked at is looked at once, beside everything else, and the member is told what
came of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Protocol

from psyche_p2p.blobs import (
    BlobError,
    BlobStore,
    Expectation,
    Origin,
    Reason,
    StoredVotes,
    Update,
    expect_run_targets,
    has_votes,
    list_tensors,
    open_update,
    read_layout,
    validate_blob,
)
from psyche_p2p.blobs.anomaly_score import most_anomalous_peer
from psyche_p2p.blobs.validate import Flaw
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator.state.signed import require_signed
from psyche_p2p.errors import Rejected, StorageError, Unavailable
from psyche_p2p.events import Event, Received
from psyche_p2p.hashing import DIGEST_BYTES
from psyche_p2p.identity import verify
from psyche_p2p.ids import BlobHash, BlockHash, PeerId, RoundIndex, SchemaHash, Tier, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.member.distillation import is_student
from psyche_p2p.member.effects import FetchTargets, FetchUpdate, ForgetRounds
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, Input
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.tasks import end_tasks
from psyche_p2p.wire import BlobHeader, BlobKind, Commitment, TensorEntry
from psyche_p2p.wire.records import ClosedRound, OpenRound, Slot

_NOTHING = Reason(Flaw.CONTENT, "it carries nothing: not one vote")
_log = get_logger(__name__)


class Members(Protocol):
    """Knows whom to ask."""

    def members(self) -> Mapping[PeerId, Contact]:
        """Those who answer us as a member."""


class Fetcher(Protocol):
    """Brings blobs here."""

    async def fetch(
        self,
        blob: BlobHash,
        find_sources: Callable[[], Awaitable[list[Contact]]],
        *,
        size_bytes: int | None = None,
    ) -> None:
        """Have a blob in the store; BlobError if there is no acceptable one, else Unavailable."""


class Contributions:
    """Brings updates and targets here, and says what is wrong with them."""

    def __init__(
        self,
        config: RunConfig,
        schema_hash: SchemaHash,
        store: BlobStore,
        swarm: Fetcher,
        directory: Members,
        tell: Callable[[Input | Event], None],
    ) -> None:
        self._config = config
        self._run_id = run_id(config)
        self._schema_hash = schema_hash
        self._store = store
        self._swarm = swarm
        self._directory = directory
        self._tell = tell
        self.genesis = BlockHash(bytes(DIGEST_BYTES))
        """Of the log that we follow: whatever its members sign names it."""
        self._kept: set[tuple[BlobHash, RoundIndex]] = set()
        self._entries: dict[Tier, tuple[TensorEntry, ...]] = {}
        self._looks: dict[asyncio.Task[None], tuple[RoundIndex, BlobHash]] = {}
        self._one_at_a_time = asyncio.Lock()  # decoding targets takes many times a blob's bytes

    def look_at(self, asked: FetchUpdate | FetchTargets) -> None:
        """Fetch and check what a commitment promises, and tell the member."""
        commitment: Commitment = asked.signed.message
        task = asyncio.create_task(self._look_at(asked), name="look-at-contribution")
        self._looks[task] = (commitment.round, commitment.blob_hash)
        task.add_done_callback(self._looks.pop)

    def forget_rounds(self, forget: ForgetRounds) -> None:
        """Fetch nothing more for closed rounds, but what they accepted."""
        for task, (index, blob) in list(self._looks.items()):
            if index < forget.before and blob not in forget.wanted:
                task.cancel()

    async def close(self) -> None:
        """Look at nothing any more."""
        await end_tasks(tuple(self._looks))

    async def _look_at(self, asked: FetchUpdate | FetchTargets) -> None:
        signed, clock = asked.signed, asyncio.get_running_loop().time
        commitment: Commitment = signed.message
        began_s = clock()
        try:
            expected = self._expect(asked)
            _require_possible(commitment, expected)
            await self._fetch(commitment.blob_hash, (signed.sender,), commitment.size_bytes)
            fetched_s = clock()
            reasons, received = await self._check(asked, expected)
            if not reasons and (isinstance(asked, FetchUpdate) or asked.is_needed):
                await self._keep_good(commitment)
        except (Unavailable, StorageError) as error:
            _log.warning(
                "a contribution cannot be had",
                round=commitment.round,
                peer=short_id(signed.sender),
                cause=str(error),
            )
            self._tell(BlobMissing(signed))
        except BlobError as error:  # whoever is asked, there is no acceptable blob of this hash
            self._tell(BlobRefused(signed, str(error)))
        else:
            times = fetched_s - began_s, clock() - fetched_s
            held = BlobHeld(signed, *times)
            self._tell(BlobRefused(signed, str(reasons[0])) if reasons else held)
            if received is not None:
                self._tell(received)

    async def fetch(
        self, blob: BlobHash, round_index: RoundIndex, likely: Iterable[PeerId] = ()
    ) -> None:
        """Have a blob here for a round, from those who likely hold it or else from any member."""
        if (blob, round_index) not in self._kept:
            await self._keep_beside(blob, round_index)
        await self._fetch(blob, likely)

    async def fetch_accepted(self, closed: ClosedRound) -> None:
        """Have all updates of a settled round here."""
        await asyncio.gather(
            *(self.fetch(one.blob_hash, closed.round, (one.trainer,)) for one in closed.accepted)
        )

    async def fetch_lesson(self, update: BlobHash, round_index: RoundIndex) -> None:
        """Have the targets here that a student's update was made with; StorageError if not."""
        lesson = read_layout(self._store.read(update)).header.lesson
        if lesson is None:
            return
        try:
            await self.fetch(lesson.commitment.blob_hash, round_index)
        except (Unavailable, BlobError) as error:
            raise StorageError(f"a student's lesson cannot be had: {error}") from error

    async def most_anomalous_peer(
        self, rounds: Iterable[Mapping[PeerId, BlobHash]], suspects: frozenset[PeerId]
    ) -> PeerId | None:
        """Whose updates look least like work, as far as they are still here."""
        updates = (
            {peer: self._open_update(blob) for peer, blob in one.items() if self._store.has(blob)}
            for one in rounds
        )
        return await asyncio.to_thread(most_anomalous_peer, updates, suspects)

    def _open_update(self, blob: BlobHash) -> Update[StoredVotes]:
        return open_update(read_layout(self._store.read(blob)))

    async def _fetch(
        self, blob: BlobHash, likely: Iterable[PeerId], size_bytes: int | None = None
    ) -> None:
        """Have a blob here for a look; the store may drop it as soon as it needs the room."""
        first = list(likely)

        async def find_sources() -> list[Contact]:
            members = self._directory.members()
            preferred = [members[peer] for peer in first if peer in members]
            return preferred + [members[peer] for peer in members if peer not in first]

        await self._swarm.fetch(blob, find_sources, size_bytes=size_bytes)

    async def _check(
        self, asked: FetchUpdate | FetchTargets, expected: Expectation
    ) -> tuple[list[Reason], Received | None]:
        """Every reason to refuse a blob that is here as what was committed to.

        Of a good update also what its header says, for whoever watches.
        """
        commitment: Commitment = asked.signed.message
        size_bytes = len(self._store.read(commitment.blob_hash))
        if size_bytes != commitment.size_bytes:  # it was here already, or came for somebody else
            cause = f"{size_bytes} bytes, its commitment says {commitment.size_bytes}"
            return [Reason(Flaw.SIZE, cause)], None
        if isinstance(asked, FetchUpdate):
            return await asyncio.to_thread(self._check_update, asked, expected)
        async with self._one_at_a_time:
            reasons = await asyncio.to_thread(
                lambda: validate_blob(self._store.read(commitment.blob_hash), expected)
            )
        return reasons, None

    async def _keep_good(self, commitment: Commitment) -> None:
        """Hold what was found good; only that, or promises alone could fill the store."""
        if not await self._keep_beside(commitment.blob_hash, commitment.round):
            cause = f"blob {short_id(commitment.blob_hash)} had to make room for others"
            raise Unavailable(cause, "raise the store's budget")

    def keep(self, blob: BlobHash, round_index: RoundIndex) -> bool:
        """Do not let the store drop a blob before its round is forgotten; whether it is here."""
        is_here = self._store.pin(blob, round_index)
        self._kept.add((blob, round_index))
        return is_here

    async def _keep_beside(self, blob: BlobHash, round_index: RoundIndex) -> bool:
        """The same while others go on: the store's lock may be held for a disk's sync."""
        is_here = await asyncio.to_thread(self._store.pin, blob, round_index)
        self._kept.add((blob, round_index))
        return is_here

    def forget_before(self, round_index: RoundIndex) -> None:
        """Let the store drop what was kept for earlier rounds."""
        self._store.release_rounds(round_index)
        self._kept = {one for one in self._kept if one[1] >= round_index}

    def _check_update(
        self, asked: FetchUpdate, expected: Expectation
    ) -> tuple[list[Reason], Received | None]:
        signed, commitment = asked.signed, asked.signed.message
        data = self._store.read(commitment.blob_hash)
        reasons = validate_blob(data, expected)
        if reasons:
            return reasons, None
        header, batch = read_layout(data).header, commitment.batch
        if asked.opened.learning_rate_bits != 0 and not has_votes(header):
            return [_NOTHING], None
        fault = self._find_lesson_fault(header, asked)
        if fault is not None:
            return [Reason(Flaw.UNEXPECTED, f"lesson: {fault}")], None
        said = (header.loss, header.tokens)
        return [], Received(commitment.round, signed.sender, batch.start, batch.end, *said)

    def _find_lesson_fault(self, header: BlobHeader, asked: FetchUpdate) -> str | None:
        """Why an update does not prove what its teacher gave it, if it had to learn from one.

        Without that nobody could do a student's work again.
        """
        lesson, slot = header.lesson, asked.slot
        if not is_student(self._config.distillation, asked.opened, slot):
            return None if lesson is None else "this trainer has no teacher"
        if lesson is None and self._config.distillation.teachers:
            return None  # the teacher was late: this is what the data says
        if lesson is None or slot.teacher is None:
            return "a student's update names its teacher's targets"
        one = lesson.commitment
        if (one.epoch, one.round, one.batch) != (header.epoch, header.round, header.batch):
            return "these targets are for another batch"
        try:
            require_signed(verify, self.genesis, slot.teacher, one, lesson.signature)
        except Rejected as rejected:
            return rejected.cause
        return None

    def _expect(self, asked: FetchUpdate | FetchTargets) -> Expectation:
        commitment: Commitment = asked.signed.message
        if isinstance(asked, FetchUpdate):
            return self._expect_update(commitment, asked.opened, asked.slot)
        return self._expect_targets(commitment, asked.signed.sender)

    def _expect_targets(self, commitment: Commitment, teacher: PeerId) -> Expectation:
        origin = Origin(
            run_id=self._run_id,
            epoch=commitment.epoch,
            round=commitment.round,
            tier=Tier(0),
            schema_hash=self._schema_hash,
            batch=commitment.batch,
            producer=teacher,
        )
        return expect_run_targets(
            self._config,
            origin,
            max_bytes=commitment.size_bytes,
            payload_hash=commitment.payload_hash,
        )

    def _expect_update(self, commitment: Commitment, opened: OpenRound, slot: Slot) -> Expectation:
        return Expectation(
            max_bytes=commitment.size_bytes,
            kind=BlobKind.UPDATE,
            run_id=self._run_id,
            epoch=commitment.epoch,
            round=opened.round,
            batch=slot.batch,
            producer=slot.trainer,
            tier=slot.tier,
            schema_hash=self._schema_hash,
            codec=None,
            tensors=self._tensors(slot.tier),
            tokens=slot.batch.size * self._config.data.sequence_length,
            payload_hash=commitment.payload_hash,
            vocab_size=None,
        )

    def _tensors(self, tier: Tier) -> tuple[TensorEntry, ...]:
        if tier not in self._entries:
            self._entries[tier] = list_tensors(parameter_shapes(self._config.model, tier))
        return self._entries[tier]


def _require_possible(commitment: Commitment, expected: Expectation) -> None:
    """A BlobError for a size that no such blob has, before anybody is asked for it."""
    if not 0 < commitment.size_bytes <= expected.most_bytes:
        cause = f"{commitment.size_bytes} bytes, 1 to {expected.most_bytes} are possible"
        raise BlobError(str(Reason(Flaw.SIZE, cause)))

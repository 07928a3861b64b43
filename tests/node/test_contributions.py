"""What others commit to: fetched, checked against the log and the run's configuration, kept."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from psyche_p2p.blobs import (
    BlobError,
    BlobStore,
    Origin,
    SealedBlob,
    seal_run_targets,
    seal_teacher_targets,
    seal_update,
)
from psyche_p2p.codec import TopLogits, VectorLayout
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import Signed
from psyche_p2p.errors import Unavailable
from psyche_p2p.events import Event, Received
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, Tier
from psyche_p2p.member.effects import FetchTargets, FetchUpdate, ForgetRounds
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, Input
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.node.training.contributions import Contributions
from psyche_p2p.wire import Commitment, SignedCommitment
from psyche_p2p.wire.records import OpenRound, Slot
from tests.codec.builders import make_votes
from tests.coordinator.closing import head
from tests.coordinator.world import SCHEMA, make_config
from tests.member.follower import in_training

TOP_K = 5
TIERS = {1: 0, 2: 0, 3: 1}
FORMS = ("plain", "compact")


def config_of(form: str = "plain") -> RunConfig:
    distillation = {"enabled": True, "top_k": TOP_K, "targets_form": form, "logits_to_keep": 8}
    return make_config(distillation=distillation | {"targets_wait_s": 30.0})


class Shelf:
    """What stands for the swarm: a blob is here, or it cannot be had."""

    def __init__(self, store: BlobStore) -> None:
        self._store = store
        self.asked: list[BlobHash] = []
        self.unacceptable: set[BlobHash] = set()
        self.is_slow = False

    async def fetch(
        self, blob: BlobHash, _find_sources: object, *, size_bytes: int | None = None
    ) -> None:
        self.asked.append(blob)
        if self.is_slow:
            await asyncio.Event().wait()
        if blob in self.unacceptable:
            raise BlobError("a manifest of 3 chunks for 9 bytes, which are 1")
        if not self._store.has(blob):
            raise Unavailable("nobody has it")


class Bench:
    """The blobs of a round with a student and its teacher, and what is said of them."""

    def __init__(self, folder: Path, form: str = "plain") -> None:
        self.config = config_of(form)
        self.world = in_training(self.config, TIERS)
        self.opened: OpenRound = head(self.world)
        self.slot: Slot = next(one for one in self.opened.slots if one.teacher is not None)
        assert self.slot.teacher is not None
        self.student, self.teacher = self.slot.trainer, self.slot.teacher
        self.store = BlobStore.open(folder / "store", 1 << 30)
        self.shelf = Shelf(self.store)

    def look_at(self, asked: FetchTargets | FetchUpdate) -> Input:
        """What the member is told of a blob."""
        (told,) = self.hear(asked, 1)
        assert not isinstance(told, Event)
        return told

    def hear(self, asked: FetchTargets | FetchUpdate, count: int) -> list[Input | Event]:
        """So much of what the member and those who watch are told of a blob."""

        async def scenario() -> list[Input | Event]:
            told = asyncio.Queue[Input | Event]()
            contributions = self.open(told.put_nowait)
            contributions.look_at(asked)
            return [await told.get() for _ in range(count)]

        return asyncio.run(scenario())

    def open(self, tell: Callable[[Input | Event], None]) -> Contributions:
        nobody: Any = None
        contributions = Contributions(self.config, SCHEMA, self.store, self.shelf, nobody, tell)
        contributions.genesis = self.world.state.genesis
        return contributions

    def origin(self, **changes: Any) -> Origin:
        origin = Origin(
            run_id=self.world.run_id,
            epoch=self.world.state.epoch,
            round=self.opened.round,
            tier=Tier(0),
            schema_hash=SCHEMA,
            batch=self.slot.batch,
            producer=self.teacher,
        )
        return replace(origin, **changes)

    def committed(self, sealed: SealedBlob, by: PeerId | None = None, **changes: Any) -> Signed:
        """Someone's word, the teacher's if nobody is named, for a blob that is here."""
        commitment = Commitment(
            epoch=self.world.state.epoch,
            round=self.opened.round,
            batch=self.slot.batch,
            blob_hash=self.store.add(sealed),
            size_bytes=sealed.manifest.size_bytes,
            payload_hash=sealed.header.payload_hash,
            tokens_per_s=0,
        )
        return self.world.say(by or self.teacher, replace(commitment, **changes))

    # Targets

    def top(self) -> TopLogits:
        """Targets of a teacher that gives each of its k words the same tenth of the probability."""
        shape = (self.slot.batch.size, 8, TOP_K)
        indices = np.broadcast_to(np.arange(0, 10 * TOP_K, 10), shape)
        logits = np.zeros(shape, np.float32)
        return TopLogits(indices, logits, np.full(shape[:2], np.log(10), np.float32))

    def plain(self, top: TopLogits) -> SealedBlob:
        """A plain blob of these targets, whatever they are."""
        return seal_teacher_targets(
            self.origin(),
            top.indices.astype(np.uint16),
            top.logits.astype(np.float16),
            top.logsumexp.astype(np.float32),
            tokens=self.slot.batch.size * 128,
            loss=0.0,
        )

    def targets(self, **origin: Any) -> SealedBlob:
        return seal_run_targets(self.config, self.origin(**origin), self.top())

    # Updates

    def lesson(self, **changes: Any) -> SignedCommitment:
        """The teacher's word for its targets, or somebody else's."""
        said = self.committed(self.targets(), **changes)
        return SignedCommitment(said.message, said.signature)

    def update(
        self,
        share: float = 0.1,
        *,
        is_taught: bool = True,
        lesson: SignedCommitment | None = None,
        **origin: Any,
    ) -> SealedBlob:
        """The student's update, with votes on a share of the parameters."""
        whole = self.origin(tier=self.slot.tier, producer=self.student)
        layout = VectorLayout.of(parameter_shapes(self.config.model, self.slot.tier))
        votes = make_votes(layout.size, np.random.default_rng(0), share)
        tokens = self.slot.batch.size * 128
        return seal_update(
            replace(whole, **origin),
            layout,
            votes,
            tokens=tokens,
            loss=2.5,
            lesson=lesson or self.lesson() if is_taught else None,
        )

    def asked_update(self, sealed: SealedBlob, learning_rate_bits: int = 1) -> FetchUpdate:
        opened = replace(self.opened, learning_rate_bits=learning_rate_bits)
        return FetchUpdate(self.committed(sealed, by=self.student), opened, self.slot)


def reason(told: Input) -> str:
    """Why a blob is refused."""
    assert isinstance(told, BlobRefused), told
    return told.reason


# Targets


def changed(**fields: Callable[[TopLogits], Any]) -> Callable[[Bench], SealedBlob]:
    def seal(at: Bench) -> SealedBlob:
        top = at.top()
        return at.plain(replace(top, **{name: make(top) for name, make in fields.items()}))

    return seal


def elsewhere(**origin: Any) -> Callable[[Bench], SealedBlob]:
    return lambda at: at.targets(**origin)


BAD_TARGETS: dict[str, tuple[Callable[[Bench], SealedBlob], str]] = {
    "wrong batch": (elsewhere(batch=BatchInterval(900, 908)), "unexpected: batch [900, 908)"),
    "wrong round": (elsewhere(round=RoundIndex(7)), "unexpected: round 7"),
    "wrong epoch": (elsewhere(epoch=EpochIndex(7)), "unexpected: epoch 7"),
    "wrong tier": (elsewhere(tier=Tier(1)), "unexpected: tier 1"),
    "wrong shape": (
        changed(indices=lambda t: t.indices[..., :4], logits=lambda t: t.logits[..., :4]),
        "unexpected: tensors",
    ),
    "NaN": (changed(logits=lambda t: t.logits * np.float32("nan")), "not finite"),
    "infinity": (changed(logsumexp=lambda t: t.logsumexp + np.float32("inf")), "not finite"),
    "unsorted": (changed(indices=lambda t: t.indices[..., ::-1]), "do not rise strictly"),
    "beyond the vocabulary": (changed(indices=lambda t: t.indices + 250), "the vocabulary has"),
    "mass above 1": (changed(logsumexp=lambda t: t.logsumexp - 4), "of the probability"),
    "another form": (
        lambda at: seal_run_targets(config_of("compact"), at.origin(), at.top()),
        "unexpected: tensors",
    ),
}


@pytest.mark.parametrize("name", BAD_TARGETS)
def test_targets_that_are_no_good_are_refused_with_the_reason(tmp_path: Path, name: str) -> None:
    make, expected = BAD_TARGETS[name]
    at = Bench(tmp_path)
    signed = at.committed(make(at))
    refused = at.look_at(FetchTargets(signed, is_needed=False))
    assert expected in reason(refused)
    assert refused == BlobRefused(signed, reason(refused))


def test_a_commitment_that_is_not_its_blobs_is_refused(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    good = at.targets()
    too_small = at.committed(good, size_bytes=10)
    other_payload = at.committed(good, payload_hash=BlobHash(bytes(32)))
    for signed, expected in ((too_small, "size: "), (other_payload, "payload_hash ")):
        assert expected in reason(at.look_at(FetchTargets(signed, is_needed=False)))


async def test_what_is_kept_is_noted_by_one_thread_alone(tmp_path: Path) -> None:
    """Another that adds to it while we forget rounds would end the peer."""
    at, owner = Bench(tmp_path), threading.get_ident()

    class Own(set[Any]):
        def add(self, one: Any) -> None:
            assert threading.get_ident() == owner
            super().add(one)

    contributions = at.open(lambda _: None)
    contributions._kept = Own()
    await contributions.fetch(at.store.add(at.targets()), at.opened.round)
    assert len(contributions._kept) == 1


def test_an_update_must_have_the_size_that_was_committed_to(tmp_path: Path) -> None:
    """Blocks carry the commitment: whoever held a blob under a false one would attest in vain."""
    at = Bench(tmp_path)
    asked = at.asked_update(at.update())
    true_bytes = asked.signed.message.size_bytes
    for size_bytes in (true_bytes - 1, true_bytes + 1):
        lie = replace(asked.signed.message, size_bytes=size_bytes)
        refused = at.look_at(replace(asked, signed=at.world.say(at.student, lie)))
        assert reason(refused) == f"size: {true_bytes} bytes, its commitment says {size_bytes}"
    assert at.store.usage().pinned_bytes == 0


@pytest.mark.parametrize("size_bytes", [0, 1 << 30, 1 << 40])
def test_what_is_larger_than_its_slot_can_need_is_refused_unread(
    tmp_path: Path, size_bytes: int
) -> None:
    at = Bench(tmp_path)
    update = at.asked_update(at.update())
    lie = at.world.say(at.student, replace(update.signed.message, size_bytes=size_bytes))
    targets = at.committed(at.targets(), size_bytes=size_bytes)
    for asked in (replace(update, signed=lie), FetchTargets(targets, is_needed=True)):
        assert reason(at.look_at(asked)).startswith(f"size: {size_bytes} bytes, 1 to ")
    assert at.shelf.asked == []


def test_only_what_was_found_good_is_held(tmp_path: Path) -> None:
    """Promises alone could fill the store otherwise, and nothing would ever make room."""
    at = Bench(tmp_path)
    bad, missing = at.asked_update(at.update(share=0.0)), at.asked_update(at.update())
    assert isinstance(at.look_at(bad), BlobRefused)
    at.store.remove(missing.signed.message.blob_hash)
    assert at.look_at(missing) == BlobMissing(missing.signed)
    for asked in (bad, missing):
        assert at.store.holders(asked.signed.message.blob_hash) == []


def test_a_blob_that_cannot_be_one_is_refused(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    signed = at.committed(at.targets())
    at.shelf.unacceptable.add(signed.message.blob_hash)
    assert "3 chunks" in reason(at.look_at(FetchTargets(signed, is_needed=False)))


@pytest.mark.parametrize("form", FORMS)
def test_good_targets_are_kept_only_for_their_student(tmp_path: Path, form: str) -> None:
    at = Bench(tmp_path, form)
    signed = at.committed(at.targets())
    for is_needed, holders in ((False, []), (True, [at.opened.round])):
        held = at.look_at(FetchTargets(signed, is_needed))
        assert isinstance(held, BlobHeld)
        assert held.signed == signed
        assert at.store.holders(signed.message.blob_hash) == holders


def test_what_cannot_be_had_is_not_refused(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    sealed = at.targets()
    signed = at.committed(sealed)
    at.store.remove(signed.message.blob_hash)
    assert at.look_at(FetchTargets(signed, is_needed=False)) == BlobMissing(signed)
    at.store.add(sealed)
    held = at.look_at(FetchTargets(signed, is_needed=False))
    assert isinstance(held, BlobHeld)


# Updates


def test_a_good_update_is_kept_until_its_round_is_forgotten(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    asked = at.asked_update(at.update())
    held, received = at.hear(asked, 2)
    assert isinstance(held, BlobHeld)
    batch = at.slot.batch
    tokens = batch.size * 128
    said = (at.opened.round, at.student, batch.start, batch.end, 2.5, tokens)
    assert received == Received(*said)
    blob = asked.signed.message.blob_hash
    assert at.store.holders(blob) == [at.opened.round]
    at.open(print).forget_before(RoundIndex(at.opened.round + 1))
    assert at.store.holders(blob) == []


BAD_UPDATES: dict[str, tuple[Callable[[Bench], SealedBlob], str]] = {
    "wrong batch": (
        lambda at: at.update(batch=BatchInterval(900, 908)),
        "unexpected: batch [900, 908)",
    ),
    "wrong round": (lambda at: at.update(round=RoundIndex(7)), "unexpected: round 7"),
    "wrong epoch": (lambda at: at.update(epoch=EpochIndex(7)), "unexpected: epoch 7"),
    "wrong tier": (lambda at: at.update(tier=Tier(0)), "unexpected: tier 0"),
    "another's work": (lambda at: at.update(producer=at.teacher), "unexpected: producer"),
    "nothing in it": (lambda at: at.update(share=0.0), "it carries nothing: not one vote"),
    "targets": (lambda at: at.targets(), "unexpected: kind"),
    "what somebody else made up": (
        lambda at: at.update(lesson=at.lesson(by=at.student)),
        "did not sign this Commitment",
    ),
    "an earlier lesson": (
        lambda at: at.update(lesson=at.lesson(round=RoundIndex(7))),
        "lesson: these targets are for another batch",
    ),
    "no lesson": (
        lambda at: at.update(is_taught=False),
        "names its teacher's targets",
    ),
}


@pytest.mark.parametrize("name", BAD_UPDATES)
def test_an_update_that_is_no_good_is_refused_with_the_reason(tmp_path: Path, name: str) -> None:
    make, expected = BAD_UPDATES[name]
    at = Bench(tmp_path)
    assert expected in reason(at.look_at(at.asked_update(make(at))))


def test_an_update_may_be_empty_where_nothing_was_to_be_learned(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    held = at.look_at(at.asked_update(at.update(share=0.0), learning_rate_bits=0))
    assert isinstance(held, BlobHeld)


def test_for_a_closed_round_only_what_it_accepted_is_still_fetched(tmp_path: Path) -> None:
    async def scenario(at: Bench) -> None:
        at.shelf.is_slow = True
        contributions = at.open(print)
        accepted = at.asked_update(at.update())
        contributions.look_at(accepted)
        contributions.look_at(FetchTargets(at.committed(at.targets()), is_needed=False))
        looks = [one for one in asyncio.all_tasks() if one.get_name() == "look-at-contribution"]
        ended = []
        for before in (at.opened.round, at.opened.round + 1):
            wanted = [accepted.signed.message.blob_hash]
            contributions.forget_rounds(ForgetRounds(RoundIndex(before), wanted))
            done, _ = await asyncio.wait(looks, timeout=0.1, return_when=asyncio.FIRST_COMPLETED)
            ended.append(len(done))
        assert ended == [0, 1]
        await contributions.close()
        assert all(task.cancelled() for task in looks)

    asyncio.run(scenario(Bench(tmp_path)))

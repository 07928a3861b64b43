"""Fetching, validation and retention of committed updates and teacher targets."""

import asyncio
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
import zstandard
from lab.virtual.loop import run_virtually

from psyche_p2p.blobs import (
    BlobError,
    BlobStore,
    Origin,
    SealedBlob,
    seal_teacher_targets,
)
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.shards import SALT, encode_stripes
from psyche_p2p.codec import BLOCK, Quantized, TopLogits
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.events import Event, Received
from psyche_p2p.common.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import Signed
from psyche_p2p.member.effects import FetchTargets, FetchUpdate, ForgetRounds
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, Input
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.node.jobs.contributions import Contributions
from psyche_p2p.training.ipc.rounds import compute_norm_bound
from psyche_p2p.wire import Commitment, SignedCommitment
from psyche_p2p.wire.messages import Prefix
from psyche_p2p.wire.records import OpenRound, Slot
from tests.support.blobs.builders import make_stripes, seal_stripes
from tests.support.blobs.store import count_pinned_bytes, list_pinning_rounds
from tests.support.coordinator.closing import head
from tests.support.coordinator.world import make_config
from tests.support.member.follower import in_training
from tests.support.training.messages import ONE_EARLY_STEP

TOP_K = 5
TIERS = {1: 0, 2: 0, 3: 1}


def config_of() -> RunConfig:
    distillation = {"enabled": True, "top_k": TOP_K}
    return make_config(
        distillation=distillation,
        model={"hidden_size": 32, "intermediate_size": 64, "num_layers": 1},
        optimizer={"name": "adamw", "bits": 4},
    )


class FakeSwarm:
    """A fake swarm: a blob is either in the store or unavailable."""

    def __init__(self, store: BlobStore) -> None:
        self._store = store
        self.requested: list[BlobHash] = []
        self.unacceptable: set[BlobHash] = set()
        self.is_slow = False

    async def add(self, blob: SealedBlob) -> None:
        self._store.add(blob)

    async def fetch(
        self, blob: BlobHash, _find_sources: object, *, size_bytes: int | None = None
    ) -> None:
        self.requested.append(blob)
        if self.is_slow:
            await asyncio.Event().wait()
        if blob in self.unacceptable:
            raise BlobError("a manifest of 3 chunks for 9 bytes, which are 1")
        if not self._store.has(blob):
            raise Unavailable("no peer has it")


class Harness:
    """A round with a student and its teacher, and builders of their blobs and commitments."""

    def __init__(self, folder: Path) -> None:
        self.config = config_of()
        self.world = in_training(self.config, TIERS)
        self.opened: OpenRound = head(self.world)
        self.slot: Slot = next(slot for slot in self.opened.slots if slot.teacher is not None)
        assert self.slot.teacher is not None
        self.student, self.teacher = self.slot.trainer, self.slot.teacher
        self.store = BlobStore.open(folder / "store", 1 << 30)
        self.swarm = FakeSwarm(self.store)

    def check(self, request: FetchTargets | FetchUpdate) -> Input:
        """Check a blob, and return the input for the member."""
        (dispatched,) = self.collect(request, 1)
        assert not isinstance(dispatched, Event)
        return dispatched

    def collect(self, request: FetchTargets | FetchUpdate, count: int) -> list[Input | Event]:
        """Check a blob, and return the first `count` inputs and events."""

        async def scenario() -> list[Input | Event]:
            dispatched = asyncio.Queue[Input | Event]()
            contributions = self.open(dispatched.put_nowait)
            contributions.start_check(request)
            return [await dispatched.get() for _ in range(count)]

        return asyncio.run(scenario())

    def open(self, dispatch: Callable[[Input | Event], None]) -> Contributions:
        no_directory: Any = None
        contributions = Contributions(
            self.config, self.store, self.swarm, no_directory, Random(0), dispatch
        )
        contributions.genesis = self.world.state.genesis
        return contributions

    def origin(self, **changes: Any) -> Origin:
        origin = Origin(
            run_id=self.world.run_id,
            epoch=self.world.state.epoch,
            round=self.opened.round,
            tier=Tier(0),
            schema_hash=schema_hash(model_schema(self.config.model)),
            batch=self.slot.batch,
            producer=self.teacher,
            param_round=self.opened.round,
        )
        return replace(origin, **changes)

    def committed(self, sealed: SealedBlob, by: PeerId | None = None, **changes: Any) -> Signed:
        """Store a blob and sign a commitment to it, by default as the teacher."""
        commitment = Commitment(
            epoch=self.world.state.epoch,
            round=self.opened.round,
            batch=self.slot.batch,
            blob_hash=self.store.add(sealed),
            size_bytes=sealed.manifest.size_bytes,
            payload_hash=sealed.header.payload_hash,
            tokens_per_s=0,
        )
        return self.world.sign(by or self.teacher, replace(commitment, **changes))

    # Targets

    def top(self) -> TopLogits:
        """Build targets that give each of the top k tokens a probability of 0.1."""
        shape = (self.slot.batch.size, self.config.data.sequence_length, TOP_K)
        indices = np.broadcast_to(np.arange(0, 10 * TOP_K, 10), shape)
        logits = np.zeros(shape, np.float32)
        return TopLogits(indices, logits, np.full(shape[:2], np.log(10), np.float32))

    def targets(self, **origin: Any) -> SealedBlob:
        return seal_teacher_targets(self.origin(**origin), self.top(), self.config.model.vocab_size)

    # Updates

    def targets_commitment(self, **changes: Any) -> SignedCommitment:
        """Sign a commitment to the targets, by default as the teacher."""
        said = self.committed(self.targets(), **changes)
        return SignedCommitment(said.message, said.signature)

    def stripes(self, norm: float = 0.5, bits: int = 4) -> list[Quantized]:
        """Quantize a random update, whose norm is this part of the bound."""
        norm *= compute_norm_bound(self.config, self.opened.local_steps)
        return make_stripes(self.config.model, tier=self.slot.tier, bits=bits, norm=norm)

    def update(
        self,
        stripes: list[Quantized] | None = None,
        header: dict[str, Any] | None = None,
        **origin: Any,
    ) -> SealedBlob:
        """Seal the student's update; `header` has fields of `draft_header`."""
        whole = replace(self.origin(tier=self.slot.tier, producer=self.student), **origin)
        fields = {
            "tokens": self.slot.batch.size * 128,
            "prefix": Prefix(self.slot.batch.size),
            "targets_commitment": self.targets_commitment(),
            **(header or {}),
        }
        return seal_stripes(stripes or self.stripes(), whole, self.config.model, **fields)[0]

    def update_request(self, sealed: SealedBlob, **commitment: Any) -> FetchUpdate:
        signed = self.committed(sealed, by=self.student, **commitment)
        return FetchUpdate(signed, self.opened, self.slot)


def reason(dispatched: Input) -> str:
    """Return the reason of a `BlobRefused`."""
    assert isinstance(dispatched, BlobRefused), dispatched
    return dispatched.reason


# Targets


def changed(**fields: Callable[[TopLogits], Any]) -> Callable[[Harness], SealedBlob]:
    def seal(harness: Harness) -> SealedBlob:
        top = harness.top()
        top = replace(top, **{name: make(top) for name, make in fields.items()})
        return seal_teacher_targets(harness.origin(), top, harness.config.model.vocab_size)

    return seal


def elsewhere(**origin: Any) -> Callable[[Harness], SealedBlob]:
    return lambda harness: harness.targets(**origin)


BAD_TARGETS: dict[str, tuple[Callable[[Harness], SealedBlob], str]] = {
    "wrong batch": (elsewhere(batch=BatchInterval(900, 908)), "unexpected: batch [900, 908)"),
    "wrong round": (elsewhere(round=RoundIndex(7)), "unexpected: round 7"),
    "wrong epoch": (elsewhere(epoch=EpochIndex(7)), "unexpected: epoch 7"),
    "wrong tier": (elsewhere(tier=Tier(1)), "unexpected: tier 1"),
    "wrong shape": (
        changed(indices=lambda t: t.indices[..., :4], logits=lambda t: t.logits[..., :4]),
        "unexpected: codec",
    ),
    "beyond the vocabulary": (changed(indices=lambda t: t.indices + 250), "the vocabulary has"),
    "mass above 1": (changed(logsumexp=lambda t: t.logsumexp - 4), "of the probability"),
    "another vocabulary": (
        lambda harness: seal_teacher_targets(harness.origin(), harness.top(), 1000),
        "unexpected: codec",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BAD_TARGETS)
def test_invalid_targets_are_refused_with_the_reason(tmp_path: Path, name: str) -> None:
    make, expected = BAD_TARGETS[name]
    harness = Harness(tmp_path)
    signed = harness.committed(make(harness))
    refused = harness.check(FetchTargets(signed))
    assert expected in reason(refused)
    assert refused == BlobRefused(signed, reason(refused))


def test_commitment_that_mismatches_its_blob_is_refused(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    good = harness.targets()
    too_small = harness.committed(good, size_bytes=10)
    other_payload = harness.committed(good, payload_hash=BlobHash(bytes(32)))
    for signed, expected in ((too_small, "size: "), (other_payload, "payload_hash ")):
        assert expected in reason(harness.check(FetchTargets(signed)))


async def test_pinned_set_is_modified_only_on_the_event_loop(tmp_path: Path) -> None:
    """Another thread that adds to the set during `forget_before` would crash the peer."""
    harness, owner = Harness(tmp_path), threading.get_ident()

    class Own(set[Any]):
        def add(self, element: Any) -> None:
            assert threading.get_ident() == owner
            super().add(element)

    contributions = harness.open(lambda _: None)
    contributions._kept = Own()
    await contributions.fetch(harness.store.add(harness.targets()), harness.opened.round)
    assert len(contributions._kept) == 1


def test_an_update_must_have_the_size_that_was_committed_to(tmp_path: Path) -> None:
    """Blocks carry the commitment, so an attestation under a false size would be useless."""
    harness = Harness(tmp_path)
    request = harness.update_request(harness.update())
    true_bytes = request.signed.message.size_bytes
    for size_bytes in (true_bytes - 1, true_bytes + 1):
        forged = replace(request.signed.message, size_bytes=size_bytes)
        refused = harness.check(
            replace(request, signed=harness.world.sign(harness.student, forged))
        )
        assert reason(refused) == f"size: {true_bytes} bytes, its commitment says {size_bytes}"
    assert count_pinned_bytes(harness.store) == 0


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [0, 1 << 30, 1 << 40])
def test_impossible_size_is_refused_without_a_fetch(tmp_path: Path, size_bytes: int) -> None:
    harness = Harness(tmp_path)
    update = harness.update_request(harness.update())
    forged = harness.world.sign(
        harness.student, replace(update.signed.message, size_bytes=size_bytes)
    )
    targets = harness.committed(harness.targets(), size_bytes=size_bytes)
    for request in (replace(update, signed=forged), FetchTargets(targets)):
        assert reason(harness.check(request)).startswith(f"size: {size_bytes} bytes, 1 to ")
    assert harness.swarm.requested == []


def test_only_valid_blobs_are_pinned(tmp_path: Path) -> None:
    """Otherwise commitments alone could fill the store with pinned blobs."""
    harness = Harness(tmp_path)
    bad, missing = (
        harness.update_request(harness.update(harness.stripes(2))),
        harness.update_request(harness.update()),
    )
    assert isinstance(harness.check(bad), BlobRefused)
    harness.store.remove(missing.signed.message.blob_hash)
    assert harness.check(missing) == BlobMissing(missing.signed)
    for request in (bad, missing):
        assert list_pinning_rounds(harness.store, request.signed.message.blob_hash) == []


def test_blob_with_an_invalid_manifest_is_refused(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    signed = harness.committed(harness.targets())
    harness.swarm.unacceptable.add(signed.message.blob_hash)
    assert "3 chunks" in reason(harness.check(FetchTargets(signed)))


def test_good_targets_are_kept(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    signed = harness.committed(harness.targets())
    held = harness.check(FetchTargets(signed))
    assert isinstance(held, BlobHeld)
    assert held.signed == signed
    assert list_pinning_rounds(harness.store, signed.message.blob_hash) == [harness.opened.round]


@pytest.mark.parametrize(("param_round", "is_valid"), [(3, False), (4, True), (5, True)])
def test_targets_are_at_most_one_round_stale(
    tmp_path: Path, param_round: int, is_valid: bool
) -> None:
    """No peer could replay targets from older weights."""
    harness = Harness(tmp_path)
    harness.opened = replace(harness.opened, round=RoundIndex(5))
    signed = harness.committed(harness.targets(param_round=param_round))
    assert isinstance(harness.check(FetchTargets(signed, ONE_EARLY_STEP)), BlobHeld) == is_valid
    assert isinstance(harness.check(FetchTargets(signed)), BlobHeld) == (param_round == 5)


def test_unavailable_blob_is_missing_and_not_refused(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    sealed = harness.targets()
    signed = harness.committed(sealed)
    harness.store.remove(signed.message.blob_hash)
    assert harness.check(FetchTargets(signed)) == BlobMissing(signed)
    harness.store.add(sealed)
    held = harness.check(FetchTargets(signed))
    assert isinstance(held, BlobHeld)


# Updates


def test_a_good_update_is_kept_until_its_round_is_forgotten(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    request = harness.update_request(harness.update())
    held, received = harness.collect(request, 2)
    assert isinstance(held, BlobHeld)
    batch = harness.slot.batch
    tokens = batch.size * 128
    said = (harness.opened.round, harness.student, batch.start, batch.size, 2.5, tokens)
    assert received == Received(*said)
    blob = request.signed.message.blob_hash
    assert list_pinning_rounds(harness.store, blob) == [harness.opened.round]
    harness.open(print).forget_before(RoundIndex(harness.opened.round + 1))
    assert list_pinning_rounds(harness.store, blob) == []


def with_header(**fields: Any) -> Callable[[Harness], SealedBlob]:
    return lambda harness: harness.update(header=fields)


def forged(
    change: Callable[[bytes, int], bytes], salt: bytes = b""
) -> Callable[[Harness], SealedBlob]:
    """Return a sealer that changes the stripe, given with its number of blocks; all hashes fit."""

    def seal(harness: Harness) -> SealedBlob:
        (stripe,) = harness.stripes()
        sections = encode_stripes([change(stripe.encode(), len(stripe.codes_b))])
        return seal_blob(harness.update().header, [*sections, (SALT, salt)])

    return seal


def with_frame(make: Callable[[int], bytes]) -> Callable[[Harness], SealedBlob]:
    """Return a sealer with another zstd frame, which is made from the right size."""
    return forged(lambda data, blocks: data[: 1 + blocks] + make(blocks * BLOCK))


def compress(zeros: int, **options: Any) -> bytes:
    return zstandard.ZstdCompressor(1, **options).compress(bytes(zeros))


BAD_UPDATES: dict[str, tuple[Callable[[Harness], SealedBlob], str]] = {
    "wrong batch": (
        lambda harness: harness.update(batch=BatchInterval(900, 908)),
        "unexpected: batch [900, 908)",
    ),
    "more samples than the slot": (
        lambda harness: harness.update(batch=BatchInterval(harness.slot.batch.start, 100_000)),
        ", 100000)",
    ),
    "wrong round": (lambda harness: harness.update(round=RoundIndex(7)), "unexpected: round 7"),
    "wrong epoch": (lambda harness: harness.update(epoch=EpochIndex(7)), "unexpected: epoch 7"),
    "wrong tier": (lambda harness: harness.update(tier=Tier(0)), "unexpected: tier 0"),
    "another's work": (
        lambda harness: harness.update(producer=harness.teacher),
        "unexpected: producer",
    ),
    "too long": (
        lambda harness: harness.update(harness.stripes(1.16)),
        "content: the update's norm is 1.1",
    ),
    "huge scales": (
        lambda harness: harness.update(
            [replace(s, codes_b=np.full_like(s.codes_b, 255)) for s in harness.stripes()]
        ),
        "at most 1.125 is allowed",
    ),
    "wrong bit width": (
        lambda harness: harness.update(harness.stripes(bits=3)),
        "stripe 0 has 3 bits, the round has 4",
    ),
    "impossible bit width": (
        forged(lambda data, _: b"\x09" + data[1:]),
        "not a known bit width",
    ),
    "cut short": (forged(lambda data, _: data[:-1]), "zstd: "),
    "trailing bytes": (forged(lambda data, _: data + b"\0"), "zstd: "),
    "wrong length": (with_frame(lambda size: compress(size - 1)), "the integers take"),
    "decompression bomb": (
        with_frame(lambda _: compress(1 << 26)),
        "a zstd frame of 67108864 bytes",
    ),
    "bomb of no stated size": (
        with_frame(lambda _: compress(1 << 24, write_content_size=False)),
        "a zstd frame of -1 bytes",
    ),
    "salted copy": (forged(lambda data, _: data, salt=bytes(8)), "the salt is not"),
    "zeros without salt": (with_frame(compress), "the salt is not"),
    "too many tokens": (
        with_header(tokens=1 << 40),
        "1099511627776 predicted tokens, its samples have",
    ),
    "no prefix": (with_header(prefix=None), "its header does not state the"),
    "other tiers": (with_header(max_tier=1), "max_tier 1, the run has 2"),
    "previous against the commitment": (
        with_header(previous=BlobHash(bytes(32))),
        "previous: it contradicts the commitment",
    ),
    "targets": (lambda harness: harness.targets(), "unexpected: kind"),
    "forged targets commitment": (
        lambda harness: harness.update(
            header={"targets_commitment": harness.targets_commitment(by=harness.student)}
        ),
        "did not sign this Commitment",
    ),
    "targets of another round": (
        lambda harness: harness.update(
            header={"targets_commitment": harness.targets_commitment(round=RoundIndex(7))}
        ),
        "targets: these targets are for another batch",
    ),
    "no targets": (
        with_header(targets_commitment=None),
        "names its teacher's targets",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BAD_UPDATES)
def test_invalid_update_is_refused_with_the_reason(tmp_path: Path, name: str) -> None:
    make, expected = BAD_UPDATES[name]
    harness = Harness(tmp_path)
    assert expected in reason(harness.check(harness.update_request(make(harness))))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "committed", "tokens", "fault"),
    [
        (Prefix(1), 1, 128, ""),
        (Prefix(1), 1, 129, "129 predicted tokens, its samples have 128"),
        (Prefix(2), 1, 128, "does not state the 1 samples of its commitment"),
        (Prefix(1), 2, 128, "does not state the 2 samples of its commitment"),
        (Prefix(1000), 2, 128, "does not state the 2 samples of its commitment"),
        (Prefix(0), 0, 0, "0 samples, its slot allows 1 to"),
        (Prefix(1, steps=2), 1, 128, "its slot has 1"),
        (Prefix(1, steps=0), 1, 128, "0 of 0 steps are early"),
        (Prefix(1, steps=1, early_steps=1), 1, 128, "one must be late"),
    ],
)
def test_prefix_must_fit_the_offer_and_the_commitment(
    tmp_path: Path, prefix: Prefix, committed: int, tokens: int, fault: str
) -> None:
    harness = Harness(tmp_path)
    sealed = harness.update(header={"prefix": prefix, "tokens": tokens})
    untrained = harness.slot.batch.size - committed
    result = harness.check(harness.update_request(sealed, untrained=untrained))
    assert fault in reason(result) if fault else isinstance(result, BlobHeld)


@pytest.mark.parametrize("norm", [0.0, 1.08])
def test_update_from_zero_to_the_rounded_bound_is_valid(tmp_path: Path, norm: float) -> None:
    harness = Harness(tmp_path)
    request = harness.update_request(harness.update(harness.stripes(norm)))
    assert isinstance(harness.check(request), BlobHeld)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("param_round", "looks_ahead", "needs_previous", "fault"),
    [
        (4, True, True, ""),
        (4, False, False, ""),
        (3, False, False, "content: trained after 3 rounds, 4 were closed"),
        (5, True, True, "content: it looks ahead from weights that have the previous round"),
        (4, False, True, "unexpected: previous: it contradicts the commitment"),
    ],
)
def test_update_is_at_most_one_round_stale(
    tmp_path: Path, param_round: int, looks_ahead: bool, needs_previous: bool, fault: str
) -> None:
    harness = Harness(tmp_path)
    harness.opened = replace(harness.opened, round=RoundIndex(5), lookahead=ONE_EARLY_STEP)
    previous = BlobHash(bytes(32)) if looks_ahead else None
    sealed = harness.update(header={"previous": previous}, param_round=param_round)
    answer = harness.check(harness.update_request(sealed, needs_previous=needs_previous))
    assert ("" if isinstance(answer, BlobHeld) else reason(answer)) == fault


@pytest.mark.slow
def test_update_cannot_claim_early_steps_in_a_round_without_any(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    harness.opened = replace(harness.opened, round=RoundIndex(5), lookahead=None)
    answer = harness.check(harness.update_request(harness.update(param_round=4)))
    assert reason(answer) == "content: trained after 4 rounds, 5 were closed"


def test_closed_round_fetches_only_its_accepted_updates(tmp_path: Path) -> None:
    async def scenario(harness: Harness) -> None:
        harness.swarm.is_slow = True
        contributions = harness.open(print)
        accepted = harness.update_request(harness.update())
        contributions.start_check(accepted)
        contributions.start_check(FetchTargets(harness.committed(harness.targets())))
        checks = [task for task in asyncio.all_tasks() if task.get_name() == "check-contribution"]
        ended = []
        for before in (harness.opened.round, harness.opened.round + 1):
            wanted = [accepted.signed.message.blob_hash]
            contributions.forget_rounds(ForgetRounds(RoundIndex(before), wanted))
            done, _ = await asyncio.wait(checks, timeout=0.1, return_when=asyncio.FIRST_COMPLETED)
            ended.append(len(done))
        assert ended == [0, 1]
        await contributions.close()
        assert all(task.cancelled() for task in checks)

    run_virtually(scenario(Harness(tmp_path)))

"""A real peer that misbehaves on demand: `python -m lab.attacks.byzantine_peer start ...`.

This is the production peer, except that its driver tampers with the member's inputs and effects. It
is honest until `set_attack` selects an attack. Its `--trainer-command`, if any, is the lab's.
"""

import asyncio
import math
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice, pairwise
from types import MappingProxyType
from typing import Any

import numpy as np

from lab.attacks import forgery
from lab.attacks.catalogue import TRAINER_HARNESS, Attack, read_attack
from psyche_p2p.blobs import (
    BlobStore,
    SealedBlob,
    read_layout,
    read_teacher_targets,
    seal_teacher_targets,
    seal_update,
)
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.manifest import compute_manifest
from psyche_p2p.blobs.shards import measure_stripes, read_index
from psyche_p2p.cli.main import main
from psyche_p2p.codec import Quantized, TopLogits
from psyche_p2p.common import events
from psyche_p2p.common.ids import BatchInterval, BlobHash, ParamRoot, PeerId, RoundIndex
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import Signed, State
from psyche_p2p.coordinator.audits import is_closing
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.member.effects import Effect, Send, Train
from psyche_p2p.member.inputs import (
    AuditEnded,
    Input,
    ParametersChanged,
    ParametersRecounted,
    Roots,
    ShardReduced,
    TargetsMade,
    UpdateTrained,
)
from psyche_p2p.member.last_audits import HEARTBEAT_MS
from psyche_p2p.node.driver import Driver
from psyche_p2p.node.peer import Peer
from psyche_p2p.optim.aggregation import allow_for_rounding, choose_sum_bits
from psyche_p2p.training.ipc.rounds import compute_norm_bound, list_shards, read_update
from psyche_p2p.wire import Commitment, Join
from psyche_p2p.wire.messages import LastAudit, Prefix, ShardSum, WarmupDone
from psyche_p2p.wire.records import OpenRound

_WAIT_S = 0.02
_HASTE = 0.2
"""Fraction of the witnesses' patience that a straggler leaves for them to fetch its update."""
_JOINS_EACH = 4
_OVERSHOOT = 1.01
_SLIGHT_PUSH = 0.1
_LONG_SUM = 1.8
_OVERSTATEMENT = 1000


class ByzantineDriver(Driver):
    """A driver that tampers with its member's inputs and effects."""

    _old_work: Mapping[str, bytes] = MappingProxyType({})
    _last_batch: BatchInterval | None = None
    _overstated_in: RoundIndex | None = None
    _is_beating = False

    @property
    def attack(self) -> Attack:
        """The current attack."""
        return read_attack(self._services.run.options.home)

    def _dispatch(self, message: Input | events.Event) -> None:
        has_roots = isinstance(message, (ParametersChanged, ParametersRecounted))
        if self.attack is Attack.FALSE_HEARTBEATS and has_roots and is_closing(self.state):
            if not self._is_beating:
                self._beat()
            return  # without the last roots, its member signs no result
        if isinstance(message, UpdateTrained):
            self._commit(message.commitment)
            return
        if self.attack is Attack.BAD_TEACHER and isinstance(message, TargetsMade):
            message = TargetsMade(self.with_too_much_probability(message.commitment))
        if self.attack is Attack.FALSE_TARGETS and isinstance(message, TargetsMade):
            message = TargetsMade(self.with_reversed_targets(message.commitment))
        if self.attack is Attack.FALSE_ACCUSER and isinstance(message, AuditEnded):
            found = message.verdict and replace(message.verdict, is_failed=True)
            message = replace(message, verdict=found)
        if self.attack is Attack.FALSE_PASS and isinstance(message, AuditEnded):
            found = message.verdict and replace(message.verdict, is_failed=False)
            message = replace(message, verdict=found)
        if self.attack is Attack.FALSE_PARAMETERS and isinstance(message, ParametersChanged):
            # A lie about a settled root would only make this peer reload its weights for ever.
            unsettled = (index for index in message.roots if index > self.state.param_round)
            false = {index: with_false_root(message.roots[index]) for index in unsettled}
            message = replace(message, roots={**message.roots, **false})
        if self.attack is Attack.FALSE_PARAMETERS and isinstance(message, ParametersRecounted):
            message = replace(message, roots=with_false_root(message.roots))
        if self.attack is Attack.FALSE_SUM and isinstance(message, ShardReduced) and message.sum:
            message = replace(message, sum=self.with_negated_sum(message.sum, message.round))
        if self.attack is Attack.LONG_SUM and isinstance(message, ShardReduced) and message.sum:
            message = replace(message, sum=self.with_long_sum(message.sum, message.round))
        super()._dispatch(message)

    def _commit(self, honest: Commitment) -> None:
        """Commit to the attack's version of our update, retrying while the round is open."""
        honest, make = self._with_own_batch(honest), _WORK.get(self.attack)
        forged = make(self, honest) if make is not None else honest
        if forged is None and self._find_round(honest) is not None:  # not yet
            asyncio.get_running_loop().call_later(_WAIT_S, self._commit, honest)
        else:
            super()._dispatch(UpdateTrained(forged or honest))

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Train):
            self._overstate_speed(effect.opened.round)
            effect = replace(effect, slot=replace(effect.slot, batch=self._choose_batch(effect)))
        message, attack = effect.envelope.message if isinstance(effect, Send) else None, self.attack
        if (
            message is not None
            and attack is Attack.SILENT_ONCE_WARM
            and not isinstance(message, (Join, WarmupDone))
        ):
            return
        super()._perform(effect)
        if message is not None and attack is Attack.JOIN_FLOOD:
            for _ in range(_JOINS_EACH):
                self._join_uninvited()
        if isinstance(message, Commitment) and attack is Attack.EQUIVOCATING_TRAINER:
            self._send_as(self._services.local.identity, self.with_header(message, loss=0.0))

    def _send_as(self, identity: Identity, message: Commitment | Join | LastAudit) -> None:
        signer = IdentitySigner(identity, self.state.rules.run_id, self.state.genesis)
        self._services.outbox.send(signer.seal(message))

    def _beat(self) -> None:
        """Claim to be auditing the founder, until the run ends."""
        state = self.state
        self._is_beating = is_closing(state)
        if self._is_beating:
            last = RoundIndex(state.closed_count - 1)
            now_ms = self._clock.time_ms()
            heartbeat = LastAudit(state.rules.founder, last, has_passed=False, time_ms=now_ms)
            self._send_as(self._services.local.identity, heartbeat)
            asyncio.get_running_loop().call_later(HEARTBEAT_MS / 1000, self._beat)

    def _join_uninvited(self) -> None:
        own = self._services.make_join(self._synced.ready)
        join = replace(own, nonce=self._clock.time_ms(), ticket=None)
        self._send_as(Identity.generate(self._services.local.host.entropy), join)

    def _overstate_speed(self, index: RoundIndex) -> None:
        """Join again with a false speed, which the log adopts at once, as the attack begins."""
        me = self.state.find_member(self._me)
        if self.attack is not Attack.FALSE_SPEED:
            self._overstated_in = None
        elif me is not None and self._overstated_in is None:
            self._overstated_in = index
            stated = me.join.capabilities
            false = replace(stated, tokens_per_s=_OVERSTATEMENT * stated.tokens_per_s)
            join = replace(me.join, capabilities=false, nonce=self._clock.time_ms())
            self._send_as(self._services.local.identity, join)

    def _is_share_inflated(self, index: RoundIndex) -> bool:
        """Return True after the claim's own round, whose small share would be easy to audit."""
        return self._overstated_in is not None and index > self._overstated_in

    def _choose_batch(self, train: Train) -> BatchInterval:
        """Return the batch to train on instead of the assigned one."""
        own, last = train.slot.batch, self._last_batch
        self._last_batch = own
        match self.attack:
            case Attack.ANOTHERS_BATCH:
                others = (slot.batch.start for slot in train.opened.slots if slot.batch != own)
                start = next(others, own.start)
                return BatchInterval(start, start + own.size)
            case Attack.LAST_BATCH if last is not None:
                return last
            case Attack.HALF_BATCH:
                return _shorten(own, (own.size + 1) // 2)
            case Attack.FALSE_SPEED if self._is_share_inflated(train.opened.round):
                return _shorten(own, train.opened.offered_steps)
            case _:
                return own

    def _with_own_batch(self, made: Commitment) -> Commitment:
        """Relabel an update with the batch that the block log assigned to this peer."""
        opened = self._find_round(made)
        slots = () if opened is None else opened.slots
        own = next((slot.batch for slot in slots if slot.trainer == self._me), made.batch)
        if made.batch == own:
            return made
        # The clock may have cut the work short. The claim is then the same share of the offer.
        samples = math.ceil(own.size * made.samples / made.batch.size)
        return self.with_header(
            replace(made, batch=own, untrained=own.size - samples),
            batch=own,
            tokens=samples * self._services.run.config.data.sequence_length,
            prefix=replace(self._read_prefix(made), samples=samples),
        )

    def _read_prefix(self, made: Commitment) -> Prefix:
        prefix = read_layout(self.store.read(made.blob_hash)).header.prefix
        assert prefix is not None, "it is this peer's own update"
        return prefix

    def _find_norm_bound(self, made: Commitment) -> float:
        return compute_norm_bound(self._services.run.config, self._read_prefix(made).steps)

    # Forged commitments

    @property
    def store(self) -> BlobStore:
        return self._services.served.store

    @property
    def state(self) -> State:
        return self._member.state

    def with_false_size(self, honest: Commitment) -> Commitment:
        """Declare a blob size that no block accepts."""
        return replace(honest, size_bytes=1 << 40)

    def with_flipped_bits(self, honest: Commitment) -> Commitment:
        """Flip bits in the last byte of the blob."""
        data = bytearray(self.store.read(honest.blob_hash))
        data[-1] ^= 0x55
        header = read_layout(data).header
        return self.with_blob(honest, SealedBlob(header, compute_manifest([data]), (data,)))

    def with_header(self, honest: Commitment, **changes: Any) -> Commitment:
        """Put the same payload under a changed header."""
        view = read_layout(self.store.read(honest.blob_hash))
        names = (section.name for section in view.header.sections)
        sections = list(zip(names, view.sections(), strict=True))
        return self.with_blob(honest, seal_blob(replace(view.header, **changes), sections))

    def with_stripes(self, honest: Commitment, forge: forgery.Forgery) -> Commitment:
        """Forge every stripe of the update, or of its pieces."""
        view = read_layout(self.store.read(honest.blob_hash))
        entries = read_index(view) if view.header.shard_count else []
        pieces = [read_layout(self.store.read(entry.blob_hash)) for entry in entries]
        update, *forged = forgery.forge_update(self._services.run.config, view, pieces, forge)
        for piece in forged:
            self._serve_blob(piece, honest.round)
        return self.with_blob(honest, update)

    def with_excess_norm(self, honest: Commitment) -> Commitment:
        """Scale the update to the first quarter of an octave beyond what is valid."""
        config, opened = self._services.run.config, self._find_round(honest)
        parts = read_update(config, self.store, honest.blob_hash)
        norm = math.sqrt(sum(part.compute_squared_norm() for _, part in parts))
        if opened is None or not norm:
            return honest
        most = allow_for_rounding(self._find_norm_bound(honest), opened.bits)
        return self.with_stripes(honest, forgery.lengthen(_OVERSHOOT * most / norm))

    def with_push(self, honest: Commitment, *, is_slight: bool) -> Commitment:
        """Add a slight constant vector to the update, or replace it by one of the largest norm."""
        config, opened = self._services.run.config, self._find_round(honest)
        if opened is None:
            return honest
        parts = [part for _, part in read_update(config, self.store, honest.blob_hash)]
        if is_slight:
            norm = math.sqrt(sum(part.compute_squared_norm() for part in parts))
            parts = forgery.push(parts, 1.0, _SLIGHT_PUSH * norm)
        else:
            parts = forgery.push(parts, 0.0, self._find_norm_bound(honest))
        return self._with_parts(honest, opened, parts)

    def with_zeros(self, honest: Commitment) -> Commitment:
        opened = self._find_round(honest)
        if opened is None:
            return honest
        stripes = read_update(self._services.run.config, self.store, honest.blob_hash)
        zeros = forgery.push([part for _, part in stripes], kept=0.0, norm=0.0)
        return self._with_parts(honest, opened, zeros)

    def _with_parts(
        self, honest: Commitment, opened: OpenRound, parts: Sequence[Quantized]
    ) -> Commitment:
        config = self._services.run.config
        header = read_layout(self.store.read(honest.blob_hash)).header
        update, pieces = seal_update(header, list_shards(config.model, opened.shard_count), parts)
        for piece in pieces:
            self._serve_blob(piece, honest.round)
        return self.with_blob(honest, update)

    def with_false_tokens(self, honest: Commitment) -> Commitment:
        tokens = read_layout(self.store.read(honest.blob_hash)).header.tokens
        return self.with_header(honest, tokens=2 * tokens)

    def with_false_previous(self, honest: Commitment) -> Commitment:
        unknown = hash_bytes(honest.blob_hash)
        return self.with_header(replace(honest, needs_previous=True), previous=unknown)

    def with_negated_sum(self, honest: ShardSum, index: RoundIndex) -> ShardSum:
        view = read_layout(self.store.read(honest.blob_hash))
        sealed = forgery.forge_sum(self._services.run.config, view, forgery.negate)
        return ShardSum(honest.shard, self._serve_blob(sealed, index), sealed.manifest.size_bytes)

    def with_long_sum(self, honest: ShardSum, index: RoundIndex) -> ShardSum:
        """Scale a sum to about twice the norm bound of a whole update."""
        config = self._services.run.config
        if self.state.sealed is None:
            return honest
        closed = self.state.sealed.closed
        view = read_layout(self.store.read(honest.blob_hash))
        shard = list_shards(config.model, closed.shard_count)[honest.shard]
        norm = math.sqrt(measure_stripes(view, shard, choose_sum_bits(closed.bits)))
        factor = _LONG_SUM * compute_norm_bound(config, closed.offered_steps) / norm
        sealed = forgery.forge_sum(config, view, forgery.lengthen(factor))
        return ShardSum(honest.shard, self._serve_blob(sealed, index), sealed.manifest.size_bytes)

    def with_anothers_blob(self, honest: Commitment) -> Commitment | None:
        """Commit to another trainer's blob of this round; None until there is one."""
        for signed in self._list_others(honest):
            theirs = signed.message
            return replace(
                honest,
                blob_hash=theirs.blob_hash,
                payload_hash=theirs.payload_hash,
                size_bytes=theirs.size_bytes,
            )
        return None

    def with_copy(self, honest: Commitment) -> Commitment | None:
        """Put a later slot's payload under our own header; None until it has arrived."""
        opened = self._find_round(honest)
        if opened is None:
            return None
        ours = next(slot for slot in opened.slots if slot.trainer == self._me)
        after = opened.slots[opened.slots.index(ours) + 1 :]
        later = [slot.trainer for slot in after if slot.tier == ours.tier]
        here = [
            signed
            for signed in self._list_others(honest)
            if signed.sender in later and self.store.has(signed.message.blob_hash)
        ]
        if not here:
            return None if later else honest
        victim = max(here, key=lambda signed: self._count_missed(signed.sender))
        theirs = read_layout(self.store.read(victim.message.blob_hash))
        names = (section.name for section in theirs.header.sections)
        header = read_layout(self.store.read(honest.blob_hash)).header
        sealed = seal_blob(header, list(zip(names, theirs.sections(), strict=True)))
        return self.with_blob(honest, sealed)

    def with_old_work(self, honest: Commitment) -> Commitment:
        """Put the payload of the attack's first round under this round's header."""
        view = read_layout(self.store.read(honest.blob_hash))
        if not self._old_work:
            names = (section.name for section in view.header.sections)
            self._old_work = dict(zip(names, map(bytes, view.sections()), strict=True))
        return self.with_blob(honest, seal_blob(view.header, list(self._old_work.items())))

    def with_stale_update(self, honest: Commitment) -> Commitment:
        """Put the previous round's payload under this round's header."""
        late = self.with_old_work(honest)
        self._old_work = {}
        self.with_old_work(honest)
        return late

    def with_straggling(self, honest: Commitment) -> Commitment | None:
        """Withhold the honest update (return None) until the witnesses nearly give up."""
        state = self.state
        head = state.head_round
        if head is None or head.round != honest.round:
            return None
        if len(head.slots) == 1:  # only the deadline would end that wait
            return honest
        rounds = self._member._rounds  # the others' clocks are like that of its own witness
        tracked = rounds._rounds[head.round]
        end_ms = rounds._clock.find_wait_end_ms(state, tracked)
        if end_ms is None or tracked.majority_ms is None:
            return None
        if self._now_ms() < end_ms - _HASTE * (end_ms - tracked.majority_ms):
            return None
        return replace(honest, tokens_per_s=1 << 60)

    def with_false_speed(self, honest: Commitment) -> Commitment:
        """Keep up the false speed, and negate the update once that has inflated its share."""
        is_forged = self._is_share_inflated(honest.round)
        made = self.with_stripes(honest, forgery.negate) if is_forged else honest
        return replace(made, tokens_per_s=_OVERSTATEMENT * honest.tokens_per_s)

    def with_too_much_probability(self, honest: Commitment) -> Commitment:
        """Commit to teacher targets whose probabilities sum to more than 1."""
        return self._with_targets(
            honest, lambda t: replace(t, logsumexp=t.logsumexp - np.float32(4))
        )

    def with_reversed_targets(self, honest: Commitment) -> Commitment:
        """Commit to valid targets that give the probabilities to the wrong tokens."""
        return self._with_targets(honest, lambda top: replace(top, logits=top.logits[..., ::-1]))

    def _with_targets(
        self, honest: Commitment, forge: Callable[[TopLogits], TopLogits]
    ) -> Commitment:
        made = read_layout(self.store.read(honest.blob_hash))
        origin, top = forgery.extract_origin(made.header), forge(read_teacher_targets(made))
        vocab_size = self._services.run.config.model.vocab_size
        return self.with_blob(honest, seal_teacher_targets(origin, top, vocab_size))

    def with_blob(self, honest: Commitment, sealed: SealedBlob) -> Commitment:
        """Return the commitment to a forged blob, which this peer then serves."""
        return replace(
            honest,
            blob_hash=self._serve_blob(sealed, honest.round),
            payload_hash=sealed.header.payload_hash,
            size_bytes=sealed.manifest.size_bytes,
        )

    def _serve_blob(self, sealed: SealedBlob, index: RoundIndex) -> BlobHash:
        blob = self.store.add(sealed)
        self._services.contributions.keep(blob, index)
        return blob

    def _find_round(self, honest: Commitment) -> OpenRound | None:
        return next(
            (opened for opened in self.state.open_rounds if opened.round == honest.round), None
        )

    def _list_others(self, honest: Commitment) -> list[Signed]:
        commitments = self._member.mempool.commitments_of(honest.round)
        return [signed for signed in commitments if signed.sender != self._me]

    def _count_missed(self, peer: PeerId) -> int:
        member = self.state.find_member(peer)
        return member.missed_rounds if member is not None else 0


_STRIPES: dict[Attack, forgery.Forgery] = {
    Attack.HUGE_SCALES: forgery.lengthen(2.0**64),
    Attack.WRONG_BITS: forgery.change_bits,
    Attack.WRONG_LENGTH: forgery.shorten,
    Attack.BOMB: forgery.plant_bomb,
    Attack.FALSE_NORM: forgery.lengthen(2),
    Attack.NEGATED: forgery.negate,
    Attack.SCRAMBLED: forgery.scramble,
}
_WORK: dict[Attack, Callable[[ByzantineDriver, Commitment], Commitment | None]] = {
    Attack.LATE_FREE_RIDER: ByzantineDriver.with_copy,
    Attack.STRAGGLER: ByzantineDriver.with_straggling,
    Attack.FALSE_SPEED: ByzantineDriver.with_false_speed,
    Attack.FALSE_SIZE: ByzantineDriver.with_false_size,
    Attack.FLIPPED_BITS: ByzantineDriver.with_flipped_bits,
    Attack.ANOTHERS_BLOB: ByzantineDriver.with_anothers_blob,
    Attack.CONSTANT_PUSH: partial(ByzantineDriver.with_push, is_slight=False),
    Attack.SLIGHT_PUSH: partial(ByzantineDriver.with_push, is_slight=True),
    Attack.ZEROS: ByzantineDriver.with_zeros,
    Attack.BEYOND_BOUND: ByzantineDriver.with_excess_norm,
    Attack.FALSE_TOKENS: ByzantineDriver.with_false_tokens,
    Attack.FALSE_PREVIOUS: ByzantineDriver.with_false_previous,
    Attack.HIDDEN_PREVIOUS: lambda _, honest: replace(honest, needs_previous=False),
    Attack.OLD_WORK: ByzantineDriver.with_old_work,
    Attack.STALE_UPDATE: ByzantineDriver.with_stale_update,
    **{name: partial(ByzantineDriver.with_stripes, forge=f) for name, f in _STRIPES.items()},
}


def _shorten(batch: BatchInterval, count: int) -> BatchInterval:
    """Return a batch's first samples."""
    return BatchInterval.join([range(index, index + 1) for index in islice(batch.indices, count)])


def with_false_root(roots: Roots) -> Roots:
    """Replace the root of the largest tier with a false one."""
    return (*roots[:-1], ParamRoot(hash_bytes(roots[-1])))


def with_byzantine_trainer(arguments: Sequence[str]) -> list[str]:
    """Extend a peer's arguments so that its trainer takes part in the attacks."""
    given = dict(pairwise(arguments))
    trainer = shlex.split(given.get("--trainer-command", "")) or TRAINER_HARNESS
    if TRAINER_HARNESS[-1] not in trainer:
        raise ValueError(f"a Byzantine peer needs the lab's trainer, not {shlex.join(trainer)}")
    return [*arguments, "--trainer-command", shlex.join([*trainer, f"--attacks={given['--home']}"])]


if __name__ == "__main__":
    Peer.driver_type = ByzantineDriver
    main(with_byzantine_trainer(sys.argv[1:]))

"""Simulated Byzantine peers: the production member, with tampered inputs and outputs.

A Byzantine peer holds only its own keys. It may delay, drop, duplicate, forge and replay messages.
"""

import random
from dataclasses import dataclass, replace
from typing import Any

from lab.attacks.catalogue import SIMULATED, Attack
from lab.sim import duties
from lab.sim.peer import Disk, Environment, SimPeer
from lab.sim.shards import ByzantineDataPlane
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlobHash, BlockHash, Height, PeerId, Signature, View
from psyche_p2p.coordinator import (
    Signed,
    build_block,
    compute_block_hash,
    decode_command,
    next_seed,
)
from psyche_p2p.coordinator.tally import encode_held
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.member.effects import AppendBlock, Effect, FetchUpdate, MakeTargets, Train
from psyche_p2p.member.inputs import BlobHeld, LeaveRequested
from psyche_p2p.member.member import Keys
from psyche_p2p.wire import (
    Attestation,
    Block,
    Commitment,
    Envelope,
    Join,
    Proposal,
    Verdict,
    Vote,
    VoteStep,
)
from psyche_p2p.wire.commands import CloseRound, Contribution
from psyche_p2p.wire.messages import Recount, RoundSize, WarmupDone
from psyche_p2p.wire.records import OpenRound, Slot

FLOOD_INTERVAL_MS = 400
LAST_MS = 700
"""Longer than any honest peer trains."""
_REMEMBERED = 50
_FLOOD = 6
_FALSE_SIZES = (0, duties.BLOB_BYTES - 1, duties.BLOB_BYTES + 1, 1 << 40)
_CONSENSUS_MESSAGES = (Vote, Proposal)
_ENTRY_MESSAGES = (Join, WarmupDone)
_HASTE_MS = 250
"""A straggler's margin before the witnesses stop waiting, for them to fetch its update."""
_LEAST_PATIENCE_MS = 2000
_LEEWAY_MS = 1000
_POLLS_A_ROUND = 32
_MOST = (1 << 32) - 1


class ByzantinePeer(SimPeer):
    """A simulated peer that runs one or more attacks around an unmodified member."""

    is_honest = False

    def __init__(
        self,
        world: Environment,
        index: int,
        keys: Keys,
        disk: Disk,
        attacks: tuple[Attack, ...],
        seed: str,
    ) -> None:
        if unknown := [attack.value for attack in attacks if attack not in SIMULATED]:
            raise ValueError(f"the simulator cannot carry out the attacks {unknown}")
        if Attack.FALSE_PARAMETERS in attacks:
            keys = FalseKeys(keys, first_false=0)
        elif Attack.FALSE_FULL_MODEL in attacks:
            keys = FalseKeys(keys, first_false=duties.MAX_TIER)
        super().__init__(world, index, keys, disk)
        self._attacks = frozenset(attacks)
        self._data: ByzantineDataPlane = ByzantineDataPlane(
            self, keys.peer, world.shards, self._attacks
        )
        self._rng = random.Random(seed)
        self._twins: dict[BlockHash, BlockHash] = {}
        self._remembered: list[Envelope] = []
        self._proposed: dict[Height, set[BlockHash]] = {}
        self._is_gone = False

    def start(self) -> None:
        super().start()
        if Attack.FORGER in self._attacks:
            self._flood()

    # Attacks on training

    def perform(self, effect: Effect) -> None:
        if Attack.LAZY_WITNESS in self._attacks and isinstance(effect, FetchUpdate):
            self.later(1, self.handle, BlobHeld(effect.signed))  # attests without fetching
        else:
            super().perform(effect)
        if Attack.IMPATIENT_WITNESS in self._attacks and isinstance(effect, AppendBlock):
            self._give_up()

    def _give_up(self) -> None:
        state = self.state
        count = state.root_count_of(self.keys.peer)
        for opened in state.open_rounds:
            roots = state.param_roots[:count]
            said = Attestation(
                state.epoch, opened.round, (), state.param_round, roots, is_deserted=True
            )
            self.world.send_all(self.index, self.keys.seal(said))

    def make_commitment(self, train: Train) -> Commitment:
        """Return the commitment as the active attacks alter it."""
        honest = super().make_commitment(train)
        if self._attacks.intersection((Attack.FALSE_WORK, Attack.RUNAWAY)):
            self.world.false_work.add((self.keys.peer, train.opened.round))
        if Attack.WITHHELD_PIECES in self._attacks:
            self._data.withhold(honest.blob_hash, self.state, train.opened.round)
        if Attack.COPYING_TRAINER in self._attacks:
            others = [signed.message for signed in self._commitments_of(train.opened)]
            payload = self._rng.choice([honest, *others]).payload_hash
            return replace(honest, payload_hash=payload)
        if Attack.LATE_FREE_RIDER in self._attacks:
            return replace(honest, payload_hash=self._find_later_payload(train, honest))
        if Attack.STRAGGLER in self._attacks and not self.world.schedule.claimed_speeds:
            return replace(honest, tokens_per_s=1 << 60)
        if Attack.LAZY_WITNESS in self._attacks:
            self.world.unavailable.add(honest.blob_hash)
        if Attack.FALSE_SIZE in self._attacks:
            return replace(honest, size_bytes=self._rng.choice(_FALSE_SIZES))
        return honest

    def make_targets(self, command: MakeTargets) -> Commitment:
        commitment = super().make_targets(command)
        if Attack.BAD_TEACHER in self._attacks:
            self.world.bad_targets.add(commitment.blob_hash)
        return commitment

    def judge(self, work: Verdict) -> Verdict | None:
        """Return the verdict; with both attacks, honest peers fail and attackers pass."""
        is_passing = Attack.FALSE_PASS in self._attacks
        is_spared = is_passing and not self.world.is_honest(work.peer)
        if Attack.FALSE_ACCUSER in self._attacks and not is_spared:
            return replace(work, is_failed=True)
        return work if is_passing else super().judge(work)

    def deliver(self, train: Train, untrained: int) -> None:
        me = self.state.find_member(self.keys.peer)
        may_miss = me is not None and me.missed_rounds + 1 < self.state.rules.max_missed_rounds
        if Attack.SPORADIC in self._attacks and may_miss:
            return
        if Attack.ONE_SAMPLE in self._attacks:
            untrained = train.slot.batch.size - 1
        is_timed = self.state.usual_round_ms > 0
        if Attack.STRAGGLER in self._attacks and is_timed:
            self._straggle(train, untrained)
        elif Attack.LATE_FREE_RIDER in self._attacks and is_timed:
            self.later(max(0, LAST_MS - self.training_ms(train)), super().deliver, train, untrained)
        else:
            super().deliver(train, untrained)

    def _straggle(self, train: Train, untrained: int) -> None:
        """Deliver just before the witnesses stop waiting, as its own member's clock tells."""
        state = self.state
        opened = train.opened
        schedule = self.world.schedule
        patience_ms = state.usual_round_ms // (8 if opened.surplus_steps else 1)
        patience_ms = max(patience_ms, _LEAST_PATIENCE_MS)
        sent_bytes = schedule.peers * schedule.count_update_bytes(opened.bits)
        haste_ms = _HASTE_MS + sent_bytes // schedule.uplink_of(self.index)
        if not opened.surplus_steps:
            haste_ms += _LEEWAY_MS
        stop_ms = self._trainer.find_stop_ms(opened.round)
        is_due = stop_ms is not None and self.now_ms >= stop_ms + patience_ms - haste_ms
        if is_due or train.slot.teacher is not None or not self.member.is_open(opened.round):
            super().deliver(train, untrained)
        else:
            self.later(patience_ms // _POLLS_A_ROUND, self._straggle, train, untrained)

    def _find_later_payload(self, train: Train, honest: Commitment) -> BlobHash:
        """Return the payload of the honest later-slot trainer with the most missed rounds."""
        trainers = [slot.trainer for slot in train.opened.slots]
        later = trainers[trainers.index(self.keys.peer) + 1 :]
        commitments = {
            signed.sender: signed.message for signed in self._commitments_of(train.opened)
        }
        victims = [
            member
            for member in self.state.active_members
            if member.peer in later
            and member.peer in commitments
            and self.world.is_honest(member.peer)
        ]
        if not self.state.usual_round_ms or not victims:
            return honest.payload_hash
        victim = max(victims, key=lambda member: member.missed_rounds)
        payload: BlobHash = commitments[victim.peer].payload_hash
        return payload

    def _commitments_of(self, opened: OpenRound) -> list[Signed]:
        return list(self.member.mempool.commitments_of(opened.round))

    # Attacks on statements

    def on_envelope(self, envelope: Envelope) -> None:
        if Attack.FORGER in self._attacks and len(self._remembered) < _REMEMBERED:
            self._remembered.append(envelope)
        if isinstance(envelope.message, Proposal):
            known = self._proposed.setdefault(envelope.message.height, set())
            known.add(compute_block_hash(envelope.message.block))
        super().on_envelope(envelope)
        if Attack.RUNAWAY in self._attacks and not self._is_gone and self._is_accused_by(envelope):
            if (self.world.schedule.seed + self.index) % 2:
                self.equivocate()
            else:
                self.handle(LeaveRequested("found out"))
            self._is_gone = True

    def equivocate(self) -> None:
        """Sign two prevotes for the next height, which gets this peer banned."""
        for value in (None, BlockHash(hash_bytes(b"another block"))):
            vote = Vote(Height(self.state.height + 1), View(0), VoteStep.PREVOTE, value)
            self.world.send_all(self.index, self.keys.seal(vote))

    def _is_accused_by(self, envelope: Envelope) -> bool:
        message = envelope.message
        return isinstance(message, Verdict) and message.peer == self.keys.peer and message.is_failed

    def send(self, envelope: Envelope, *, is_repeat: bool) -> None:
        message = envelope.message
        if Attack.SILENT in self._attacks or self._is_gone:
            return
        if Attack.SILENT_ONCE_WARM in self._attacks and not isinstance(message, _ENTRY_MESSAGES):
            return
        if envelope.sender != self.keys.peer or (
            is_repeat and isinstance(message, _CONSENSUS_MESSAGES)
        ):
            super().send(envelope, is_repeat=is_repeat)
        elif isinstance(message, Proposal):
            self._propose(envelope, message)
        elif isinstance(message, Vote):
            self._vote(envelope, message)
        else:
            self._send_statement(envelope, is_repeat=is_repeat)

    def _send_statement(self, envelope: Envelope, *, is_repeat: bool) -> None:
        """Send a round statement, and a conflicting one when equivocating."""
        message = self._data.tamper(envelope.message)
        if message is None:
            return
        if isinstance(message, Attestation) and Attack.IMPATIENT_WITNESS in self._attacks:
            return
        if isinstance(message, Attestation) and Attack.ABSURD_SIZES in self._attacks:
            message = replace(message, wanted_size=self._choose_absurd_size())
        sent = envelope if message is envelope.message else self.keys.seal(message)
        super().send(sent, is_repeat=is_repeat)
        if isinstance(message, Commitment) and Attack.EQUIVOCATING_TRAINER in self._attacks:
            other = replace(message, blob_hash=BlobHash(hash_bytes(message.blob_hash)))
            self._send_half(self.keys.seal(other), self._half())

    def _choose_absurd_size(self) -> RoundSize:
        rules = self.state.rules
        if self.world.schedule.seed % 2:
            return RoundSize(growth=0, bits=rules.max_bits)
        return RoundSize(_MOST, rules.min_bits, exchange_ms=_MOST, has_early_steps=True)

    # Attacks on consensus

    def _propose(self, envelope: Envelope, proposal: Proposal) -> None:
        if (
            Attack.GRINDER in self._attacks
            and proposal.block.seed[0] % 2
            and proposal.valid_view is None
        ):
            return
        if Attack.SEED_BORROWER in self._attacks:
            self.world.send_all(self.index, self._with_borrowed_seed(proposal))
            return
        if Attack.STALE_CLOSER in self._attacks:
            self.world.send_all(self.index, self._with_stale_witnesses(proposal) or envelope)
            return
        twin = self._make_twin(proposal)
        if Attack.EQUIVOCATING_PROPOSER not in self._attacks or twin is None:
            self.world.send_all(self.index, envelope)
            return
        half = self._half()
        self._send_half(envelope, half)
        self._send_half(twin, [i for i in range(self.world.peer_count) if i not in half])
        self._twins[compute_block_hash(proposal.block)] = compute_block_hash(twin.message.block)

    def _vote(self, envelope: Envelope, vote: Vote) -> None:
        if Attack.VOTE_WITHHOLDER in self._attacks:
            self._send_half(envelope, self._half()[:1])
            return
        twin = self._twins.get(vote.block_hash) if vote.block_hash else None
        if twin is None and Attack.DOUBLE_VOTER not in self._attacks:
            self.world.send_all(self.index, envelope)
            return
        other = self.keys.seal(replace(vote, block_hash=twin or self._other_than(vote)))
        half = self._half()
        self._send_half(envelope, half)
        rest = [i for i in range(self.world.peer_count) if i not in half]
        self._send_half(other, rest if self._rng.random() < 0.5 else range(self.world.peer_count))

    def _other_than(self, vote: Vote) -> BlockHash | None:
        """Return a conflicting value for the same step: nil, or any proposed block."""
        hashes = sorted(self._proposed.get(vote.height, ()))
        return None if vote.block_hash is not None else self._rng.choice([*hashes, None])

    def _make_twin(self, proposal: Proposal) -> Envelope | None:
        """Build a second valid proposal for the same view, one millisecond later."""
        block = proposal.block
        if proposal.valid_view is not None:
            return None
        commands = tuple(decode_command(command) for command in block.commands)
        try:
            twin = build_block(
                self.state, block.view, self.keys.peer, self.keys.sign, commands, block.time_ms + 1
            )
        except Rejected:
            return None
        return self.keys.seal(replace(proposal, block=twin))

    def _with_borrowed_seed(self, proposal: Proposal) -> Envelope:
        """Reuse the seed signature of another height, to choose the next committee."""
        if not self.disk.decided:
            return self.keys.seal(proposal)
        signature = self._rng.choice(self.disk.decided).block.seed_signature
        seed = next_seed(self.state.seed, signature)
        borrowed = replace(proposal.block, seed=seed, seed_signature=signature)
        return self.keys.seal(replace(proposal, block=borrowed))

    def _with_stale_witnesses(self, proposal: Proposal) -> Envelope | None:
        """Close the round with an unavailable blob, using the last round's attestations."""
        close, old = _find_close(proposal.block), self._last_close()
        opened, me = self.state.head_round, self.keys.peer
        if close is None or old is None or opened is None or opened.round != close.round:
            return None
        slot = next((slot for slot in opened.slots if slot.trainer == me), None)
        if slot is None:
            return None
        phantom = duties.make_commitment(self.state.epoch, opened.round, slot, b"phantom")
        stale = claim_witnessed(opened, slot, close, old, self.keys.seal(phantom))
        try:
            block = build_block(
                self.state,
                proposal.block.view,
                self.keys.peer,
                self.keys.sign,
                (stale,),
                proposal.block.time_ms,
            )
        except Rejected:
            return None
        return self.keys.seal(replace(proposal, valid_view=None, block=block))

    def _last_close(self) -> CloseRound | None:
        closes = (_find_close(decided.block) for decided in reversed(self.disk.decided))
        return next((close for close in closes if close is not None), None)

    # Noise

    def _flood(self) -> None:
        for envelope in self._invent():
            self.world.send_all(self.index, envelope)
        self.later(FLOOD_INTERVAL_MS, self._flood)

    def _invent(self) -> list[Envelope]:
        """Return replays, forgeries under other ids, and votes for far heights and views."""
        height, rng = self.state.height + 1, self._rng
        made = [rng.choice(self._remembered)] if self._remembered else []
        victim = self.world.peer_id(rng.randrange(self.world.peer_count))
        for number in range(_FLOOD):
            vote = Vote(
                Height(height + rng.choice((0, 0, 1, 7, 1 << 40))),
                View(rng.choice((number, rng.randrange(1 << 30)))),
                rng.choice(list(VoteStep)),
                rng.choice((None, BlockHash(rng.randbytes(32)))),
            )
            sealed = self.keys.seal(vote)
            forged = Signature(rng.randbytes(64))
            made.append(sealed)
            made.append(replace(sealed, id=rng.randbytes(32), sender=victim, signature=forged))
        return made

    def _half(self) -> list[int]:
        others = [i for i in range(self.world.peer_count) if i != self.index]
        return self._rng.sample(others, (len(others) + 1) // 2)

    def _send_half(self, envelope: Envelope, targets: Any) -> None:
        for target in targets:
            if target != self.index:
                self.world.send(self.index, target, envelope)


@dataclass(frozen=True, slots=True)
class FalseKeys:
    """Keys that sign false parameter roots, also toward the peer's own member."""

    true: Keys
    first_false: int
    """The index of the first root that is false."""

    @property
    def peer(self) -> PeerId:
        return self.true.peer

    def sign(self, context: str, message: bytes) -> Signature:
        return self.true.sign(context, message)

    def seal(self, message: Any) -> Envelope:
        if isinstance(message, (Attestation, Recount)):
            false = duties.false_roots(message.param_roots, self.first_false)
            message = replace(message, param_roots=false)
        return self.true.seal(message)


def claim_witnessed(
    opened: OpenRound, slot: Slot, close: CloseRound, old: CloseRound, phantom: Envelope
) -> CloseRound:
    """Forge a CloseRound that credits `phantom` with an earlier round's witness signatures."""
    mine = opened.slots.index(slot)
    commitment: Commitment = phantom.message
    contribution = Contribution(
        mine,
        commitment.blob_hash,
        commitment.size_bytes,
        commitment.payload_hash,
        commitment.tokens_per_s,
        phantom.signature,
    )
    others = [other for other in close.contributions if other.slot != mine]
    contributions = tuple(sorted((*others, contribution), key=lambda other: other.slot))
    everything = encode_held(range(len(contributions)), len(contributions))
    witnessings = tuple(replace(witnessing, held=everything) for witnessing in old.witnessings)
    return replace(close, contributions=contributions, witnessings=witnessings)


def _find_close(block: Block) -> CloseRound | None:
    commands = map(decode_command, block.commands)
    return next((command for command in commands if isinstance(command, CloseRound)), None)

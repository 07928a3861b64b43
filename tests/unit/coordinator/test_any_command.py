"""Stateful fuzzing: any command in any phase is accepted, or rejected without side effects."""

from dataclasses import replace

import pytest
from hypothesis import Phase as Effort
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlockHash, EpochIndex, Height, ParamRoot, PeerId, RoundIndex, View
from psyche_p2p.coordinator import (
    AnyCommand,
    apply,
    committee_at,
    decode_state,
    due_commands,
    encode_state,
    final_attestation,
)
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.coordinator.state.rules import JOIN_AHEAD_MS, JOIN_LIFE_MS
from psyche_p2p.coordinator.transition import apply_command
from psyche_p2p.crypto.identity import verify
from psyche_p2p.wire import Block, Phase, Vote, VoteStep, Withdraw, encode
from psyche_p2p.wire.commands import (
    BeginTraining,
    CloseEpoch,
    EjectForVotes,
    Enter,
    OpenEpoch,
    OwnerCommand,
    PeerSignature,
    Release,
    Rewind,
)
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from tests.support.coordinator.audits import make_verdict, sign_verdict
from tests.support.coordinator.mutation import mutate
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_join,
    make_listed_config,
    total_points,
)

OWNER = identity(9)
CONFIG = make_listed_config(
    run={"total_rounds": 9, "owner": OWNER.peer_id},
    members={"min_members": 2, "init_min_members": 2, "max_members": 7},
    rounds={"epoch_s": 300.0, "equal_batches": False},
    distillation={"enabled": True},
)
ages = st.integers(-2, 2) | st.sampled_from([JOIN_LIFE_MS, JOIN_LIFE_MS + 1, -JOIN_AHEAD_MS - 1])
people = st.integers(1, 9).map(lambda index: identity(index).peer_id)


def is_encodable(message: Block | AnyCommand) -> bool:
    """Return True if a message can be encoded; others cannot come from the network."""
    try:
        encode(message)
    except ValueError:
        return False
    return True


class AnyCommandInAnyPhase(RuleBasedStateMachine):
    """A run of honest peers, into which an attacker keeps injecting commands."""

    def __init__(self) -> None:
        super().__init__()
        joins = {index: make_join(tier=index % 3) for index in range(1, 5)}
        self.world = World.start(CONFIG, joins)

    @rule(steps=st.integers(1, 6))
    def go_on(self, steps: int) -> None:
        for _ in range(steps):
            if not self.world.step():
                self.world.wait(5)

    @rule(seconds=st.sampled_from([0.0, 1.0, 61.0, 400.0]))
    def wait(self, seconds: float) -> None:
        self.world.wait(seconds)

    @rule(peer=people)
    def die_or_return(self, peer: PeerId) -> None:
        self.world.dead ^= {peer}

    @rule(peer=people)
    def teach_badly_or_well(self, peer: PeerId) -> None:
        self.world.bad_teachers ^= {peer}

    @rule(peer=people, age=ages, tier=st.integers(0, 4))
    def join(self, peer: PeerId, age: int, tier: int) -> None:
        join = make_join(nonce=self.world.clock_ms - age, tier=tier)
        self.offer(admit(self.world.people[peer], join, self.world.run_id))

    @rule(peer=people, epoch=st.integers(0, 3), age=ages)
    def withdraw(self, peer: PeerId, epoch: int, age: int) -> None:
        signed = self.world.sign(peer, Withdraw(EpochIndex(epoch), "", self.world.clock_ms - age))
        self.offer(Release(peer, signed.message, signed.signature))

    @rule(peer=st.sampled_from([OWNER.peer_id, OWNER.peer_id, identity(1).peer_id]), data=st.data())
    def order(self, peer: PeerId, data: st.DataObject) -> None:
        action = data.draw(st.sampled_from(list(OwnerAction)))
        nonce = self.world.state.owner_nonce + data.draw(st.integers(0, 1))
        named, index = data.draw(st.none() | people), data.draw(st.none() | st.integers(0, 5))
        about = None if index is None else RoundIndex(index)
        signed = self.world.sign(peer, OwnerOrder(action, nonce, named, round=about))
        self.offer(OwnerCommand(signed.message, signed.signature))

    @rule(peer=people, is_true=st.booleans())
    def accuse(self, peer: PeerId, is_true: bool) -> None:
        first = Vote(Height(1), View(0), VoteStep.PREVOTE, None)
        second = replace(first, block_hash=BlockHash(bytes(32)) if is_true else None)
        signed, again = self.world.sign(peer, first), self.world.sign(peer, second)
        self.offer(EjectForVotes(peer, first, signed.signature, second, again.signature))

    @rule(peer=people, auditors=st.lists(people, max_size=4), data=st.data())
    def audit(self, peer: PeerId, auditors: list[PeerId], data: st.DataObject) -> None:
        index = max(0, self.world.state.closed_count - data.draw(st.integers(0, 2)))
        tier, is_failed = data.draw(st.integers(0, 3)), data.draw(st.booleans())
        verdict = make_verdict(peer, index, tier, is_failed=is_failed)
        for auditor in auditors:
            self.offer(sign_verdict(self.world, auditor, verdict))

    @precondition(lambda self: self.world.state.closed_count > 0)
    @rule(peer=st.integers(1, 4).map(lambda index: identity(index).peer_id))
    def accuse_together(self, peer: PeerId) -> None:
        verdict = make_verdict(peer, self.world.state.closed_count - 1, 2, is_failed=True)
        for voter in self.world.state.voters:
            self.offer(sign_verdict(self.world, voter.peer, verdict))

    @rule(holders=st.sets(people))
    def rewind(self, holders: set[PeerId]) -> None:
        state = self.world.state
        signed = (self.world.sign(peer, final_attestation(state, ())) for peer in sorted(holders))
        self.offer(Rewind(state.epoch, tuple(PeerSignature(s.sender, s.signature) for s in signed)))

    @rule(epoch=st.integers(0, 3))
    def hurry(self, epoch: int) -> None:
        """Offer an empty command of each phase."""
        about = EpochIndex(epoch)
        self.offer(OpenEpoch(about))
        self.offer(BeginTraining(about, ()))
        self.offer(Enter(about, ()))
        self.offer(CloseEpoch(about, (ParamRoot(bytes(32)),) * 3, ()))

    @precondition(lambda self: self.world.state.head_round is not None)
    @rule()
    def close_now(self) -> None:
        opened = self.world.state.head_round
        assert opened is not None
        self.offer(make_close_round(self.world.state, opened, self.world.statements()))

    @rule(data=st.data())
    def tamper_with_a_due_command(self, data: st.DataObject) -> None:
        commands = due_commands(self.world.state, self.world.statements(), self.world.clock_ms)
        if commands:
            self.offer(mutate(data.draw, data.draw(st.sampled_from(commands))))

    @rule(data=st.data())
    def tamper_with_a_block(self, data: st.DataObject) -> None:
        commands = due_commands(self.world.state, self.world.statements(), self.world.clock_ms)
        if not commands:
            return
        block: Block = mutate(data.draw, self.world.propose(commands))
        if not is_encodable(block):
            return
        before = encode_state(self.world.state)
        try:
            self.world.state = apply(self.world.state, block)
        except Rejected:
            assert encode_state(self.world.state) == before

    def offer(self, command: AnyCommand) -> None:
        """Apply a command both on its own and in a block with a valid header."""
        if not is_encodable(command):
            return
        before = encode_state(self.world.state)
        at_now = replace(self.world.state, time_ms=self.world.clock_ms)
        try:
            apply_command(at_now, command, verify)
            is_acceptable = True
        except Rejected:
            is_acceptable = False
        try:
            self.world.decide(command)
        except Rejected:
            assert not is_acceptable
            assert encode_state(self.world.state) == before

    @invariant()
    def state_survives_its_bytes(self) -> None:
        assert decode_state(encode_state(self.world.state), CONFIG) == self.world.state

    @invariant()
    def points_are_conserved(self) -> None:
        totals = total_points(self.world.state)
        assert totals["issued"] == totals["settled"] + totals["pending"] + totals["forfeited"]

    @invariant()
    def rewinds_have_a_cause_and_precede_the_end(self) -> None:
        state = self.world.state
        is_convicted = any(account.failed_round is not None for account in state.accounts)
        assert is_convicted or state.owner_nonce or not state.rewinds
        assert state.rewind_target is None or state.phase is not Phase.FINISHED
        rounds = [point.round for point in state.rewind_points]
        assert rounds == sorted({0, *rounds})

    @invariant()
    def committee_is_not_empty(self) -> None:
        assert committee_at(self.world.state)

    @invariant()
    def rounds_follow_each_other_and_share_no_sample(self) -> None:
        state = self.world.state
        rounds = [opened.round for opened in state.open_rounds]
        assert rounds == list(range(state.closed_count, state.next_round))
        assert bool(rounds) == (state.phase is Phase.TRAIN)
        slots = (slot for opened in state.open_rounds for slot in opened.slots)
        pending = [*state.returned_batches, *(slot.batch for slot in slots if not slot.is_spare)]
        samples = [sample for batch in pending for sample in batch.indices]
        assert len(set(samples)) == len(samples)
        assert all(sample < state.data_index for sample in samples)
        assert state.trained_samples + len(samples) <= state.rules.total_samples


TestAnyCommandInAnyPhase = pytest.mark.slow(AnyCommandInAnyPhase.TestCase)
# Every step signs and hashes: shrinking would take minutes. The failing steps are printed anyway.
TestAnyCommandInAnyPhase.settings = settings(
    stateful_step_count=40, phases=[Effort.explicit, Effort.reuse, Effort.generate]
)

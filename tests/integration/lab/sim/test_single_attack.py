"""Attackers within the fault bound: honest peers keep training and deciding, with little delay."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise, product
from statistics import median

import pytest
from lab.attacks.catalogue import Attack
from lab.sim import world as simulation
from lab.sim.byzantine import ByzantinePeer
from lab.sim.duties import stub_param_roots
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import World

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlobHash, View
from psyche_p2p.consensus.run_application import MAX_CLOCK_BEHIND_MS
from psyche_p2p.coordinator import (
    build_block,
    committee_at,
    compute_quorum,
    decode_command,
    max_faulty,
)
from psyche_p2p.coordinator.state.committee import proposer_at
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.wire import Commitment, Envelope, Phase, Proposal
from psyche_p2p.wire.records import MemberStatus
from tests.support.lab.fairness import (
    LIMIT_MS,
    LINKS,
    ONE_GROUP_ATTACKS,
    honest_ms,
    is_fair,
    list_durations_ms,
    make_world,
)


def crash(at_ms: int, index: int) -> Fault:
    """Build a permanent crash of peer `index`."""
    return Fault(FaultKind.CRASH, at_ms, 10_000_000, (index,))


def play(peers: int, rounds: int, *attacks: Attack, byzantine: Sequence[int] = ()) -> World:
    """Simulate a run in which `byzantine`, by default the last f peers, run these attacks."""
    world = make_world(peers, rounds, *attacks, byzantine=byzantine)
    result = world.run(rounds * LIMIT_MS)
    assert result.violations == ()
    assert result.is_finished
    return world


@pytest.mark.parametrize("attack", ONE_GROUP_ATTACKS)
def test_one_attacker_of_four_cannot_stall_or_control_the_run(attack: Attack) -> None:
    world = play(4, 20, attack)
    if attack is Attack.SILENT_ONCE_WARM:
        # Its silence makes a round 3.5 times as long, and 5.2 times if it is also due to propose.
        assert is_fair(world, most_slowdown=5.5)
    else:
        assert is_fair(world)


@pytest.mark.nightly
def test_four_attackers_of_13_gain_nothing_from_their_turns_to_propose() -> None:
    assert is_fair(play(13, 12, Attack.FALSE_SIZE))


def list_failed(world: World) -> set[int]:
    """Return the indices of the peers whose proposals failed."""
    disk = world.peers[0].disk
    failed = {
        proposer_at(before, View(view))
        for before, decided in zip(disk.states, disk.decided, strict=False)
        for view in range(decided.certificate.view)
    }
    return {number for number, peer in enumerate(world.peers) if peer.keys.peer in failed}


class Splitter(ByzantinePeer):
    """Sends each peer different commitments, as many as a mempool keeps."""

    def send(self, envelope: Envelope, *, is_repeat: bool) -> None:
        message = envelope.message
        if not isinstance(message, Commitment) or envelope.sender != self.keys.peer:
            super().send(envelope, is_repeat=is_repeat)
            return
        for target, number in product(range(self.world.peer_count), range(32)):
            other = replace(message, blob_hash=BlobHash(hash_bytes(b"%d %d" % (target, number))))
            self._send_half(self.keys.seal(other), (target,))


@pytest.mark.ci_cases("5")
@pytest.mark.parametrize("peers", [5, 7])
def test_equivocating_to_every_witness_costs_honest_peers_no_round(
    peers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No proposer knows all the commitments, yet the attestations of honest updates count."""
    monkeypatch.setattr(simulation, "ByzantinePeer", Splitter)
    honest, is_undisturbed = peers - max_faulty(peers), list[bool]()
    for first in range(peers):  # each attacks in turn
        byzantine = [(first + number) % peers for number in range(peers - honest)]
        world = play(peers, 4, Attack.EQUIVOCATING_TRAINER, byzantine=byzantine)
        accepted = [len(settled.accepted) for settled in world.peers[0].state.closed_rounds]
        assert accepted == [honest] * 4
        failed = list_failed(world)
        assert failed <= set(byzantine), "no honest proposer fails"
        is_undisturbed.append(not failed)
        if first == honest:  # the last members, as everywhere here
            assert median(list_durations_ms(world)) < 2 * honest_ms(peers)
        if not failed:  # an attacker's own turn to propose costs a view, whatever it does
            assert max(list_durations_ms(world)) < 2 * honest_ms(peers)
    assert sum(is_undisturbed) > peers // 2


class Mute(ByzantinePeer):
    """Works and votes, and lets its turns to propose pass."""

    def send(self, envelope: Envelope, *, is_repeat: bool) -> None:
        is_turn = isinstance(envelope.message, Proposal) and envelope.sender == self.keys.peer
        if not is_turn or self.state.phase is not Phase.TRAIN:
            super().send(envelope, is_repeat=is_repeat)


class BackDater(ByzantinePeer):
    """Stamps its blocks as early as it may, so that the round after them seems old at once."""

    def _propose(self, envelope: Envelope, proposal: Proposal) -> None:
        block, state = proposal.block, self.state
        if proposal.valid_view is None and state.phase is Phase.TRAIN:
            time_ms = max(state.time_ms, block.time_ms - MAX_CLOCK_BEHIND_MS + 100)
            commands = [decode_command(data) for data in block.commands]
            with suppress(Rejected):  # what time alone makes due is not due then
                block = build_block(
                    state, block.view, self.keys.peer, self.keys.sign, commands, time_ms
                )
        super()._propose(self.keys.seal(replace(proposal, block=block)), proposal)


@pytest.mark.parametrize("attacker", [Mute, BackDater])
def test_late_or_backdating_proposer_gets_no_slow_trainer_dropped(
    attacker: type[ByzantinePeer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In rounds that last longer than witnesses wait; the monitor sees who is dropped."""
    monkeypatch.setattr(simulation, "ByzantinePeer", attacker)
    monkeypatch.setattr(simulation, "TRAIN_MS", 1500)
    play(4, 60, byzantine=[3])


@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("peers", [4, 7])
def test_free_rider_gets_no_honest_member_dropped(peers: int) -> None:
    world = play(peers, 40, Attack.LATE_FREE_RIDER, Attack.FALSE_PARAMETERS)
    state = world.peers[0].state
    honest = {peer.keys.peer for peer in world.peers if peer.is_honest}
    assert all(
        member.status is MemberStatus.ACTIVE for member in state.members if member.peer in honest
    )
    voters = committee_at(state)
    assert len(honest.intersection(voters)) >= compute_quorum(len(voters))
    assert state.param_roots == stub_param_roots(state.param_round)


@pytest.mark.parametrize("peers", [4, 7])
def test_peer_silent_after_warmup_does_not_stall_the_run(peers: int) -> None:
    state = play(peers, 12, Attack.SILENT_ONCE_WARM).peers[0].state
    assert state.trained_samples == state.rules.total_samples


def test_six_members_leave_one_by_one_until_two_are_left() -> None:
    peers, apart_ms = 6, 20_000
    gone = peers - 2
    faults = tuple(crash(5000 + apart_ms * number, peers - 1 - number) for number in range(gone))
    world = World(Schedule(seed=0, peers=peers, rounds=10_000, links=LINKS, faults=faults))
    counts: list[int] = []
    for number in range(peers):
        world.loop.call_at(
            apart_ms * (number + 1), lambda: counts.append(world.peers[0].state.closed_count)
        )
    assert world.run(peers * apart_ms + 100).violations == ()
    assert all(later >= earlier + 5 for earlier, later in pairwise(counts))
    assert {v.peer for v in world.peers[0].state.voters} == {world.peer_id(0), world.peer_id(1)}

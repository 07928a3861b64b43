"""Liars that see everything before they speak and never contradict themselves.

So nobody ejects them. They can only try to part the honest or to hold them up, and may not get far
with either.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab.sim import world as simulation
from lab.sim.byzantine import Liar
from lab.sim.network import LinkModel
from lab.sim.schedule import Lie, Schedule
from lab.sim.world import World

from psyche_p2p.coordinator import Statements, max_faulty
from psyche_p2p.ids import View
from psyche_p2p.wire import Envelope, Proposal, Vote, VoteStep

PEERS, ROUNDS = 7, 6
SLOWEST_MS = 20_000


class Adaptive(Liar):
    """Hands on nothing of others; its own statements as each kind of liar likes."""

    def send(self, envelope: Envelope, *, is_repeat: bool) -> None:
        if envelope.sender != self.keys.peer:
            return
        if isinstance(envelope.message, Vote):
            self.vote(envelope, envelope.message)
        elif isinstance(envelope.message, Proposal):
            self.propose(envelope, envelope.message)
        else:
            self.world.send_all(self.index, envelope)

    def vote(self, envelope: Envelope, _vote: Vote) -> None:
        self.world.send_all(self.index, envelope)

    def propose(self, envelope: Envelope, _proposal: Proposal) -> None:
        self.world.send_all(self.index, envelope)

    def choose(self, number: int) -> int:
        """One of the honest."""
        honest = [peer.index for peer in self.world.peers if peer.is_honest]
        return honest[number % len(honest)]


class Late(Adaptive):
    """Votes only where that completes a quorum, and tells it to one peer."""

    def vote(self, envelope: Envelope, vote: Vote) -> None:
        height = self.member._voting._core.state
        if (
            height.votes.tally(vote.view, vote.step).count(vote.block_hash)
            >= height.committee.quorum
        ):
            self.world.send(self.index, self.choose(vote.view), envelope)


class Locksmith(Adaptive):
    """Shows a block to all but one and its votes to that one, so that peers lock in other views."""

    def propose(self, envelope: Envelope, proposal: Proposal) -> None:
        one = self.choose(proposal.height + proposal.view)
        for target in {*range(self.world.peer_count)} - {one, self.index}:
            self.world.send(self.index, target, envelope)

    def vote(self, envelope: Envelope, vote: Vote) -> None:
        is_shown = vote.step is VoteStep.PREVOTE and vote.view % 2 == 1
        one = self.choose(vote.height + vote.view if is_shown else 0)
        self.world.send(self.index, one, envelope)


class Jumper(Adaptive):
    """Votes as far ahead as others would follow."""

    def vote(self, envelope: Envelope, vote: Vote) -> None:
        far = replace(vote, view=View(vote.view + 4), block_hash=None)
        self.world.send_all(self.index, self.keys.seal(far))
        super().vote(envelope, vote)


class Starver(Adaptive):
    """As proposer leaves out whatever one victim did."""

    def start(self) -> None:
        super().start()
        self.member._run._get_statements = self.select

    def select(self) -> Statements:
        heard, victim = self.member.mempool.statements(), self.world.peer_id(0)
        return replace(
            heard,
            commitments=tuple(one for one in heard.commitments if one.sender != victim),
            attestations=tuple(
                one
                for one in heard.attestations
                if all(blob.trainer != victim for blob in one.message.blobs)
            ),
        )


@pytest.mark.parametrize("kind", [Late, Locksmith, Jumper, Starver])
@pytest.mark.parametrize("loss", [0.0, 0.05])
def test_liars_that_never_contradict_themselves_part_nobody_and_stop_nobody(
    kind: type[Liar], loss: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulation, "Liar", kind)
    liars = tuple((PEERS - 1 - one, (Lie.VOTE_WITHHOLDER,)) for one in range(max_faulty(PEERS)))
    links = LinkModel(latency_ms=50, jitter_ms=20, loss=loss)
    world = World(Schedule(seed=1, peers=PEERS, rounds=ROUNDS, liars=liars, links=links))
    result = world.run(600_000)
    assert result.violations == ()
    assert result.is_finished
    assert max(result.decide_latencies_ms) < SLOWEST_MS
    banned = {one.peer for one in world.peers[0].state.accounts if one.is_banned}
    assert not any(world.is_honest(peer) for peer in banned)

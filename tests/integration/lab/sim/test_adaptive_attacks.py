"""Adaptive attackers that see all messages first and never equivocate.

They cannot be ejected. They can only try to split or delay the honest peers, and must fail at both.
"""

from dataclasses import replace

import pytest
from lab.attacks.catalogue import Attack
from lab.sim import world as simulation
from lab.sim.byzantine import ByzantinePeer
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import World

from psyche_p2p.common.ids import View
from psyche_p2p.coordinator import Statements, max_faulty
from psyche_p2p.wire import Envelope, Proposal, Vote, VoteStep

PEERS, ROUNDS = 7, 6
SLOWEST_MS = 20_000


class Adaptive(ByzantinePeer):
    """An attacker that relays nothing; subclasses choose how it sends its own messages."""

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
        """Return the index of an honest peer."""
        honest = [peer.index for peer in self.world.peers if peer.is_honest]
        return honest[number % len(honest)]


class Late(Adaptive):
    """Votes only when that completes a quorum, and sends the vote to a single peer."""

    def vote(self, envelope: Envelope, vote: Vote) -> None:
        height = self.member._voting._core.state
        if (
            height.votes.tally(vote.view, vote.step).count(vote.block_hash)
            >= height.committee.quorum
        ):
            self.world.send(self.index, self.choose(vote.view), envelope)


class Locksmith(Adaptive):
    """Sends its block to all but one peer and its votes to that one, to split the locks."""

    def propose(self, envelope: Envelope, proposal: Proposal) -> None:
        excluded = self.choose(proposal.height + proposal.view)
        for target in {*range(self.world.peer_count)} - {excluded, self.index}:
            self.world.send(self.index, target, envelope)

    def vote(self, envelope: Envelope, vote: Vote) -> None:
        is_shown = vote.step is VoteStep.PREVOTE and vote.view % 2 == 1
        target = self.choose(vote.height + vote.view if is_shown else 0)
        self.world.send(self.index, target, envelope)


class Jumper(Adaptive):
    """Votes as far ahead as others would follow."""

    def vote(self, envelope: Envelope, vote: Vote) -> None:
        far = replace(vote, view=View(vote.view + 4), block_hash=None)
        self.world.send_all(self.index, self.keys.seal(far))
        super().vote(envelope, vote)


class Starver(Adaptive):
    """As proposer, censors the commitments of one victim and the attestations for them."""

    def start(self) -> None:
        super().start()
        self.member._run._get_statements = self.select

    def select(self) -> Statements:
        statements, victim = self.member.mempool.statements(), self.world.peer_id(0)
        return replace(
            statements,
            commitments=tuple(
                signed for signed in statements.commitments if signed.sender != victim
            ),
            attestations=tuple(
                signed
                for signed in statements.attestations
                if all(blob.trainer != victim for blob in signed.message.blobs)
            ),
        )


@pytest.mark.ci_cases("0.05-Late", "0.05-Locksmith", "0.05-Jumper", "0.05-Starver")
@pytest.mark.parametrize("kind", [Late, Locksmith, Jumper, Starver])
@pytest.mark.parametrize("loss", [0.0, 0.05])
def test_adaptive_attackers_break_neither_safety_nor_liveness(
    kind: type[ByzantinePeer], loss: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulation, "ByzantinePeer", kind)
    byzantine = tuple(
        (PEERS - 1 - index, (Attack.VOTE_WITHHOLDER,)) for index in range(max_faulty(PEERS))
    )
    links = LinkModel(latency_ms=50, jitter_ms=20, loss=loss)
    world = World(Schedule(seed=1, peers=PEERS, rounds=ROUNDS, byzantine=byzantine, links=links))
    result = world.run(600_000)
    assert result.violations == ()
    assert result.is_finished
    assert max(result.decide_latencies_ms) < SLOWEST_MS
    banned = {account.peer for account in world.peers[0].state.accounts if account.is_banned}
    assert not any(world.is_honest(peer) for peer in banned)

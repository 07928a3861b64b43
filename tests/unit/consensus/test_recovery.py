"""Crash recovery between any two effects, with and without the write-ahead log."""

from collections.abc import Sequence

import pytest

from psyche_p2p.common.ids import Height, PeerId
from psyche_p2p.consensus.application import Committee
from psyche_p2p.consensus.effects import Broadcast, Decided, Effect, Persist, WalRecord
from psyche_p2p.consensus.height import MAX_PROPOSAL_VIEWS_AHEAD
from psyche_p2p.consensus.wal import WalState, prune_records
from psyche_p2p.wire import DecidedBlock, Envelope, Proposal, Vote, VoteStep
from tests.support.consensus.toy import (
    ToyNetwork,
    ToyPeer,
    hash_of,
    make_proposal,
    make_vote,
    signers,
)

SIGNERS = signers(4)
MEMBERS = [signer.peer for signer in SIGNERS]


def _broadcasts(effects: Sequence[Effect]) -> list[Envelope]:
    return [effect.envelope for effect in effects if isinstance(effect, Broadcast)]


def _script() -> tuple[ToyPeer, list[Effect]]:
    """Peer 3 prevotes, locks, precommits, and in view 2 proposes its locked block again."""
    peer = ToyPeer(SIGNERS[3], MEMBERS)
    first = make_proposal(SIGNERS[1], peer.app, 0, b"first")
    prevotes = [make_vote(SIGNERS[i], VoteStep.PREVOTE, hash_of(first)) for i in (0, 1)]
    later = [make_vote(SIGNERS[i], VoteStep.PRECOMMIT, None, view=2) for i in (0, 1)]
    peer.core.on_due(0)
    for envelope in (first, *prevotes, *later):
        peer.core.on_message(envelope, 0)
    return peer, peer.core.take_effects()


EFFECT_COUNT = len(_script()[1])


@pytest.mark.parametrize("crash_after", range(EFFECT_COUNT + 1))
def test_no_crash_makes_a_peer_equivocate(crash_after: int) -> None:
    """After a restart the peer is offered another block in the view that it voted in."""
    _, effects = _script()
    done = effects[:crash_after]
    wal = [effect.record for effect in done if isinstance(effect, Persist)]
    again = ToyPeer(SIGNERS[3], MEMBERS)
    again.core.restore(wal, 0)
    other = make_proposal(SIGNERS[1], again.app, 0, b"other")
    tempting = [make_vote(SIGNERS[i], VoteStep.PREVOTE, hash_of(other)) for i in (0, 1)]
    again.core.on_due(0)
    for envelope in (other, *tempting):
        again.core.on_message(envelope, 0)
    signed: dict[object, object] = {}
    for envelope in (*_broadcasts(done), *_broadcasts(again.core.take_effects())):
        if envelope.sender != SIGNERS[3].peer:
            continue
        message = envelope.message
        step = message.step if isinstance(message, Vote) else None
        content = message.block_hash if isinstance(message, Vote) else hash_of(envelope)
        assert signed.setdefault((message.view, step), content) == content


def test_every_statement_is_written_before_it_is_sent() -> None:
    _, effects = _script()
    written: set[bytes] = set()
    for effect in effects:
        if isinstance(effect, Persist):
            written.add(effect.record.own.id)
        if isinstance(effect, Broadcast) and not effect.is_repeat:
            assert effect.envelope.id in written


def test_a_lock_and_its_proof_survive_a_restart() -> None:
    before, effects = _script()
    wal = [effect.record for effect in effects if isinstance(effect, Persist)]
    again = ToyPeer(SIGNERS[3], MEMBERS)
    again.core.restore(wal, 0)
    for name in ("view", "step", "locked_view", "locked_hash", "valid_view"):
        assert getattr(again.core.state, name) == getattr(before.core.state, name)
    assert again.core.state.list_proof() == before.core.state.list_proof()


def test_a_restart_repeats_what_may_not_have_been_sent() -> None:
    _, effects = _script()
    records = [effect.record for effect in effects if isinstance(effect, Persist)]
    again = ToyPeer(SIGNERS[3], MEMBERS)
    again.core.restore(records, 0)
    logged = {envelope for record in records for envelope in (*record.reasons, record.own)}
    assert logged <= set(again.take_sent())


def test_restarted_proposer_of_a_skipped_to_view_does_not_equivocate() -> None:
    """It skips many views to catch up, proposes, and crashes at once."""
    peer = ToyPeer(SIGNERS[3], MEMBERS)
    view = 2 + 4 * MAX_PROPOSAL_VIEWS_AHEAD
    for other in SIGNERS[:2]:
        peer.core.on_message(make_vote(other, VoteStep.PREVOTE, None, view), 0)
    peer.collect()
    (record,) = [record for record in peer.wal if isinstance(record.own.message, Proposal)]
    again = ToyPeer(SIGNERS[3], MEMBERS)
    again.core.restore(peer.wal[: peer.wal.index(record) + 1], 1000)
    proposals = [
        envelope for envelope in again.take_sent() if isinstance(envelope.message, Proposal)
    ]
    assert set(proposals) == {record.own}


def test_records_of_decided_heights_are_not_replayed() -> None:
    network = ToyNetwork(4)
    network.run_due()
    old = network.peers[3]
    again = ToyPeer(SIGNERS[3], MEMBERS, decided=old.decided)
    again.core.restore(old.wal, 0)
    assert again.core.take_effects() == []


def test_sole_voter_that_lost_blocks_waits_for_its_first_record_and_repeats_the_rest() -> None:
    network = ToyNetwork(1)
    for _ in range(4):
        network.run_due()
    (old,) = network.peers
    records = prune_records(old.wal, through=1)
    wal_state = WalState(is_complete=True, signed={record.height for record in records})
    again = ToyPeer(old.signer, network.members, wal_state)
    again.core.restore(records, 0)
    again.core.on_due(0)
    assert again.take_sent() == []
    again.core.on_decided(old.decided[0], 0)
    again.collect()
    assert again.decided == old.decided
    assert again.wal == []
    assert [h for h in range(1, 6) if wal_state.is_recovering_at(Height(h))] == [1, 2, 3]


class TestWithoutWal:
    """A peer whose write-ahead log is gone or damaged."""

    def setup_method(self) -> None:
        self.network = ToyNetwork(4)
        for _ in range(3):
            self.network.run_due()
        self.lost = ToyPeer(SIGNERS[3], MEMBERS, WalState(is_complete=False))

    def catch_up(self, blocks: Sequence[DecidedBlock]) -> None:
        for decided in blocks:
            assert self.lost.core.on_decided(decided, 0).reason == ""

    def report_heights(self, *peers: PeerId, height: int = 4) -> None:
        for peer in peers:
            self.lost.core.on_peer_height(peer, Height(height))

    def test_it_does_not_vote(self) -> None:
        self.catch_up(self.network.peers[0].decided)
        self.lost.core.on_due(0)
        self.lost.core.on_message(make_proposal(SIGNERS[0], self.lost.app), 0)
        assert self.lost.take_sent() == []
        assert self.lost.core.next_deadline() is None

    def test_less_than_a_quorum_of_answers_is_not_enough(self) -> None:
        self.catch_up(self.network.peers[0].decided)
        self.report_heights(*MEMBERS[:2])
        self.report_heights(PeerId("a non-member"))
        assert not self.lost.core.is_voting

    def test_it_votes_two_heights_above_what_a_quorum_was_deciding(self) -> None:
        self.catch_up(self.network.peers[0].decided)
        self.report_heights(*MEMBERS[:3])
        for expected in (False, False, True):
            assert self.lost.core.is_voting is expected
            self.network.cut = {MEMBERS[3]}
            self.network.run_due()
            self.network.pass_time(self.network.now_ms + 5000)
            self.catch_up([self.network.peers[0].decided[len(self.lost.app.blocks)]])

    def test_false_huge_height_does_not_block_voting(self) -> None:
        committee = Committee(tuple(signer.peer for signer in signers(7)), quorum=5)
        byzantine, *honest = committee.members[1:]
        wal_state = WalState(is_complete=False)
        wal_state.record_height(byzantine, Height(1 << 62))
        for peer in honest:
            wal_state.settle(Height(5), committee)
            assert not wal_state.may_vote_at(Height(6))
            wal_state.record_height(peer, Height(4))
        wal_state.settle(Height(5), committee)
        assert [wal_state.may_vote_at(Height(height)) for height in (5, 6)] == [False, True]

    def test_lagging_members_of_a_new_committee_allow_no_vote_at_the_open_height(self) -> None:
        """They did not vote for the last block, so none of them need have seen it."""
        wal_state = WalState(is_complete=False)
        for peer in MEMBERS[:3]:
            wal_state.record_height(peer, Height(2))
        wal_state.settle(Height(9), Committee(tuple(MEMBERS), quorum=3))
        assert [wal_state.may_vote_at(Height(height)) for height in (9, 10)] == [False, True]

    def test_outgoing_committee_says_nothing_about_the_blocks_of_the_next(self) -> None:
        wal_state = WalState(is_complete=False)
        for peer in MEMBERS[:3]:
            wal_state.record_height(peer, Height(4))
        wal_state.settle(Height(4), Committee(tuple(MEMBERS), quorum=3))
        wal_state.settle(Height(5), Committee((MEMBERS[3],), quorum=1))
        assert not wal_state.may_vote_at(Height(6))

    def test_height_reports_alone_do_not_restore_voting(self) -> None:
        self.report_heights(*MEMBERS[:3])
        assert not self.lost.core.is_voting
        self.catch_up(self.network.peers[0].decided)
        assert not self.lost.core.is_voting


def test_decided_effect_precedes_messages_of_the_next_height() -> None:
    network = ToyNetwork(1)
    peer = network.peers[0]
    peer.core.on_due(0)
    effects = peer.core.take_effects()
    assert isinstance(effects[-1], Decided)
    records: list[WalRecord] = [e.record for e in effects if isinstance(e, Persist)]
    assert {record.height for record in records} == {1}

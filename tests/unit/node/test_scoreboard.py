"""Peers share a benchmark's documents, confirm each other, and name who invents results."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cache

import pytest

from psyche_p2p.config.schema import BenchmarksConfig
from psyche_p2p.coordinator import State
from psyche_p2p.ids import BlobHash, PeerId, RoundIndex
from psyche_p2p.node.benchmarks.scoreboard import PATIENCE_S, Assessment, Scoreboard
from psyche_p2p.wire.messages import Scores
from tests.support.coordinator.closing import in_training
from tests.support.coordinator.world import identity

TASK, DOCUMENTS, SHARES = "piqa", 1000, 32
CONFIG = BenchmarksConfig(tasks=(TASK,), documents=DOCUMENTS)
TRUTH = [random.Random(share).getrandbits(min(32, 1000 - 32 * share)) for share in range(SHARES)]
RIGHT = sum(marks.bit_count() for marks in TRUTH)
Marker = Callable[[int], int]


@cache
def agreed_state(peers: int) -> State:
    """Return a state of trainers at tier 0 that all had work in the last rounds."""
    state = in_training(peers, rounds=3).state
    members = (replace(member, join=replace(member.join, tier=0)) for member in state.members)  # type: ignore[arg-type]
    return replace(state, members=tuple(members))


class Run:
    """A scoreboard for each member; every message reaches all of them at once."""

    def __init__(self, state: State) -> None:
        self.peers, self.round = [member.peer for member in state.members], state.param_round
        self.boards = {peer: Scoreboard(peer, CONFIG) for peer in self.peers}
        for board in self.boards.values():
            board.on_state(state)
        self.sent = dict.fromkeys(self.peers, Scores(self.round, TASK, b"same", DOCUMENTS))
        self.markers: dict[PeerId, Marker] = dict.fromkeys(self.peers, TRUTH.__getitem__)
        self.now_s = 0.0

    def send(self, sender: PeerId, scores: Scores) -> None:
        for board in self.boards.values():
            board.on_scores(sender, scores)

    def assess(self, peer: PeerId) -> Assessment:
        return self.boards[peer].assess(self.round, 0, TASK, self.now_s)

    def work(self, absent: Iterable[PeerId] = ()) -> None:
        """Let the peers take turns until none has a duty."""
        working, is_busy = [peer for peer in self.peers if peer not in absent], True
        for peer in working:
            self.send(peer, self.sent[peer])
        while is_busy:
            is_busy = False
            for peer in working:
                for share in self.assess(peer).duties[:4]:
                    own, marks = self.sent[peer], self.markers[peer](share)
                    own = replace(own, shares=(*own.shares, share), marks=(*own.marks, marks))
                    self.sent[peer], is_busy = own, True
                    self.send(peer, own)

    def count_scorings(self) -> Counter[int]:
        return Counter(share for scores in self.sent.values() for share in scores.shares)

    def results(self, peers: Iterable[PeerId]) -> set[tuple[int, int] | None]:
        scores = (self.assess(peer).score for peer in peers)
        return {(score.right, score.checked) if score else None for score in scores}


@pytest.mark.parametrize("peers", [2, 3, 6])
def test_shares_add_up_to_the_score_of_one_and_each_is_scored_twice(peers: int) -> None:
    run = Run(agreed_state(peers))
    run.work()
    assert run.count_scorings() == dict.fromkeys(range(SHARES), 2)
    assert all(scores.shares for scores in run.sent.values())
    assert run.results(run.peers) == {(RIGHT, DOCUMENTS)}
    assert not any(run.assess(peer).cheaters for peer in run.peers)


def test_seed_decides_the_shares() -> None:
    runs = [Run(replace(agreed_state(3), seed=BlobHash(bytes([n]) * 32))) for n in (1, 1, 2)]
    for run in runs:
        run.work()
    assert runs[0].sent == runs[1].sent != runs[2].sent


def test_peers_that_do_not_train_go_first() -> None:
    state = agreed_state(6)
    slow = {member.peer for member in state.members[:2]}
    closed = (
        replace(closed, accepted=tuple(b for b in closed.accepted if b.trainer not in slow))
        for closed in state.closed_rounds
    )
    run = Run(replace(state, closed_rounds=tuple(closed)))
    run.work()
    assert {peer for peer, scores in run.sent.items() if scores.shares} == slow


@pytest.mark.parametrize("peers", [3, 6])
@pytest.mark.parametrize("lie", [lambda _: 2**32 - 1, lambda _: 0, lambda share: TRUTH[share - 1]])
def test_third_peer_breaks_the_tie_and_only_the_cheater_is_named(peers: int, lie: Marker) -> None:
    run = Run(agreed_state(peers))
    cheater, *honest = run.peers
    run.markers[cheater] = lie
    run.work()
    assert run.results(honest) == {(RIGHT, DOCUMENTS)}
    assert set.union(*(run.assess(peer).cheaters for peer in honest)) == {cheater}
    assert set(run.count_scorings().values()) == {2, 3}


def test_one_against_one_names_no_peer_and_confirms_nothing() -> None:
    run = Run(agreed_state(2))
    cheater, honest = run.peers
    run.markers[cheater] = lambda share: ~TRUTH[share] % 2**32
    run.work()
    assert run.results([honest]) == {(RIGHT, 0)}
    assert not run.assess(honest).cheaters


def test_two_cheaters_cannot_have_an_honest_peer_named_by_another() -> None:
    run = Run(agreed_state(6))
    run.markers |= dict.fromkeys(run.peers[:2], lambda _: 2**32 - 1)
    run.work()
    assert set.union(*(run.assess(peer).cheaters for peer in run.peers[2:])) == set(run.peers[:2])


def test_near_ties_name_no_peer_and_cannot_raise_the_score() -> None:
    run = Run(agreed_state(3))
    run.markers[run.peers[0]] = lambda share: TRUTH[share] | 1
    run.work()
    assert run.results(run.peers[1:]) == {(RIGHT, DOCUMENTS)}
    assert not any(run.assess(peer).cheaters for peer in run.peers)


def test_peer_with_other_documents_is_neither_counted_nor_named() -> None:
    run = Run(agreed_state(3))
    other, *rest = run.peers
    run.sent[other] = replace(run.sent[other], digest=b"other")
    run.markers[other] = lambda _: 0
    run.work()
    assert run.results(rest) == {(RIGHT, DOCUMENTS)}
    assert not any(run.assess(peer).cheaters for peer in run.peers)


@pytest.mark.parametrize("how", ["declines", "leaves", "is silent"])
def test_others_take_the_shares_of_a_peer_that_takes_no_part(how: str) -> None:
    run = Run(state := agreed_state(3))
    absent, *rest = run.peers
    run.work([absent])
    assert run.results(rest) == {None}
    if how == "declines":
        run.send(absent, Scores(RoundIndex(run.round + 1)))
    elif how == "leaves":
        for board in run.boards.values():
            board.on_state(replace(state, members=state.members[1:]))
    else:
        run.now_s += PATIENCE_S
    run.work([absent])
    assert run.results(rest) == {(RIGHT, DOCUMENTS)}


def test_untrusted_keys_and_machines_of_one_member_confirm_nothing() -> None:
    state = agreed_state(3)
    owner, delegate, stranger = state.members
    accounts = {account.peer: replace(account, is_invited=False) for account in state.accounts}
    accounts[delegate.peer] = replace(accounts[delegate.peer], principal=owner.peer)
    members = (owner, delegate, replace(stranger, has_voting_rights=False))
    run = Run(replace(state, members=members, accounts=state.accounts.updated(accounts)))
    for peer in run.peers:
        run.sent[peer] = replace(run.sent[peer], shares=(*range(SHARES),), marks=(*TRUTH,))
    run.work()
    assert run.results([owner.peer, stranger.peer]) == {(RIGHT, 0), None}


def test_malformed_and_surplus_messages_are_not_kept() -> None:
    run = Run(agreed_state(3))
    sender, board, good = run.peers[0], run.boards[run.peers[1]], run.sent[run.peers[0]]
    board.on_scores(identity(99).peer_id, good)
    for changes in ({"task": "sciq"}, {"documents": 2**32 - 1}, {"documents": 0}, {"marks": (1,)}):
        board.on_scores(sender, replace(good, **changes))
    assert board.list_subjects() == []
    board.on_scores(sender, good)
    assert board.list_subjects() == [(run.round, 0, TASK)]
    for later in range(1, 4):
        board.on_scores(sender, replace(good, param_round=RoundIndex(run.round + later)))
    assert board.list_subjects() == []

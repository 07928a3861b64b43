"""Accepted updates build only on work in the log, whatever happens to earlier ones."""

from dataclasses import replace
from itertools import product

import pytest

from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator import Statements
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.wire import Commitment, Phase
from tests.support.coordinator.closing import commitments_of, head, holding
from tests.support.coordinator.world import World, make_commitment, make_config

ROUNDS = 4
FATES = ("delivered", "late", "failed", "skipped", "copied")


class TrainerTimeline:
    """One trainer's rounds, each trained while the one before is open, unless it is slow."""

    def __init__(self, *fates: str, is_slow: bool = False) -> None:
        config = make_config(
            run={"total_rounds": 100},
            members={"max_missed_rounds": 100},
            rounds={"epoch_s": 1e6},
            optimizer={"name": "adamw"},
        )
        self.world = World.start(config, 4)
        self.world.run_until(Phase.TRAIN)
        self.me = head(self.world).slots[-1].trainer  # whose first update a copy displaces
        self.history = RoundHistory()
        self.history.on_state(self.world.state)
        self.commitments: dict[int, Commitment] = {}
        ahead = 0 if is_slow else 1
        for index in range(len(fates) + ahead):
            if index < len(fates) and fates[index] != "skipped":
                self._train(RoundIndex(index), fates[index])
            if index >= ahead:
                self._close(fates[index - ahead])

    def list_audited(self) -> list[int]:
        return [
            closed.round
            for closed in map(self.history.round, map(RoundIndex, range(ROUNDS)))
            if closed is not None and any(blob.trainer == self.me for blob in closed.work)
        ]

    def _train(self, index: RoundIndex, fate: str) -> None:
        last = self.commitments.get(index - 1)
        needs_previous = last is not None and self.history.may_hold(
            self.me, last.round, needs_previous=last.needs_previous
        )
        if fate != "failed":
            (opened,) = (opened for opened in self.world.state.open_rounds if opened.round == index)
            (slot,) = (slot for slot in opened.slots if slot.trainer == self.me)
            made = make_commitment(self.world.state, opened, slot)
            self.commitments[index] = replace(made, needs_previous=needs_previous)

    def _close(self, fate: str) -> None:
        world, opened = self.world, head(self.world)
        commitments = [signed for signed in commitments_of(world) if signed.sender != self.me]
        if fate == "copied":
            copy = replace(
                commitments[0].message, payload_hash=self.commitments[opened.round].payload_hash
            )
            commitments[0] = world.sign(commitments[0].sender, copy)
        if fate in ("delivered", "copied"):
            commitments.append(world.sign(self.me, self.commitments[opened.round]))
        attestations = tuple(holding(world, witness, commitments) for witness in opened.committee)
        statements = Statements(commitments=tuple(commitments), attestations=attestations)
        world.wait(300)
        self.history.on_state(world.decide(make_close_round(world.state, opened, statements)))


@pytest.mark.slow
def test_every_accepted_update_can_be_audited() -> None:
    for first, second, is_slow in product(FATES, FATES, (False, True)):
        timeline = TrainerTimeline(first, second, "delivered", "delivered", is_slow=is_slow)
        audited = timeline.list_audited()
        assert 3 in audited, (first, second, is_slow)
        for index in audited:
            needs_previous = timeline.commitments[index].needs_previous
            assert index - needs_previous in audited, (first, second, is_slow)


def test_a_late_update_costs_the_next_only_if_that_was_begun_already() -> None:
    fates = ("late", "delivered", "delivered", "delivered")
    assert TrainerTimeline(*fates, is_slow=True).list_audited() == [1, 2, 3]
    timeline = TrainerTimeline(*fates)
    assert timeline.list_audited() == [2, 3]
    needs = [commitment.needs_previous for commitment in timeline.commitments.values()]
    assert needs == [False, True, False, True], "one round without look-ahead is enough"
    member = TrainerTimeline(*fates[:2]).world.state.find_member(timeline.me)
    assert member is not None
    assert member.missed_rounds == 0


def test_author_of_a_copied_update_can_build_on_it() -> None:
    timeline = TrainerTimeline("copied", "delivered", "delivered")
    assert [blob.trainer for blob in timeline.world.state.closed_rounds[0].copies] == [timeline.me]
    assert timeline.list_audited() == [0, 1, 2]
    assert timeline.commitments[2].needs_previous

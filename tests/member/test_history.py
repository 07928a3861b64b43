"""Whatever becomes of a trainer's updates, those that count build only on work in the log."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

from psyche_p2p.coordinator import Statements
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.ids import RoundIndex
from psyche_p2p.member.history import RememberedWork, RoundHistory
from psyche_p2p.node.training.audit_runner import list_work
from psyche_p2p.wire import Commitment, Phase
from tests.coordinator.closing import commitments_of, head, holding
from tests.coordinator.world import World, make_commitment, make_config

WINDOW = 4
FATES = ("delivered", "late", "failed", "skipped", "copied")


class Career:
    """One trainer's rounds, each trained while the one before is open, unless it is slow."""

    def __init__(self, *fates: str, is_slow: bool = False) -> None:
        config = make_config(
            run={"total_rounds": 100},
            members={"max_missed_rounds": 100},
            rounds={"epoch_s": 1e6},
            optimizer={"reset_interval_rounds": WINDOW},
        )
        self.world = World.start(config, 4)
        self.world.run_until(Phase.TRAIN)
        self.me = head(self.world).slots[-1].trainer  # whose first update a copy displaces
        self.history = RoundHistory()
        self.history.on_state(self.world.state)
        self.builds_on: dict[int, set[int]] = {}
        self._remembered, self._memory = RememberedWork(self.history), set[int]()
        self._said: dict[int, Commitment] = {}
        ahead = 0 if is_slow else 1
        for index in range(len(fates) + ahead):
            if index < len(fates) and fates[index] != "skipped":
                self._train(RoundIndex(index), fates[index])
            if index >= ahead:
                self._close(fates[index - ahead])

    def list_audited(self, first: int = 0, most: int = WINDOW) -> list[int]:
        return [one.round for one in list_work(self.history, self.me, RoundIndex(first), most)]

    def _train(self, index: RoundIndex, fate: str) -> None:
        self.builds_on[index] = set() if self._remembered.begin(index, self.me) else self._memory
        self._memory = self.builds_on[index] | {index}
        if fate != "failed":
            (opened,) = (one for one in self.world.state.open_rounds if one.round == index)
            (slot,) = (one for one in opened.slots if one.trainer == self.me)
            made = make_commitment(self.world.state, opened, slot)
            needs_previous = self._remembered.finish(index)
            self._said[index] = replace(made, needs_previous=needs_previous)

    def _close(self, fate: str) -> None:
        world, opened = self.world, head(self.world)
        said = [one for one in commitments_of(world) if one.sender != self.me]
        if fate == "copied":
            copy = replace(said[0].message, payload_hash=self._said[opened.round].payload_hash)
            said[0] = world.say(said[0].sender, copy)
        if fate in ("delivered", "copied"):
            said.append(world.say(self.me, self._said[opened.round]))
        attestations = tuple(holding(world, one, said) for one in opened.committee)
        heard = Statements(commitments=tuple(said), attestations=attestations)
        world.wait(300)
        self.history.on_state(world.decide(make_close_round(world.state, opened, heard)))


def test_all_that_counts_can_be_audited() -> None:
    for first, second, is_slow in product(FATES, FATES, (False, True)):
        career = Career(first, second, "delivered", "delivered", is_slow=is_slow)
        audited = career.list_audited()
        assert 3 in audited, (first, second, is_slow)
        for index in audited:
            assert career.builds_on[index] <= set(audited), (first, second, is_slow)


def test_a_late_update_costs_the_next_only_if_that_was_begun_already() -> None:
    fates = ("late", "delivered", "delivered", "delivered")
    assert Career(*fates, is_slow=True).list_audited() == [1, 2, 3]
    career = Career(*fates)
    assert career.list_audited() == [2, 3]
    assert career.builds_on[3] == {2}, "to forget once is enough"
    member = Career(*fates[:2]).world.state.find_member(career.me)
    assert member is not None
    assert member.missed_rounds == 0


def test_a_copier_costs_the_author_no_memory() -> None:
    career = Career("copied", "delivered", "delivered")
    assert [one.trainer for one in career.world.state.closed_rounds[0].copies] == [career.me]
    assert career.list_audited() == [0, 1, 2]
    assert career.builds_on[2] == {0, 1}


def test_an_audit_takes_the_first_rounds_with_work_up_to_the_end_of_the_window() -> None:
    career = Career("skipped", "delivered", "skipped", "delivered", "delivered")
    assert career.list_audited(most=1) == [1]
    works = list_work(career.history, career.me, RoundIndex(0), WINDOW)
    assert {one.round: [gap.round for gap in one.missed] for one in works} == {1: [0], 3: [2]}

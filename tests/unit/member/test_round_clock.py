"""When a member stops its trainer, and for how long its witness waits for a missing update."""

from dataclasses import replace

import pytest

from psyche_p2p.member.effects import Effect, StopTraining
from psyche_p2p.member.inputs import BlobHeld, CallFailed, ChunkReceived, UpdateTrained
from psyche_p2p.wire import Attestation, Phase
from psyche_p2p.wire.records import Slot
from tests.support.coordinator.world import World, make_commitment, make_config
from tests.support.member.follower import Follower, of_kind, published

CONFIG = make_config(
    rounds={"max_round_train_s": 3600.0, "epoch_s": 14400.0},
    committee={"audit_fraction": 0.0},
    optimizer={"name": "muloco"},
)
PLANNED_S = 240
EXCHANGE_S = 80
PATIENCE_S = PLANNED_S + EXCHANGE_S
DEADLINE_S = 3600


class Witness(Follower):
    """A trainer and witness in a round that has just opened. A decider, if the run has one."""

    def __init__(
        self,
        trainers: int = 4,
        surplus_steps: int = 0,
        exchange_s: int = EXCHANGE_S,
        missed_rounds: int = 0,
    ) -> None:
        world = World.start(CONFIG, trainers)
        world.run_until(Phase.TRAIN)
        state = world.state
        (opened,) = state.open_rounds
        self.opened = replace(opened, planned_ms=1000 * PLANNED_S, surplus_steps=surplus_steps)
        sizing = replace(state.sizing, exchange_ms=1000 * exchange_s)
        members = tuple(replace(member, missed_rounds=missed_rounds) for member in state.members)
        world.state = replace(state, open_rounds=(self.opened,), sizing=sizing, members=members)
        founder = CONFIG.run.founder
        self.ours, *self.others = sorted(opened.slots, key=lambda slot: slot.trainer != founder)
        super().__init__(world, CONFIG, self.ours.trainer)
        self.began_ms = self.now_ms
        self.first_effects = self.start()

    def commit(self, *slots: Slot, is_held: bool = True) -> list[Effect]:
        effects = []
        for slot in slots:
            made = make_commitment(self.world.state, self.opened, slot)
            signed = self.world.sign(slot.trainer, made)
            effects += (
                self.handle(UpdateTrained(made)) if slot is self.ours else self.receive(signed)
            )
            if is_held and slot is not self.ours:
                effects += self.handle(BlobHeld(signed))
        return effects

    def find_stop_s(self, effects: list[Effect]) -> float:
        """Return the round's age at which these effects, made just now, stop the trainer."""
        return (self.now_ms + of_kind(StopTraining, effects)[-1].left_ms - self.began_ms) / 1000

    def find_giving_up_s(self, *answering: Slot) -> float:
        """Return the round's age at which the witness waits no longer."""
        while not any(said.is_deserted for said in published(Attestation, self.wait(1000))):
            assert self.now_ms - self.began_ms < 1000 * DEADLINE_S
            for slot in answering:
                self.handle(ChunkReceived(slot.trainer))
        return (self.now_ms - self.began_ms) / 1000


def test_trainer_with_a_surplus_stops_when_the_round_is_due() -> None:
    peer = Witness(surplus_steps=4)
    assert peer.find_stop_s(peer.first_effects) == PLANNED_S


@pytest.mark.parametrize(("majority_s", "stop_s"), [(100, PLANNED_S), (700, 701)])
def test_trainer_without_a_surplus_stops_only_once_others_wait_for_it(
    majority_s: int, stop_s: int
) -> None:
    peer = Witness()
    assert peer.find_stop_s(peer.first_effects) == DEADLINE_S * 5 / 6
    peer.wait(1000 * majority_s)
    assert of_kind(StopTraining, peer.commit(peer.others[0])) == [], "a liar alone stops nobody"
    assert peer.find_stop_s(peer.commit(peer.others[1])) == stop_s


def test_due_round_that_has_a_majority_is_not_worth_beginning() -> None:
    peer = Witness(surplus_steps=4)
    peer.commit(*peer.others)
    assert peer.member.is_worth_beginning(peer.opened.round)
    peer.wait(1000 * PLANNED_S)
    assert not peer.member.is_worth_beginning(peer.opened.round)


@pytest.mark.parametrize(
    ("surplus_steps", "has_committed", "patience_s"),
    [
        (0, False, PATIENCE_S),
        (0, True, PATIENCE_S),
        (4, False, PATIENCE_S / 8),
        (4, True, PATIENCE_S),
    ],
)
def test_witness_waits_for_a_late_trainer_for_its_patience(
    surplus_steps: int, has_committed: bool, patience_s: float
) -> None:
    peer = Witness(surplus_steps=surplus_steps)
    late, *punctual = peer.others
    peer.commit(peer.ours, *punctual)
    if has_committed:
        peer.commit(late, is_held=False)
    assert peer.find_giving_up_s(late) == PLANNED_S + patience_s


@pytest.mark.parametrize(("has_committed", "upload_s"), [(False, 0), (True, EXCHANGE_S)])
def test_each_missed_round_halves_the_patience_but_leaves_time_for_an_upload(
    has_committed: bool, upload_s: int
) -> None:
    peer = Witness(missed_rounds=2)
    late, *punctual = peer.others
    peer.commit(peer.ours)
    peer.commit(*punctual, is_held=False)
    peer.wait(1000 * EXCHANGE_S)
    peer.commit(*punctual)
    if has_committed:
        peer.commit(late, is_held=False)
    assert peer.find_giving_up_s(late) == PLANNED_S + upload_s + (PATIENCE_S - upload_s) / 4


def test_patience_grows_if_all_machines_have_slowed_down() -> None:
    peer = Witness()
    peer.wait(1000 * 3 * PLANNED_S)
    peer.commit(peer.ours, peer.others[0])
    assert peer.find_giving_up_s() == 2 * 3 * PLANNED_S


@pytest.mark.parametrize("committed", [0, 3], ids=["no majority", "more than f downloads"])
def test_witness_waits_until_the_deadline_while_honest_updates_must_be_missing(
    committed: int,
) -> None:
    peer = Witness()
    peer.commit(peer.ours, *peer.others[:committed], is_held=False)
    assert peer.find_giving_up_s() == DEADLINE_S


def test_first_download_from_a_partner_may_take_until_the_deadline() -> None:
    peer = Witness(trainers=2, exchange_s=0)
    peer.commit(peer.ours, *peer.others, is_held=False)
    assert peer.find_giving_up_s(*peer.others) == DEADLINE_S


def test_witness_does_not_wait_for_a_trainer_that_is_gone() -> None:
    peer = Witness()
    gone, *punctual = peer.others
    peer.commit(peer.ours, *punctual)
    peer.handle(CallFailed(gone.trainer))
    assert peer.find_giving_up_s() < 30


def test_time_in_which_the_witness_was_suspended_does_not_count() -> None:
    peer = Witness()
    peer.commit(peer.ours, *peer.others[1:])
    peer.world.wait(2000)  # no timer fires while this machine is suspended
    assert peer.find_giving_up_s() >= 2000 + PATIENCE_S


@pytest.mark.parametrize("outage_s", [PLANNED_S + PATIENCE_S, DEADLINE_S])
def test_time_without_a_quorum_does_not_count(outage_s: int) -> None:
    peer = Witness()
    late, *punctual = peer.others
    peer.commit(peer.ours, *punctual)
    peer.commit(late, is_held=False)
    for _ in range(outage_s // 10):
        for slot in peer.others:
            peer.handle(CallFailed(slot.trainer))
        for slot in peer.others:
            peer.handle(ChunkReceived(slot.trainer))
        peer.wait(10_000)
    peer.began_ms = peer.now_ms - 10_000
    assert peer.find_giving_up_s(*peer.others) == PATIENCE_S


def test_decider_waits_for_a_hung_partner_for_its_patience() -> None:
    peer = Witness(trainers=2)
    peer.commit(peer.ours)
    assert peer.find_giving_up_s(*peer.others) == PLANNED_S + PATIENCE_S

"""Keys without an invitation in an open run: their slots, their probation, and how it ends."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import groupby
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.events import MemberChanged
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import committee_at
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.node.status.reporting import report_step
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import ClosedRound, Trust
from tests.support.coordinator.audits import make_verdict, record
from tests.support.coordinator.closing import commitments_of, head, holding, points_of
from tests.support.coordinator.world import World, admit, identity, make_join, make_open_config

NEWCOMER = identity(100).peer_id


def join(world: World, indices: Iterable[int], **fields: Any) -> set[PeerId]:
    keys = [identity(index) for index in indices]
    request = make_join(nonce=world.clock_ms, **fields)
    world.decide(*(admit(key, request, world.run_id) for key in keys))
    return {key.peer_id for key in keys}


def start(founders: int = 4, keys: int = 1, speed: int = 1000, **sections: Any) -> World:
    """Begin training with founders and with uninvited keys, the first of which is NEWCOMER."""
    sections = {"run": {"total_rounds": 4000}} | sections
    world = World.start(make_open_config(**sections), founders)
    join(world, range(100, 100 + keys), tokens_per_s=speed)
    world.run_until(Phase.TRAIN)
    return world


def train(world: World, rounds: int) -> list[ClosedRound]:
    closed = []
    for _ in range(rounds):
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        closed.append(world.state.closed_rounds[-1])
    return closed


@pytest.mark.ci_cases("1-1", "4-1")
@pytest.mark.slow
@pytest.mark.parametrize(("founders", "slots"), [(1, 1), (3, 1), (4, 1), (5, 2), (7, 3)])
def test_a_hundred_keys_that_deliver_noise_get_no_update_no_points_and_no_vote(
    founders: int, slots: int
) -> None:
    world = start(founders, keys=100)
    honest = set(committee_at(world.state))
    world.cheats = {identity(index).peer_id for index in range(100, 200)}
    for _ in range(3):
        for closed in train(world, 5):
            assert {update.trainer for update in closed.accepted} == honest
            assert sum(update.batch.size for update in closed.accepted) == 24
            assert len(closed.probation) == slots
        world.wait(1000)
        world.run_until(Phase.COOLDOWN)
        world.run_until(Phase.TRAIN)
        assert set(committee_at(world.state)) == honest
    assert not any(map(world.state.has_worked, world.cheats))


def test_passes_by_more_than_f_voters_end_probation() -> None:
    world = start(keys=2)
    world.cheats = {identity(100).peer_id, identity(101).peer_id}
    (blob,) = train(world, 1)[0].probation
    (accomplice,), verdict = world.cheats - {blob.trainer}, make_verdict(blob.trainer, 0)
    with pytest.raises(Rejected, match="cannot audit"):
        record(world, [accomplice], verdict)
    record(world, [identity(1).peer_id], verdict)
    assert all(len(closed.accepted) == 4 for closed in train(world, 3))
    assert points_of(world, blob.trainer) == 0
    assert record(world, [identity(2).peer_id], verdict).trust_of(blob.trainer) is Trust.PROVEN
    assert train(world, 3)[-1].untrusted == (blob.trainer,)
    assert points_of(world, blob.trainer) > 0


def test_voter_without_an_invitation_has_no_say_in_clipping() -> None:
    world = start()
    world.wait(1000)
    world.run_until(Phase.WARMUP)
    world.run_until(Phase.TRAIN)
    closed = train(world, 1)[0]
    assert NEWCOMER not in closed.untrusted
    assert NEWCOMER in closed.uninvited
    assert identity(1).peer_id not in closed.uninvited


def test_work_on_probation_can_pass_after_its_epoch_has_ended() -> None:
    world = start()
    world.cheats = {NEWCOMER}
    world.wait(1000)
    world.run_until(Phase.WARMUP)
    record(world, [identity(1).peer_id, identity(2).peer_id], make_verdict(NEWCOMER, 0))
    world.run_until(Phase.TRAIN)
    assert NEWCOMER in committee_at(world.state)


@pytest.mark.slow
def test_keys_take_turns_of_16_rounds_each() -> None:
    world = start(keys=3)
    world.cheats = {identity(index).peer_id for index in range(100, 103)}
    holders = [closed.probation[0].trainer for closed in train(world, 4 * LONGEST.short_rounds)]
    turns = [(peer, len(list(rounds))) for peer, rounds in groupby(holders)]
    assert {length for _, length in turns} == {LONGEST.short_rounds}
    assert {peer for peer, _ in turns[:3]} == world.cheats
    assert turns[3] == turns[0]


def test_a_claimed_speed_buys_less_than_a_third_and_takes_nothing_from_the_others() -> None:
    *trusted, joiner = head(start(speed=1 << 40, rounds={"equal_batches": False})).slots
    assert joiner.trainer == NEWCOMER
    assert ({slot.batch.size for slot in trusted}, joiner.batch.size) == ({6}, 11)


def test_an_untrusted_key_never_teaches() -> None:
    config = make_open_config(distillation={"enabled": True, "targets_wait_s": 30.0})
    world = World.start(config, {index: make_join(tier=int(index > 1)) for index in range(1, 5)})
    join(world, range(100, 120))
    world.run_until(Phase.TRAIN)
    assert {slot.teacher for slot in head(world).slots} == {None, identity(1).peer_id}


def test_an_untrusted_copy_does_not_displace_the_original() -> None:
    world = start()
    train(world, 4)
    *originals, own = commitments_of(world)
    assert own.sender == NEWCOMER
    copy = world.sign(
        NEWCOMER, replace(own.message, payload_hash=originals[0].message.payload_hash)
    )
    attestations = [holding(world, voter, [*originals, copy]) for voter in head(world).committee]
    world.busy = {NEWCOMER}
    world.pool = replace(world.pool, commitments=(copy,), attestations=tuple(attestations))
    assert [update.trainer for update in train(world, 1)[0].copies] == [NEWCOMER]


def test_untrusted_updates_do_not_make_a_round_closable() -> None:
    world = start(founders=3)
    train(world, 2)
    world.busy = {identity(1).peer_id, identity(2).peer_id}
    world.wait(grace_ms(world.state) / 1000 + 1)
    assert not world.step(), "one trusted update of three is not half"


@pytest.mark.slow
def test_waiting_keys_do_not_keep_an_invited_trainer_out_of_the_epoch() -> None:
    world = start(
        keys=100, members={"open": True, "allowlist": [identity(n).peer_id for n in range(1, 6)]}
    )
    (invited,) = join(world, [5])
    assert invited in {update.trainer for update in train(world, 4)[-1].accepted}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("audit_fraction", "expected"),
    [
        (0.06, [("on probation", "the voters' audits"), ("left probation", "passed")]),
        (0.0, [("on probation", f"psyche-peer run invite {NEWCOMER}")]),
    ],
)
def test_start_and_end_of_probation_are_reported(
    audit_fraction: float, expected: list[tuple[str, str]]
) -> None:
    """Without audits it cannot end, and the event gives the remedy."""
    run = {"total_rounds": 100, "owner": identity(1).peer_id}
    committee = {"audit_fraction": audit_fraction}
    world = World.start(make_open_config(run=run, committee=committee), 4)
    world.run_until(Phase.TRAIN)
    join(world, [100])
    changes: list[MemberChanged] = []
    while (before := world.state).closed_count < 8:
        assert world.step()
        events = report_step(before, world.state, world.blocks[-1])
        changes += (event for event in events if isinstance(event, MemberChanged))
    for event, (what, words) in zip(changes, [("admitted", "period"), *expected], strict=True):
        assert (event.peer, event.what) == (NEWCOMER, what)
        assert words in event.reason

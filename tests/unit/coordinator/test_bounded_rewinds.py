"""A conviction in a `muloco` run undoes at most eight times the convicts' work."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BatchInterval, BlobHash, PeerId, RoundIndex, Tier
from psyche_p2p.coordinator.audits import list_kept_work
from psyche_p2p.coordinator.membership import with_accounts
from psyche_p2p.coordinator.rewinds import MAX_REWIND_POINTS, note_rewind_points, note_samples
from psyche_p2p.coordinator.state.budget import is_spent
from psyche_p2p.wire.messages import AttestedBlob, OwnerAction
from psyche_p2p.wire.records import Slot
from tests.support.coordinator.audits import (
    account_of,
    convict,
    make_verdict,
    record,
    sign_order,
    skip_rounds,
)
from tests.support.coordinator.invited import close_rounds
from tests.support.coordinator.world import World, param_roots
from tests.unit.coordinator.test_audits import CHEAT, FOUNDER, JUDGE, OWNED, PEERS, start
from tests.unit.coordinator.test_rewinds import rewind

SAMPLES = 24
"""The size of a round. A rewind point is due every 32 rounds."""
OTHER = PEERS[3]


def start_muloco(count: int = 4, **sections: Any) -> World:
    return start((0,) * count, **{"run": OWNED, "optimizer": {"name": "muloco"}} | sections)


def train(
    world: World, end: int, shares: Mapping[PeerId, int], teacher: PeerId | None = None
) -> None:
    """Count rounds until `end` have closed, with these samples of some peers in each."""
    slots = [Slot(BatchInterval(0, size), peer, Tier(0), teacher) for peer, size in shares.items()]
    opened = replace(world.state.open_rounds[0], slots=tuple(slots))
    digest = BlobHash(bytes(32))
    accepted = [AttestedBlob(slot.batch, slot.trainer, digest, digest) for slot in slots]
    for count in range(world.state.closed_count + 1, end + 1):
        skip_rounds(world, 1)
        closed = replace(
            note_samples(world.state, opened, accepted),
            trained_samples=world.state.trained_samples + SAMPLES,
            param_round=RoundIndex(count),
            param_roots=param_roots(count),
        )
        world.state = note_rewind_points(closed)


@pytest.mark.parametrize(("count", "target"), [(6, 0), (8, None)])
def test_one_of_eight_equal_trainers_is_only_ejected(count: int, target: int | None) -> None:
    world = start_muloco(count)
    assert convict(world, CHEAT).rewind_target == target
    assert account_of(world, CHEAT).is_banned
    assert list_kept_work(world.state) == ({CHEAT: 0} if target is None else {})


@pytest.mark.parametrize(
    "sections", [{"optimizer": {"name": "adamw"}}, {"committee": {"audit_action": "strict"}}]
)
def test_adamw_and_strict_audits_undo_a_light_cheater(sections: dict[str, Any]) -> None:
    assert convict(start_muloco(8, **sections), CHEAT).rewind_target == 0


@pytest.mark.parametrize(("action", "peer"), [(OwnerAction.BAN, CHEAT), (OwnerAction.REWIND, None)])
def test_the_owner_undoes_a_light_cheater(action: OwnerAction, peer: PeerId | None) -> None:
    world = start_muloco(8)
    convict(world, CHEAT)
    world.decide(sign_order(world, action, 0, peer))
    assert rewind(world).rewinds[-1].to_round == 0
    assert list_kept_work(world.state) == {}


@pytest.mark.parametrize(
    ("share", "failed", "target"), [(2, 109, None), (6, 109, 96), (12, 109, 64), (6, 95, None)]
)
def test_the_target_is_the_oldest_heavy_point_before_the_failure(
    share: int, failed: int, target: int | None
) -> None:
    world = start_muloco()
    train(world, 95, {})
    train(world, 110, {CHEAT: share})
    assert convict(world, CHEAT, failed).rewind_target == target
    assert list_kept_work(world.state) == {CHEAT: 0}


def test_light_colluders_undo_nothing_by_getting_convicted_at_the_end_of_a_short_run() -> None:
    """Its only rewind point is the initial state. Together they have a twelfth of the samples."""
    world = start_muloco(8)
    train(world, 30, {CHEAT: 1, OTHER: 1})
    # Their shares of the first three rounds, which were really played, do not count.
    light = (replace(account_of(world, peer), samples_since=(30,)) for peer in (CHEAT, OTHER))
    rules = replace(world.state.rules, total_samples=world.state.trained_samples)
    world.state = replace(with_accounts(world.state, light), rules=rules)
    assert is_spent(world.state)
    for colluder in (CHEAT, OTHER):
        assert convict(world, colluder, 29).rewind_target is None
    assert list_kept_work(world.state) == {CHEAT: 0, OTHER: 0}


def test_a_point_without_roots_is_no_target() -> None:
    world = start_muloco()
    train(world, 32, {})
    train(world, 34, {CHEAT: 6})
    first, last = world.state.rewind_points
    world.state = replace(world.state, rewind_points=(first, replace(last, param_roots=())))
    assert convict(world, CHEAT).rewind_target is None


def test_light_colluders_count_together() -> None:
    world = start_muloco(8)
    assert convict(world, CHEAT).rewind_target is None
    assert convict(world, OTHER).rewind_target == 0
    assert list_kept_work(rewind(world)) == {}


def test_undone_samples_do_not_pay_for_a_second_rewind() -> None:
    world = start_muloco(8)
    train(world, 40, {CHEAT: 12})
    convict(world, CHEAT)
    rewind(world)
    close_rounds(world, 1)
    train(world, 60, {OTHER: 2})
    assert convict(world, OTHER).rewind_target is None


def test_a_teacher_counts_its_students_samples() -> None:
    world = start_muloco()
    train(world, 40, {OTHER: 6}, teacher=CHEAT)
    assert convict(world, CHEAT).rewind_target == 0


def test_a_rewind_stops_before_the_first_work() -> None:
    world = start_muloco()
    train(world, 70, {})
    late = replace(account_of(world, CHEAT), first_round=RoundIndex(70))
    world.state = with_accounts(world.state, [late])
    train(world, 110, {CHEAT: 12})
    assert convict(world, CHEAT).rewind_target == 64


@pytest.mark.parametrize(
    ("passes", "target"),
    [
        ([(FOUNDER, 40), (JUDGE, 70)], 32),
        ([(FOUNDER, 70), (JUDGE, 70)], 64),
        ([(OTHER, 40), (OTHER, 70), (OTHER, 99)], 0),
        ([(FOUNDER, 40), (OTHER, 99)], 32),
        ([(FOUNDER, 40), (JUDGE, 70), (FOUNDER, 100), (JUDGE, 105)], 32),
    ],
    ids=["two rounds", "one round", "only a colluder", "a colluder's is newer", "later passes"],
)
def test_a_rewind_stops_before_the_passes_of_more_than_f_members(
    passes: list[tuple[PeerId, int]], target: int
) -> None:
    world = start_muloco()
    train(world, 110, {CHEAT: 6})
    for auditor, index in passes:
        record(world, [auditor], make_verdict(CHEAT, index))
    assert convict(world, CHEAT, 100).rewind_target == target
    assert list_kept_work(rewind(world)) == {}


def test_a_colluder_neither_crowds_out_other_passes_nor_repeats_its_own() -> None:
    world = start_muloco()
    record(world, [FOUNDER], make_verdict(CHEAT, 1))
    for index in range(16, 320, 16):
        train(world, index + 1, {})
        record(world, [OTHER], make_verdict(CHEAT, index))
        with pytest.raises(Rejected, match="such a pass"):
            record(world, [OTHER], make_verdict(CHEAT, index - 16))
    assert [old.auditor for old in account_of(world, CHEAT).passes] == [FOUNDER] + [OTHER] * 11


def test_counts_survive_the_thinning_of_points() -> None:
    world = start_muloco()
    train(world, 500, {CHEAT: 6})
    train(world, 700, {})
    rounds = [point.round for point in world.state.rewind_points]
    assert len(rounds) == MAX_REWIND_POINTS
    expected = tuple(6 * (500 - index) for index in rounds if index < 500)
    assert account_of(world, CHEAT).samples_since == expected

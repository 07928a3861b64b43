"""A stated speed counts only as far as others can audit it, and the end waits for real work."""

from collections.abc import Sequence
from functools import partial
from itertools import pairwise

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import ROUND_TOKENS, continue_on, lasting, order, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.member.membership import RECOUNT_AFTER_MS
from psyche_p2p.wire.messages import Amendment, OwnerAction
from tests.support.cli.terminal import found, invite

_BATCH = 28
_SAMPLE_TOKENS = 32
_DEADLINE_S = 6
_TOKENS_PER_S = 40
"""One machine would need 22 s for a round, whose deadline is 6 s.

Those are a hundredth of the times of `fineweb-124m` on RTX 4090s.
"""


def start_at_speeds(
    world: World, speeds: Sequence[int], rounds: int, *changes: str
) -> list[Machine]:
    """Start a run of trainers with these relative speeds, whose last one can attack."""
    machines = [world.add() for _ in speeds]
    for machine, speed in zip(machines, speeds, strict=True):
        machine.device.tokens_per_s = speed * _TOKENS_PER_S
        machine.device.evaluation_share = 0.01
    machines[-1].turn_byzantine()
    budget = f"run.total_tokens={rounds * _BATCH * _SAMPLE_TOKENS}"
    size = f"rounds.global_batch_size={_BATCH}"
    deadline = (f"rounds.max_round_train_s={_DEADLINE_S}",)
    world.start_run(tiny_run(budget, size, *deadline, *changes))
    return machines


def start_lying(world: World, liar: Machine, first_round: int) -> None:
    """Claim a false speed in this round, and forge every later update."""
    world.until(lambda: liar.seen(events.Trained, round=first_round - 1))
    liar.attack(Attack.FALSE_SPEED)


def until_judged(world: World, founder: Machine, liar: Machine) -> None:
    """Pass time until the run is rolled back, or has ended."""

    def is_judged() -> bool:
        if liar.process is not None and liar.process.done():  # it has been ejected
            liar.process.exception()
            liar.kill()
        return bool(founder.seen(events.Rewound) or founder.seen(events.Finished))

    world.until(is_judged, 1000)


def measure_round_s(world: World) -> float:
    """Return the shortest of three rounds, since audits take a turn in some."""
    closed_s = []
    for _ in range(4):
        world.pass_rounds(1)
        closed_s.append(world.now_s)
    return min(later - earlier for earlier, later in pairwise(closed_s))


def measure_ending_s(world: World, founder: Machine) -> float:
    """Return the time from the close of the last round to the end of the run."""
    world.until(lambda: founder.seen(events.PhaseEntered, phase="COOLDOWN"), 3000)
    began_s = world.now_s
    world.until(lambda: founder.seen(events.PhaseEntered, phase="FINISHED"), 3000)
    return world.now_s - began_s


@pytest.mark.ci_cases("late")
@pytest.mark.parametrize("first_round", [1, 4], ids=["early", "late"])
def test_liar_among_seven_equal_trainers_is_ejected_and_undone(
    world: World, first_round: int
) -> None:
    founder, *_, liar = start_at_speeds(world, [1] * 7, 8)
    start_lying(world, liar, first_round)
    until_judged(world, founder, liar)
    assert founder.seen(events.MemberChanged, peer=liar.id, what="ejected")
    (rewound,) = founder.seen(events.Rewound)
    assert rewound.to_round <= first_round < rewound.round
    (trained,) = founder.seen(events.Trained, round=first_round + 2)
    assert trained.samples in (2, 3), "the liar counts as five of eleven"


@pytest.mark.ci_cases("three")
@pytest.mark.parametrize("speeds", [(1, 1, 1), (1, 5, 5, 1, 1, 1)], ids=["three", "two fast"])
def test_liar_that_outpaces_its_judges_is_reported_at_once_and_convicted_at_the_end(
    world: World, speeds: tuple[int, ...]
) -> None:
    """Three trainers have no cap, and two fast ones raise it far above the others' speed."""
    founder, *_, liar = start_at_speeds(world, speeds, 4)
    start_lying(world, liar, 1)
    until_judged(world, founder, liar)
    assert founder.seen(events.Accused, peer=liar.id)
    assert founder.has_logged(f"psyche-peer run ban {liar.id} --failed-round")
    assert founder.seen(events.Rewound, to_round=0)


def test_heartbeats_alone_do_not_get_the_longer_wait(world: World) -> None:
    """One of two holders signs no result, so the founder and a witness have to recount."""
    founder, attacker = start_at_speeds(world, (1, 1), 2)
    world.join(world.add(None))
    attacker.attack(Attack.FALSE_HEARTBEATS)
    limit_s = 2 * _DEADLINE_S + RECOUNT_AFTER_MS / 1000
    assert 2 * _DEADLINE_S < measure_ending_s(world, founder) < limit_s + _DEADLINE_S


def test_end_does_not_wait_for_a_slower_machine_to_replay_the_owners_long_round(
    world: World,
) -> None:
    """A witness makes the friend part of the quorum, which a second of two voters would not be."""
    founder, friend, _ = start_run(world, (0, 0, None), lasting(4), "rounds.max_round_train_s=300")
    founder.device.tokens_per_s = 24
    friend.device.tokens_per_s = 3
    alone_s = ROUND_TOKENS / founder.device.tokens_per_s
    assert measure_ending_s(world, founder) < alone_s + 30
    assert founder.seen(events.Audited, peer=friend.id, verdict="pass")
    assert world.until_exit(founder).history.unchecked_shares.keys() == {founder.id}


@pytest.mark.ci_cases("1:5:1:1")
@pytest.mark.parametrize("speeds", ["1:1:30:30", "30:30:1:1", "5:1:1:1", "1:5:1:1"])
def test_honest_speeds_lose_next_to_nothing(world: World, speeds: str) -> None:
    founder, *_ = start_at_speeds(world, [int(speed) for speed in speeds.split(":")], 1000)
    capped_s = measure_round_s(world)
    order(world, OwnerAction.AMEND, amendment=Amendment(max_speed_ratio=0))
    world.until(lambda: founder.seen(events.PhaseEntered, phase="TRAIN", epoch=1))
    lifted_s = measure_round_s(world)
    assert capped_s <= 1.05 * lifted_s
    assert not any(machine.seen(events.SpeedsCapped) for machine in world.machines)


def test_owner_and_capped_peer_are_told_the_cost_and_the_advised_command_lifts_the_cap(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(world.folder)
    owner = found(world)
    *_, fast = [invite(world, owner).machine for _ in range(3)]
    fast.device.tokens_per_s *= 30
    for machine in (owner.machine, fast):
        world.until(partial(machine.has_logged, "times as long as at that speed"))
    world.pass_rounds(2)
    capped = owner.machine.seen(events.SpeedsCapped)[-1]
    assert capped.peers == (fast.id,)
    assert "speed cap" in owner.enter(f"psyche-peer run status {owner.home}")
    owner.enter(f"{owner.read('run amend')} {owner.home}")
    world.until(lambda: fast.seen(events.SpeedsCapped, peers=()))
    world.pass_rounds(2)
    trained = fast.seen(events.Trained)[-1]
    assert trained.samples >= 11
    assert sum("the speed cap" in line for line in owner.machine.log) == 1
    owner.stop()
    successor = continue_on(world, owner.machine)
    assert successor.rounds.max_speed_ratio == 0

"""A peer that makes no progress names the true cause within 30 s or three rounds."""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ROUND_TOKENS, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events


def until_told(world: World, machine: Machine) -> events.Waiting:
    (waiting,) = world.until(lambda: machine.seen(events.Waiting), 30)
    assert machine.has_logged(waiting.cause)
    return waiting


def test_round_names_the_trainers_that_it_waits_for_once(world: World) -> None:
    """They still answer, so the run has its quorum."""
    founder, *friends = start_run(world, (0, 0, 0))
    world.until_round(1)
    for friend in friends:
        friend.device.tokens_per_s = 0.1
    waiting = until_told(world, founder)
    assert waiting.reason == "updates"
    assert set(waiting.peers) == {friend.id for friend in friends}
    world.wait(30)
    assert founder.seen(events.Waiting) == [waiting]


def test_this_machine_comes_first_among_several_slow_trainers(world: World) -> None:
    machines = start_run(world, (0, 0, 0))
    world.until_round(1)
    for machine in machines:
        machine.device.tokens_per_s = 0.1
    assert "the updates of this machine, " in until_told(world, machines[0]).cause


def test_trainer_that_holds_the_round_up_does_not_name_itself_as_another_peer(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(1)
    founder.device.tokens_per_s = 0.1
    waiting = until_told(world, founder)
    assert (waiting.reason, waiting.peers) == ("own work", ())


def test_trainer_that_is_as_slow_as_another_calls_itself_this_machine(world: World) -> None:
    founder, friend = start_run(world, (0, 0))
    world.until_round(1)
    for machine in (founder, friend):
        machine.device.tokens_per_s = 0.1
    assert until_told(world, founder).cause.endswith(f"the updates of {friend} and this machine")


def test_founder_says_only_how_many_machines_are_missing(world: World) -> None:
    """Its start takes so long that the report of a wait is due before that of the stall."""
    founder = world.add()
    founder.device.start_s = 23
    world.create_run(tiny_run("members.init_min_members=3"), founder)
    founder.start()
    assert until_told(world, founder).cause == "waiting for 2 more machines"
    world.wait(10)
    world.join(world.add())
    world.until(lambda: founder.has_logged("waiting for 1 more machine"))
    assert all(stall.cause for stall in founder.seen(events.Stalled))


def test_peers_outside_the_run_each_name_their_own_step(world: World) -> None:
    (founder,) = start_run(world, [0])
    loading = world.add()
    loading.device.start_s = 100
    asking = world.add(assume_yes=False)
    asking.operator = lambda _: None
    world.join(loading)
    world.join(asking)
    assert "loading" in until_told(world, loading).cause
    assert "consent" in until_told(world, asking).cause
    assert not founder.seen(events.Waiting)


def test_joiner_blames_no_other_machine_for_its_own_start_but_for_a_halt(world: World) -> None:
    (founder,) = start_run(world, [0])
    founder.device.tokens_per_s *= 4
    world.until_round(1)
    joiner = world.add()
    joiner.device.start_s = 17
    joiner.device.tokens_per_s /= 20  # too slow for a sample, or it would go on without the founder
    world.join(joiner)
    world.wait(15)
    founder.device.tokens_per_s = 0.1
    assert "just joined" in until_told(world, joiner).cause
    world.until(lambda: joiner.seen(events.Waiting, peers=(founder.id,)), 30)


def test_joiner_that_is_not_heard_says_so(world: World) -> None:
    start_run(world, [0])
    world.until_round(0)
    friend = world.add()
    friend.link.tamper = lambda *_: None
    assert until_told(world, world.join(friend)).reason == "admission"


def test_trainer_that_cannot_apply_the_rounds_says_so(world: World) -> None:
    _, friend = start_run(world, (0, 0))
    world.until_round(1)
    friend.device.weights_s = 100
    assert until_told(world, friend).reason == "catching up"


@pytest.mark.quick
def test_founder_is_not_behind_a_run_that_has_no_round_yet(world: World) -> None:
    founder = world.add()
    founder.device.weights_s = 100
    world.start_run(tiny_run())
    assert "initial weights" in until_told(world, founder).cause


def test_long_rounds_are_no_wait_once_their_length_is_known(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(0)
    founder.device.tokens_per_s = 10
    world.pass_rounds(3)
    told = founder.seen(events.Waiting)
    world.pass_rounds(3)
    assert founder.seen(events.Waiting) == told


def test_newcomer_takes_one_long_round_for_no_usual_one(world: World) -> None:
    """Rounds take 10 s, and the only one that it has timed took 24 s."""
    (founder,) = start_run(world, [0])
    world.until_round(0)
    founder.device.tokens_per_s = ROUND_TOKENS / 10
    world.until_round(8)
    witness = world.join(world.add(None))
    world.pass_rounds(1)
    founder.device.tokens_per_s = ROUND_TOKENS / 24
    world.pass_rounds(1)
    founder.device.tokens_per_s = 0.1
    assert not witness.seen(events.Waiting)
    world.until(lambda: witness.seen(events.Waiting), 30)


def test_a_configured_pause_is_not_called_a_disagreement(world: World) -> None:
    founder = world.add()
    world.start_run(tiny_run("rounds.cooldown_s=60", f"run.total_tokens={4 * ROUND_TOKENS}"))
    world.until_round(3)
    assert "membership period takes at least" in until_told(world, founder).cause

"""A run without a quorum says so on every screen within 30 s, and says how to go on."""

import pytest
from lab.virtual.scenes import start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config.load import with_changes
from tests.support.cli.screens import read_screens

_COMMAND = "psyche-peer run continue"


@pytest.mark.ci_cases("2-machine-0-short rounds", "2-machine-0-rounds of 100 s")
@pytest.mark.parametrize("tokens_per_s", [128, 2], ids=["short rounds", "rounds of 100 s"])
@pytest.mark.parametrize(("count", "names"), [(2, "machine-0"), (4, "machine-0, machine-1")])
def test_every_screen_names_the_missing_machines_and_the_way_on(
    world: World, count: int, names: str, tokens_per_s: float
) -> None:
    machines = start_run(world, [0] * count)
    world.until_round(1)
    lost, left = machines[: count // 2], machines[count // 2 :]
    for machine in machines:
        machine.device.tokens_per_s = tokens_per_s
    world.pass_rounds(1)
    for machine in lost:
        machine.close_lid()
    world.until(lambda: all(m.has_logged(f"waiting for {names}") for m in left), 30)
    assert all(machine.has_logged(_COMMAND) for machine in left)
    for screen, text in read_screens(world, left[0]).items():
        assert "stalled" in text, screen
        assert f"waiting for {names}" in text, screen
        assert _COMMAND in text, screen
        assert "time left" not in text, screen
        assert "tokens/s in total" not in text, screen
    for machine in lost:
        machine.open_lid()
    world.until(lambda: all(not m.seen(events.Stalled)[-1].cause for m in left), 30)
    assert not any("stalled" in text for text in read_screens(world, left[0]).values())


def test_owner_is_told_how_to_decide_alone_and_friends_are_not(world: World) -> None:
    owner, friend, *lost = start_run(world, (0, 0, 0, 0))
    world.until_round(1)
    for machine in lost:
        machine.kill()
    world.until(lambda: owner.has_logged("--owner-decides") and friend.has_logged(_COMMAND), 30)
    assert not friend.has_logged("--owner-decides")


def test_friend_of_a_deciding_owner_says_so_and_is_offered_no_successor(world: World) -> None:
    owner = world.add()
    friend = world.add()
    friend.operator = lambda _: "y"
    world.start_run(tiny_run("committee.owner_decides=true"))
    world.until_round(1)
    assert friend.has_logged("control:  only the run's creator")
    owner.interrupt()
    world.until_exit(owner)
    assert owner.has_logged("the run pauses until it is started again")
    world.until(lambda: friend.has_logged("run stalled"), 30)
    screens = read_screens(world, friend)
    for screen, text in screens.items():
        assert f"waiting for {owner}, which coordinates this run" in text, screen
        assert _COMMAND in text, screen
        assert "quorum" not in text, screen
    assert str(("decided by", str(owner))) in screens["status"]
    world.wait(10)
    assert not friend.has_logged("in a new run?")
    owner.start()
    world.until_training(owner, friend)


@pytest.mark.quick
def test_run_without_a_step_begins_when_its_decider_is_back(world: World) -> None:
    changes = {"committee.owner_decides": True, "members.init_min_members": 3}
    host = world.add()
    world.create_run(with_changes(tiny_run(), changes), host)
    host.start()
    joiner = world.join(world.add())
    world.until(lambda: joiner.has_logged("waiting for 1 more machine"))
    host.interrupt()
    world.until(lambda: joiner.has_logged("nothing is trained yet"), 30)
    assert not joiner.has_logged(_COMMAND)
    world.until_exit(host)
    host.start()
    world.wait(5)
    world.until_training(host, joiner, world.join(world.add()))


@pytest.mark.nightly
def test_long_round_is_no_stall(world: World) -> None:
    machines = start_run(world, (0, 0, 0))
    world.until_round(0)
    known = [len(machine.seen(events.Stalled)) for machine in machines]
    for machine in machines:
        machine.device.tokens_per_s = 2
    machines.pop().kill()  # two of three are a quorum
    world.pass_rounds(2)
    assert not any(
        e.cause for m, n in zip(machines, known, strict=False) for e in m.seen(events.Stalled)[n:]
    )


def test_long_round_costs_no_calls_to_voters_that_answer_anti_entropy(world: World) -> None:
    machines = start_run(world, [0] * 6)
    world.until_round(0)
    for machine in machines:
        machine.device.step_s = 100
    world.pass_rounds(1)
    world.wait(15)
    calls = machines[0].link.calls
    calls.clear()
    world.wait(60)
    assert calls["Log"] == 0
    assert calls["Anchors"] <= 3 * 60 / 15


def test_machine_without_the_whole_model_names_one_that_has_it(world: World) -> None:
    *lost, whole, small = start_run(world, (0, 0, 0, 1))
    world.until_round(1)
    for machine in lost:
        machine.kill()
    world.until(lambda: small.has_logged(f"on {whole}, to continue without them: {_COMMAND}"), 30)

"""The founder generates the replies of a finished run's report."""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import lasting, tiny_run
from lab.virtual.world import World

from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.opening import Reply
from psyche_p2p.observe.run_history import fold_events
from psyche_p2p.observe.summary import summarize
from psyche_p2p.training import sampling


def read_replies(machine: Machine) -> list[Reply]:
    history = fold_events(follow_events(machine.options.event_log))
    return summarize([history], history.seen_ms, is_report=True).opening.replies


def test_only_the_founder_replies_and_can_withdraw_its_replies(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sampling, "_NEW_BYTES", 20)
    founder, friend = (world.add(has_replies=True, report_prompts=("We",)) for _ in range(2))
    world.start_run(tiny_run(lasting(5)))
    for machine in world.machines:
        world.until_exit(machine)
    (reply,) = read_replies(founder)
    assert reply.prompt == "We"
    assert reply.before
    assert reply.before != reply.after
    assert not read_replies(friend)
    founder.start(has_replies=False)
    world.until_exit(founder)
    assert not read_replies(founder)


def test_failure_to_reply_does_not_cost_the_result(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("not enough memory")

    monkeypatch.setattr(sampling, "_generate_uncached", fail)
    founder = world.add(has_replies=True)
    world.start_run(tiny_run(lasting(5)))
    assert world.until_exit(founder).is_finished
    assert founder.has_logged("skipping the replies")

"""What a block changed, told to whoever watches a peer."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.coordinator import State
from psyche_p2p.events import Evaluated, MemberChanged, RoundClosed
from psyche_p2p.ids import PeerId, RoundIndex, Tier
from psyche_p2p.node.reporting import (
    find_trial,
    report_losses,
    report_step,
    say_event,
    standing_event,
    what_is_missing,
)
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import MemberStatus
from psyche_p2p.wire.requests import LossReport
from tests.coordinator.world import World, identity, make_config, make_join
from tests.observe.run_events import ME, OTHER, THIRD, run_events


def test_visitors_are_told_the_newest_losses() -> None:
    course = RunHistory()
    for recorded in run_events(20):
        course.on_event(recorded.time_ms, recorded.event, ME)
    assert report_losses(course) == (LossReport(None, RoundIndex(19), 4.81),)
    course.on_event(0, Evaluated(20, 1, 4.9), ME)
    assert report_losses(course)[1:] == (LossReport(Tier(1), RoundIndex(20), 4.9),)


def test_the_line_of_a_round_says_how_far_the_run_is(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "psyche_p2p")
    course = RunHistory()
    for recorded in run_events(20):
        course.on_event(recorded.time_ms, recorded.event, ME)
    say_event(RoundClosed(19, 22, 3, 4, (ME, OTHER, THIRD), (PeerId("12D3KooWSomebody"),)), course)
    assert vars(caplog.records[-1])["fields"] == {
        "round": 19,
        "accepted": 3,
        "missed": "Somebody",
        "loss": 4.81,
        "left": "80 s",
    }


def test_who_is_in_is_told_with_what_each_does() -> None:
    people = World.start(make_config(), 4)
    people.run_until(Phase.TRAIN, rounds=3)
    told = standing_event(people.state)
    assert len(told.peers) == 4
    assert set(told.tiers) == {0}
    assert sum(told.samples) == people.state.rules.batch_size_start
    assert all(points > 0 for points in told.points)


@pytest.mark.parametrize(
    ("was", "now", "told"),
    [
        (MemberStatus.ACTIVE, MemberStatus.DROPPED, ["dropped"]),
        (MemberStatus.ACTIVE, MemberStatus.EJECTED, ["ejected"]),
        (MemberStatus.DROPPED, MemberStatus.EJECTED, ["ejected"]),  # proven after it was dropped
        (MemberStatus.DROPPED, MemberStatus.DROPPED, []),
    ],
)
def test_a_membership_that_ends_is_told_of(
    was: MemberStatus, now: MemberStatus, told: list[str]
) -> None:
    people = World.start(make_config(), 4)
    people.run_until(Phase.TRAIN)

    def with_status(status: MemberStatus) -> State:
        first, *others = people.state.members
        return replace(people.state, members=(replace(first, status=status), *others))

    nothing = replace(people.blocks[-1], commands=())
    changes = report_step(with_status(was), with_status(now), nothing)
    assert [one.what for one in changes if isinstance(one, MemberChanged)] == told


def test_who_is_away_is_named() -> None:
    people = World.start(make_config(), {1: replace(make_join(), name="Anna's PC"), 2: make_join()})
    people.run_until(Phase.TRAIN)
    assert what_is_missing(people.state, ()) is None
    told = what_is_missing(
        people.state, [identity(number).peer_id for number in (1, 2, *range(3, 9))]
    )
    assert told is not None
    assert "are back: Anna's PC, " in told
    assert told.endswith(" and 3 more")


def test_a_model_is_tried_with_what_it_was_made_for(tmp_path: Path) -> None:
    folder = tmp_path / "round 3"
    folder.mkdir()
    assert find_trial(folder).endswith(f"--checkpoint '{folder}' --prompt \"Once upon a time\"")
    (folder / "chat_template.jinja").write_text("{{ messages }}")
    assert "--chat" in find_trial(folder)

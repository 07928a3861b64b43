"""What a peer's events come to: the right curves and rounds, in memory that does not grow."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import pairwise

import pytest

from psyche_p2p.events import (
    Audited,
    Continued,
    Evaluated,
    Event,
    MemberChanged,
    MembersListed,
    PeerFaulted,
    Received,
    Recorded,
    Restarted,
    RoundClosed,
    RunFound,
    Started,
    Stopped,
    Traffic,
    Trained,
)
from psyche_p2p.ids import PeerId
from psyche_p2p.observe.run_history import Outcome, PeerHistory, Point
from psyche_p2p.observe.summary import FormerView, Summary, summarize
from tests.observe.run_events import (
    ALONE,
    BATCH,
    LENGTH,
    ME,
    OTHER,
    ROUND_MS,
    THIRD,
    resume,
    round_events,
    run_events,
)


def told(*events: Event, time_ms: int = 0, chronicle: PeerHistory | None = None) -> PeerHistory:
    chronicle = chronicle or PeerHistory()
    for event in events:
        chronicle.on_event(Recorded(time_ms, event))
    return chronicle


def after(rounds: int) -> PeerHistory:
    chronicle = PeerHistory()
    for recorded in run_events(rounds):
        chronicle.on_event(recorded)
    return chronicle


def look(*chronicles: PeerHistory, now_ms: int = 0) -> Summary:
    return summarize(chronicles, now_ms)


def test_a_run_is_shown_with_its_curve_its_members_and_what_is_left() -> None:
    summary = look(after(40))
    run = summary.run
    assert run is not None
    assert (run.name, run.phase, run.rounds, run.total_rounds) == ("a-run", "TRAIN", 40, 100)
    assert run.tokens == 40 * 3 * BATCH * LENGTH
    assert run.seconds_left == 60
    assert summary.loss[0] == Point(ROUND_MS, 3 * BATCH * LENGTH, 0, 5.0)
    assert [point.loss for point in summary.loss] == sorted(
        (point.loss for point in summary.loss), reverse=True
    )
    shares = {one.peer: (one.tier, one.device, one.share, one.points) for one in summary.members}
    assert shares[ME] == (0, "cuda", 8 / 12, 7)


def test_who_left_is_shown_apart_with_what_it_did() -> None:
    assert look(after(3)).former == []
    former = look(told(ALONE, chronicle=after(3))).former
    assert former == [FormerView(OTHER, "", 5), FormerView(THIRD, "<b>", 3)]


def test_memory_does_not_grow_with_the_run_and_no_part_of_the_curve_is_lost() -> None:
    course = after(5000).course
    points = course.loss.points()
    assert 500 <= len(points) <= 1001
    assert points[-1].round == 4999
    gaps = {later.round - earlier.round for earlier, later in pairwise(points)}
    assert max(gaps) <= 8
    assert len(course.rounds) < 100


def test_a_round_shows_who_was_late_missing_or_refused() -> None:
    chronicle = told(*resume())
    first, *others, closed, _ = round_events(0)
    told(first, chronicle=chronicle)
    told(others[0], time_ms=700, chronicle=chronicle)
    told(PeerFaulted(THIRD, "round 0: it carries nothing"), chronicle=chronicle)
    assert isinstance(closed, RoundClosed)
    told(RoundClosed(0, 3, 2, 4, (ME, OTHER), (THIRD, ME)), time_ms=900, chronicle=chronicle)
    (found,) = chronicle.course.rounds
    assert [(one.peer, one.outcome, one.late_s) for one in found.work] == [
        (ME, Outcome.ACCEPTED, 0.0),
        (OTHER, Outcome.ACCEPTED, 0.7),
        (THIRD, Outcome.REFUSED, None),
        (ME, Outcome.MISSED, 0.0),
    ]


def test_an_audit_is_worth_a_line_only_if_it_found_something() -> None:
    audits = [Audited(OTHER, 16, 4, 0.5, verdict, 1.0) for verdict in ("pass", "fail")]
    (told_of,) = told(*resume(), *audits).course.happenings
    assert (told_of.peer, told_of.what) == (OTHER, "did other work than it said")


@pytest.mark.parametrize("lie", [math.nan, math.inf, 1e300, -1e300])
def test_one_that_lies_of_its_loss_does_not_bend_the_curve(lie: float) -> None:
    trained, received, _, closed, _ = round_events(0)
    lying = Received(0, THIRD, 8, 12, lie, 512)
    chronicle = told(*resume(), trained, received, lying, closed)
    assert [point.loss for point in chronicle.course.loss.points()] == [5.0]


def test_a_log_that_is_read_again_after_a_restart_changes_nothing() -> None:
    chronicle = after(10)
    before = chronicle.course.loss.points()
    again = [Restarted("node", "started again in its home"), *resume(), *round_events(9)]
    told(*again, chronicle=chronicle)
    assert chronicle.course.loss.points() == before
    assert chronicle.course.rounds_closed == 10


def test_another_run_in_the_same_home_begins_anew() -> None:
    chronicle = told(RunFound("cd" * 32, "next", 50), chronicle=after(10))
    assert look(chronicle).loss == []
    assert chronicle.course.rounds_closed == 0


def test_a_run_that_goes_on_from_another_has_its_curve_and_its_contributors() -> None:
    chronicle = told(Continued(6), RunFound("cd" * 32, "next", 50), chronicle=after(10))
    standing = resume()[-1]
    assert isinstance(standing, MembersListed)
    told(replace(standing, peers=(ME,), points=(2,)), chronicle=chronicle)
    told(*round_events(6), time_ms=20_000, chronicle=chronicle)
    course = chronicle.course
    assert [point.round for point in course.loss.points()] == [*range(7)]
    assert {peer: one.points for peer, one in course.credits.items()} == {ME: 9, OTHER: 5, THIRD: 3}


def test_traffic_is_counted_over_all_processes_that_a_peer_was() -> None:
    chronicle = told(Traffic(100, 10), Traffic(250, 20), Traffic(40, 5), Traffic(50, 6))
    assert (chronicle.sent.total, chronicle.received.total) == (300, 26)


def test_whoever_is_killed_falls_silent_and_whoever_leaves_has_stopped() -> None:
    chronicle = told(*resume(), time_ms=1000)
    (running,) = look(chronicle, now_ms=6000).peers
    (silent,) = look(chronicle, now_ms=60_000).peers
    (stopped,) = look(told(Stopped("in order", 0), chronicle=chronicle), now_ms=1000).peers
    (again,) = look(told(Started(ME, 0, "trainer", (), ()), chronicle=chronicle)).peers
    states = [one.state for one in (running, silent, stopped, again)]
    assert states == ["running", "silent", "stopped", "running"]


def test_whoever_is_not_in_waits_for_the_next_epoch() -> None:
    newcomer = told(*resume(peer=PeerId("12D3KooWNewcomer")))
    assert [one.state for one in look(newcomer).peers] == ["waiting"]


def test_several_peers_are_one_run_and_what_all_tell_stands_there_once() -> None:
    dropped = MemberChanged(THIRD, "dropped", "missed too many rounds")
    ahead = told(dropped, Evaluated(40, 0, 2.5), chronicle=after(40))
    behind = told(*resume(peer=OTHER), dropped, Restarted("trainer", "exit 9"))
    summary = look(behind, ahead)
    assert summary.run is not None
    assert summary.run.rounds == 40
    assert [point.loss for point in summary.heldout[0]] == [2.5]
    assert [one.what for one in summary.happenings] == ["began its trainer again", "dropped"]
    assert [one.peer for one in summary.peers] == [OTHER, ME]


def test_a_witness_that_heard_no_loss_has_no_curve() -> None:
    _, _, _, closed, _ = round_events(0)
    chronicle = told(*resume(), closed)
    assert look(chronicle).loss == []
    assert Trained not in map(type, chronicle.course.happenings)

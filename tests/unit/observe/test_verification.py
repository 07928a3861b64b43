"""Verification counts across repeated and rotated events, and what a rollback leaves on display."""

from dataclasses import replace
from pathlib import Path

from psyche_p2p.common import events
from psyche_p2p.observe.event_log import EventLog, follow_events
from psyche_p2p.observe.run_history import PeerHistory, fold_events
from psyche_p2p.observe.summary import describe_wait, summarize
from tests.support.observe.run_events import ALONE, GENESIS, ME, OTHER, resume, round_events


def fold(*later: events.Event) -> PeerHistory:
    return fold_events(events.Recorded(0, event) for event in (*resume(), GENESIS, *later))


def test_repeated_events_count_once() -> None:
    checks = [
        events.Attested(0, 3, 3),
        events.PeerFaulted(OTHER, "an invalid piece", rejected_round=1),
        events.PeerFaulted(ME, "two votes"),
        *round_events(0),
    ]
    summary = summarize([fold(*checks, *resume(), GENESIS, *checks)], 0)
    assert summary.checks[0].value.startswith("2 updates validated, 1 rejected, 1 round attested;")
    assert "1 round attested, 3 updates accepted" in [fact.value for fact in summary.verified]


def test_counts_of_a_rotated_event_log_say_what_they_cover(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    rounds = [event for index in range(40) for event in round_events(index)]
    with EventLog.open(path, max_bytes=5000) as log:
        for event in (*resume(), GENESIS, *rounds):
            log.write(event)
    summary = summarize([fold_events(follow_events(path))], 0)
    kept = len(summary.rounds)
    work = f"40 rounds attested, {3 * kept} updates accepted in the {kept} seen here"
    assert work in [fact.value for fact in summary.verified]
    assert "since round" in summary.checks[0].value


def test_repeated_summary_does_not_bring_an_old_root_back() -> None:
    summary = summarize([fold(events.RootAgreed(9, ("f9" * 32,)), GENESIS)], 0)
    assert summary.verified[1].value == f"{'f9' * 8}, agreed after 9 rounds"


def test_initial_loss_is_shown_once_after_a_rollback_to_the_start() -> None:
    history = fold(
        events.Evaluated(0, 0, 5.5), events.Rewound(7, 0, 0), events.Evaluated(8, 0, 5.5)
    )
    assert summarize([history], 0).figures[0] == ("held-out loss", "5.500", "before training", "")


def test_ban_is_advised_until_the_cheater_is_ejected() -> None:
    failed = events.Audited(OTHER, 3, "update", 2.0, 0.1, "fail", 1.0)
    convicted = replace(GENESIS, convicted=(OTHER,))
    ejected = replace(convicted, ejected=(OTHER,), ejected_names=("mallory",))
    assert "run ban" in str(summarize([fold(failed, convicted)], 0))
    assert "run ban" not in str(summarize([fold(failed, ejected)], 0))
    assert "run ban" not in str(summarize([fold(ejected, failed)], 0))


def test_witness_does_not_present_the_trainers_work_as_its_own() -> None:
    history = fold(
        events.Started(ME, 0, "witness", ()),
        replace(ALONE, tiers=(-1,)),
        events.FormerPoints(OTHER, 9000),
        events.RoundResized(1, 2, 12, 1),
        events.PhaseEntered("COOLDOWN", 1, 9),
    )
    summary = summarize([history], 0)
    assert describe_wait(history) == "waiting for the trainers to evaluate and save"
    assert [notice.peer for notice in summary.notices] == [None]
    assert summary.members[0][">all work"].text == "<1%"
    assert summary.members[0][">points"].text == "9"

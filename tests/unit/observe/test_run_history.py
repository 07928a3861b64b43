"""Folding events into curves, rounds and members, in bounded memory."""

import math
from dataclasses import replace
from itertools import pairwise

import pytest

from psyche_p2p.common.events import (
    Audited,
    CatchingUp,
    Continued,
    DifferenceReported,
    Evaluated,
    Event,
    FormerPoints,
    MemberChanged,
    MembersListed,
    PathsChanged,
    PeerFaulted,
    PhaseEntered,
    Received,
    Recorded,
    Restarted,
    Rewound,
    RoundClosed,
    RunFound,
    Sampled,
    Started,
    Stopped,
    Traffic,
    Trained,
)
from psyche_p2p.common.ids import PeerId
from psyche_p2p.observe.metrics import render_metrics
from psyche_p2p.observe.run_history import PeerHistory, UpdateFate
from psyche_p2p.observe.summary import (
    Fact,
    Plotted,
    Summary,
    describe_figures,
    describe_wait,
    summarize,
)
from tests.support.observe.run_events import (
    ALONE,
    BATCH,
    LENGTH,
    ME,
    OTHER,
    ROUND_MS,
    ROUND_TOKENS,
    THIRD,
    grpo_events,
    resume,
    round_events,
    run_events,
)


def history_of(*events: Event, time_ms: int = 0, history: PeerHistory | None = None) -> PeerHistory:
    history = history or PeerHistory()
    for event in events:
        history.on_event(Recorded(time_ms, event))
    return history


def after(rounds: int) -> PeerHistory:
    history = PeerHistory()
    for recorded in run_events(rounds):
        history.on_event(recorded)
    return history


def summarize_at(*histories: PeerHistory, now_ms: int = 0) -> Summary:
    return summarize(histories, now_ms)


def test_summary_has_curve_members_and_time_left() -> None:
    summary = summarize_at(after(40))
    assert (summary.name, summary.phase, summary.done) == ("a-run", "training", 0.4)
    assert summary.progress == "round 40, 61.4k of 154k tokens"
    assert Fact("time left", "about 60 s") in summary.figures
    label, curve = summary.training
    assert (label, curve[0]) == ("training loss", Plotted(ROUND_MS, 3 * BATCH * LENGTH, 5.0))
    assert curve == sorted(curve, key=lambda point: point.value, reverse=True)
    own = [cell.text for cell in summary.members[0].values()]
    assert own == ["anna", "tier 0", "cuda", "900", "67%", "47%", "7"]


def test_helper_is_listed_with_the_part_that_it_trains() -> None:
    history = history_of(replace(ALONE, helper_percents=(25,)), history=after(2))
    assert summarize_at(history).members[0]["role"].text == "helper 25%"


def test_panel_shows_the_backlog_until_this_peer_is_a_member_again() -> None:
    without_me = MembersListed((OTHER,), ("ben",), (0,), ("cpu",), (1,), (1,), (0,), (0,))
    history = history_of(without_me, CatchingUp(25, "gaining"), history=after(2))
    assert describe_wait(history) == "catching up: 25 updates behind, gaining"
    history_of(CatchingUp(60, "resting"), history=history)
    assert "more bandwidth" in describe_wait(history)
    history_of(replace(without_me, peers=(ME,)), history=history)
    assert describe_wait(history) == "finishing the round"


def test_stopped_peer_claims_no_phase_and_no_time_left() -> None:
    summary = summarize_at(history_of(Stopped("in order", 0), history=after(40)))
    assert summary.phase == ""
    assert [figure.label for figure in summary.figures] == ["training loss", "speed"]


def test_throughput_is_compared_with_the_fastest_trainer_of_the_whole_model() -> None:
    history = after(40)
    figure = Fact(
        "speed", "1.54k", "tokens/s in total over 40 rounds, 1.7 times the fastest machine's"
    )
    assert figure in summarize([history], 0, is_report=True).figures
    history_of(ALONE, history=history)
    assert history.run_history.speedup == ROUND_TOKENS / 900, "peers leave at the run's end"
    history_of(*round_events(40), time_ms=42 * ROUND_MS, history=history)
    assert history.run_history.speedup is None


def report_speed(history: PeerHistory) -> str:
    figures = summarize([history], 0, is_report=True).figures
    (figure,) = (figure for figure in figures if figure.label == "speed")
    return f"{figure.value} {figure.note}"


def test_report_states_the_speedup_of_the_whole_run_and_the_panel_the_recent_one() -> None:
    """One machine trains 30 rounds at 0.85 times its own speed, before two others join for 10."""
    *_, together = resume()
    history = history_of(*resume(), ALONE)
    for number in range(30):
        history_of(*round_events(number), time_ms=2000 * (number + 1), history=history)
    history_of(together, time_ms=60_000, history=history)
    for number in range(30, 40):
        history_of(*round_events(number), time_ms=60_000 + 1000 * (number - 29), history=history)
    expected = "878 tokens/s in total over 40 rounds, 1.0 times the fastest machine's"
    assert report_speed(history) == expected
    assert "1.7 times" in list(describe_figures(history.run_history))[-1].note
    history_of(PhaseEntered("FINISHED", 1, 50), time_ms=70_000, history=history)
    assert "1.0 times" in list(describe_figures(history.run_history))[-1].note


@pytest.mark.parametrize(
    ("interruption", "speedup"),
    [
        pytest.param(PhaseEntered("COOLDOWN", 1, 12), "0.9", id="an epoch's end counts"),
        pytest.param(PhaseEntered("PAUSED", 1, 12), "1.7", id="a pause does not"),
        pytest.param(Started(ME, 0, "trainer", ()), "1.7", id="nor does this peer's absence"),
    ],
)
def test_whole_run_includes_the_time_between_rounds(interruption: Event, speedup: str) -> None:
    history = history_of(interruption, time_ms=9000, history=after(9))
    history_of(PhaseEntered("TRAIN", 2, 13), time_ms=19_000, history=history)
    history_of(*round_events(9), time_ms=20_000, history=history)
    assert f"over 10 rounds, {speedup} times" in report_speed(history)


def test_undone_rounds_take_time_and_add_no_tokens() -> None:
    history = history_of(Rewound(9, 4, 4 * ROUND_TOKENS), time_ms=9000, history=after(9))
    closed = RoundClosed(10, 20, 3, 3, (ME, OTHER, THIRD), (), 5 * ROUND_TOKENS)
    history_of(closed, time_ms=10_000, history=history)
    assert history.run_history.whole_run.tokens_per_s == 5 * ROUND_TOKENS / 10


@pytest.mark.parametrize(("loss", "tone"), [(2.9, "good"), (3.018, ""), (3.3, "bad")])
def test_only_a_clear_rise_of_the_loss_on_general_text_is_bad(loss: float, tone: str) -> None:
    history = history_of(Evaluated(0, 0, 4.0, 0, 3.0), Evaluated(9, 0, 2.0, 100, loss))
    tones = {figure.label: figure.tone for figure in summarize_at(history).figures}
    assert tones["loss on general text"] == tone


def test_long_curve_is_drawn_from_its_first_point() -> None:
    history = history_of(*resume(), *round_events(0, loss=11.0))
    for number in range(1, 1001):
        history_of(*round_events(number, loss=3.0), history=history)
    _, curve = summarize_at(history).training
    assert [point.value for point in curve[:3]] == [11.0, 7.0, 3.0]


def test_figures_compare_only_losses_on_the_same_samples() -> None:
    history = after(40)

    def state(rounds: int, loss: float, samples: int) -> str:
        event = Evaluated(rounds, 0, loss, rounds, samples=samples, is_extended=samples == 64)
        fact = summarize_at(history_of(event, history=history)).figures[0]
        return f"{fact.value} {fact.note}"

    state(0, 9.0, 4)
    assert state(0, 8.0, 64) == "8.000 before training, on 64 samples"
    assert state(40, 5.0, 4) == "5.000 at round 40, 9.000 before training, on 4 samples"
    assert state(40, 6.0, 64) == "6.000 at round 40, 8.000 before training, on 64 samples"
    name, points = summarize_at(history).heldout[0]
    assert (name, [point.value for point in points]) == ("held-out loss, on 4 samples", [9.0, 5.0])
    assert state(50, 4.0, 8) == "4.000 at round 50, on 8 samples", "a continued run"


def test_late_joiner_has_the_token_counts_of_the_block_log() -> None:
    evaluated = Evaluated(39, 0, 2.5, 39 * ROUND_TOKENS)
    founder = summarize_at(history_of(evaluated, history=after(40)))
    joined = PhaseEntered("TRAIN", 1, 43, 40, 40 * ROUND_TOKENS)
    joiner = summarize_at(history_of(*resume(OTHER), joined, evaluated))
    curve = [Plotted(0, 39 * ROUND_TOKENS, 2.5)]
    assert founder.heldout == joiner.heldout == {0: ("held-out loss", curve)}
    assert (joiner.progress, joiner.done) == (founder.progress, 0.4)


def test_time_left_is_known_before_the_first_round_closes() -> None:
    assert history_of(*resume()).run_history.seconds_left == 100 * ROUND_TOKENS / 1000


def test_rounds_that_a_joiner_learns_at_once_do_not_count_as_speed() -> None:
    history = history_of(*resume())
    for number in range(3):
        history_of(*round_events(number), time_ms=number + 1, history=history)
    assert history.run_history.tokens_per_s == 1000


def test_name_that_two_peers_claim_gets_their_ids() -> None:
    impostor = replace(ALONE, peers=(OTHER,))
    names = summarize_at(history_of(impostor, history=after(1))).names
    assert names == {ME: "anna OwnPeer1", OTHER: "anna SecondP2", THIRD: "<b>"}


def test_first_sample_and_the_newest_are_kept() -> None:
    samples = [Sampled(number, number, "a", "b") for number in (0, 0, 1, 2, 3, 4, 4)]
    kept = history_of(*samples).run_history.samples
    assert [sample.param_round for sample in kept] == [0, 3, 4]


def test_former_members_are_listed_with_their_points() -> None:
    assert summarize_at(after(3)).former == ""
    former = summarize_at(history_of(ALONE, history=after(3))).former
    assert former == "Former contributors: SecondP2 (29% of all work), <b> (18% of all work)"


@pytest.mark.slow
def test_memory_does_not_grow_with_the_run_and_no_part_of_the_curve_is_lost() -> None:
    run_history = after(5000).run_history
    points = run_history.loss.measurements()
    assert 500 <= len(points) <= 1001
    assert points[-1].round == 4999
    gaps = {later.round - earlier.round for earlier, later in pairwise(points)}
    assert max(gaps) <= 8
    assert len(run_history.rounds) < 100


def test_round_shows_late_missing_and_refused_updates() -> None:
    history = history_of(*resume())
    first, *others, closed, _ = round_events(0)
    history_of(first, history=history)
    history_of(others[0], time_ms=700, history=history)
    history_of(PeerFaulted(THIRD, "round 0: it carries nothing"), history=history)
    assert isinstance(closed, RoundClosed)
    history_of(
        RoundClosed(0, 3, 2, 4, (ME, OTHER), (THIRD, ME), 1024), time_ms=900, history=history
    )
    (row,) = history.run_history.rounds
    assert [(work.peer, work.outcome, work.late_s) for work in row.work] == [
        (ME, UpdateFate.ACCEPTED, 0.0),
        (OTHER, UpdateFate.ACCEPTED, 0.7),
        (THIRD, UpdateFate.REFUSED, None),
        (ME, UpdateFate.MISSED, 0.0),
    ]


def test_only_failed_audits_are_shown_with_the_owners_remedy() -> None:
    passed = Audited(OTHER, 19, "update", 0.1, 0.2, "pass", 1.0)
    audits = passed, replace(passed, verdict="abstain"), replace(passed, verdict="fail")
    seen = history_of(*resume(), *audits).run_history
    (notice,) = seen.notices
    assert (notice.peer, notice.what) == (OTHER, "failed an audit")
    *_, figure = describe_figures(seen)
    assert figure.tone == "bad"
    assert figure.note.endswith(f"run ban {OTHER} --failed-round 19")


def test_a_report_stays_on_the_panel_once() -> None:
    report = DifferenceReported(OTHER, ME, 19, 0.31, "new torch", "old torch", (OTHER,))
    seen = history_of(*resume(), report, report).run_history
    (figure,) = (figure for figure in describe_figures(seen) if figure.label == "results differ")
    assert figure.note.endswith(f"run ban {OTHER} --failed-round 19")


@pytest.mark.parametrize("lie", [math.nan, math.inf, 1e300, -1e300])
def test_false_loss_report_does_not_distort_the_curve(lie: float) -> None:
    trained, received, _, closed, _ = round_events(0)
    lying = Received(0, THIRD, 8, 4, lie, 512)
    history = history_of(*resume(), trained, received, lying, closed)
    assert [point.loss for point in history.run_history.loss.measurements()] == [5.0]


def test_grpo_has_one_rising_reward_and_counts_prompts() -> None:
    summary = summarize_at(history_of(*(recorded.event for recorded in grpo_events(20))))
    assert summary.progress == "round 20, 240 of 1.2k prompts"
    assert [figure for figure in summary.figures if "reward" in figure.label] == [
        Fact(
            "held-out reward", "0.750", "at round 20, 0.125 before training, on 8 samples", "good"
        ),
        Fact("training reward", "0.480", "at round 19"),
    ]
    _, curve = summary.training
    assert [point.work for point in curve] == [*range(12, 241, 12)]
    assert [point.value for point in curve] == pytest.approx([0.1 + n / 50 for n in range(20)])


@pytest.mark.parametrize(("claim", "reward"), [(1.0, 0.6), (1e300, 0.6), (-1e300, 0.7)])
def test_reward_is_the_mean_over_all_prompts_and_a_lie_moves_it_by_its_share(
    claim: float, reward: float
) -> None:
    start = [recorded.event for recorded in grpo_events(0)]
    _, _, _, closed, _ = round_events(0)
    own = Trained(0, 0, 8, 0.25, 8 * LENGTH, 0.5)
    others = [Received(0, OTHER, 8, 1, 1.0, LENGTH), Received(0, THIRD, 9, 1, claim, LENGTH)]
    _, (point,) = summarize_at(history_of(*start, own, *others, closed)).training
    assert point.value == pytest.approx(reward)


def test_replayed_block_log_changes_nothing() -> None:
    history = after(10)
    before = history.run_history.loss.measurements()
    again = [Restarted("node", "started again in its home"), *resume(), *round_events(9)]
    history_of(*again, history=history)
    assert history.run_history.loss.measurements() == before
    assert history.run_history.rounds_closed == 10


def test_rewind_cuts_the_curves_once_even_if_the_block_log_is_replayed() -> None:
    history, rewound = after(10), Rewound(10, 4, 4 * ROUND_TOKENS)
    history_of(Evaluated(4, 7, 3.0), Evaluated(8, 7, 9.0), rewound, history=history)
    seen = history.run_history
    assert (seen.rounds_closed, seen.tokens) == (11, 4 * ROUND_TOKENS)
    history_of(*round_events(11), Evaluated(12, 7, 2.0), rewound, history=history)
    assert [point.round for point in seen.loss.measurements()] == [0, 1, 2, 3, 11]
    assert [point.loss for point in seen.heldout[7].measurements()] == [3.0, 2.0]
    assert seen.rounds_closed == 12


def test_shortened_rollback_counts_the_work_that_it_keeps_as_accepted_again() -> None:
    first = Rewound(10, 4, 4 * ROUND_TOKENS)
    history = history_of(first, Rewound(11, 8, 8 * ROUND_TOKENS, 4), history=after(10))
    undone = {
        closed.round
        for closed in history.run_history.rounds
        if any(part.outcome is UpdateFate.UNDONE for part in closed.work)
    }
    assert undone == {8, 9}


def test_new_run_in_the_same_home_resets_the_history() -> None:
    history = history_of(RunFound("cd" * 32, "next", 50), history=after(10))
    assert summarize_at(history).training == ("training loss", [])
    assert history.run_history.rounds_closed == 0


def test_new_run_in_the_same_home_counts_only_its_own_traffic() -> None:
    history = history_of(RunFound("cd" * 32, "next", 50), Traffic(70, 7), history=after(10))
    (row,) = summarize_at(history).peers
    assert (row[">sent"].text, row[">received"].text) == ("70 B", "7 B")


def test_resumed_run_inherits_curve_and_contributors() -> None:
    history = history_of(Continued(6), RunFound("cd" * 32, "next", 50), history=after(10))
    standing = resume()[-1]
    assert isinstance(standing, MembersListed)
    carried = (FormerPoints(OTHER, 5), FormerPoints(THIRD, 3))
    history_of(replace(standing, peers=(ME,), points=(9,)), *carried, history=history)
    history_of(*round_events(6), time_ms=20_000, history=history)
    run_history = history.run_history
    assert [point.round for point in run_history.loss.measurements()] == [*range(7)]
    assert run_history.points == {ME: 9, OTHER: 5, THIRD: 3}


def test_traffic_is_summed_across_restarts() -> None:
    history = history_of(Traffic(100, 10), Traffic(250, 20), Traffic(40, 5), Traffic(50, 6))
    assert (history.sent.total, history.received.total) == (300, 26)
    history_of(Restarted("node", "started again in its home"), Traffic(70, 7), history=history)
    assert (history.sent.total, history.received.total) == (370, 33)


def test_killed_peer_is_silent_and_departed_peer_is_stopped() -> None:
    history = history_of(*resume(), time_ms=1000)
    (running,) = summarize_at(history, now_ms=6000).peers
    (silent,) = summarize_at(history, now_ms=60_000).peers
    (stopped,) = summarize_at(
        history_of(Stopped("in order", 0), history=history), now_ms=1000
    ).peers
    (again,) = summarize_at(history_of(Started(ME, 0, "trainer", ()), history=history)).peers
    states = [peer["state"].text for peer in (running, silent, stopped, again)]
    assert states == ["running", "not responding", "stopped", "running"]


def test_non_member_is_shown_as_waiting() -> None:
    newcomer = history_of(*resume(peer=PeerId("12D3KooWNewcomer")))
    assert [peer["state"].text for peer in summarize_at(newcomer).peers] == [
        "waiting to enter the run"
    ]


def test_notices_shared_by_several_peers_appear_once() -> None:
    dropped = MemberChanged(THIRD, "dropped", "missed too many rounds")
    ahead = history_of(dropped, Evaluated(40, 0, 2.5), history=after(40))
    behind = history_of(*resume(peer=OTHER), dropped, Restarted("trainer", "exit 9"))
    summary = summarize_at(behind, ahead)
    assert summary.progress.startswith("round 40")
    assert [point.value for point in summary.heldout[0][1]] == [2.5]
    assert [notice.what for notice in summary.notices] == ["restarted its trainer", "dropped"]
    assert [peer["peer"].peer for peer in summary.peers] == [OTHER, ME]


def test_witness_without_losses_has_no_curve() -> None:
    _, _, _, closed, _ = round_events(0)
    history = history_of(*resume(), closed)
    assert summarize_at(history).training == ("training loss", [])
    assert Trained not in map(type, history.run_history.notices)


def test_paths_reach_the_metrics_and_end_with_the_process() -> None:
    started = Started(ME, 0, "trainer", ())
    history = history_of(started, PathsChanged((OTHER, THIRD), (ME,)), Traffic(9, 9, 5))
    lines = render_metrics([history]).splitlines()
    assert f'psyche_paths{{peer="{ME}",kind="direct"}} 2' in lines
    assert f'psyche_paths{{peer="{ME}",kind="relayed"}} 1' in lines
    assert f'psyche_forwarded_bytes_total{{peer="{ME}"}} 5' in lines
    (again,) = summarize_at(history_of(started, history=history)).peers
    assert again["paths"].text == "0 direct"


def test_absurd_claim_of_a_loss_does_not_overflow_a_long_curve() -> None:
    history = after(1)
    for number in range(1, 1001):  # enough for the curve to merge its points
        _, claim, _, closed, _ = round_events(number, loss=1.7e308)
        history_of(claim, closed, history=history)
    assert [point.loss for point in history.run_history.loss.measurements()] == [5.0]


def test_progress_is_in_tokens_if_the_budget_is_a_sliver_of_an_epoch() -> None:
    found = RunFound("ab" * 32, "a-run", 100 * ROUND_TOKENS, epoch_tokens=1e9)
    summary = summarize_at(history_of(found, history=after(20)))
    assert summary.progress == "round 20, 30.7k of 154k tokens"


def test_small_share_of_a_former_contributor_is_not_shown_as_none() -> None:
    history = history_of(replace(ALONE, points=(9000,)), history=after(1))
    assert "<b> (<1% of all work)" in summarize_at(history).former

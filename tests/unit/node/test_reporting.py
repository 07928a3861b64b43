"""Events and log lines derived from blocks."""

import logging
from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.common.events import Evaluated, MemberChanged, RoundClosed, RoundResized, Slowdown
from psyche_p2p.common.ids import PeerId, RoundIndex, Tier
from psyche_p2p.coordinator import State
from psyche_p2p.node.status.reporting import (
    format_generate_command,
    log_event,
    members_event,
    report_losses,
    report_step,
    run_event,
)
from psyche_p2p.observe.run_history import MemberRow, RunHistory
from psyche_p2p.observe.summary import describe_progress, format_progress
from psyche_p2p.observe.units import find_units
from psyche_p2p.runs.budget import count_epoch_tokens
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import MemberStatus
from psyche_p2p.wire.requests import LossReport
from tests.support.config.published import make_run
from tests.support.coordinator.world import World, make_config
from tests.support.observe.run_events import ME, OTHER, THIRD, grpo_events, run_events


def test_latest_losses_are_reported() -> None:
    history = RunHistory()
    for recorded in run_events(20):
        history.on_event(recorded.time_ms, recorded.event, ME)
    assert report_losses(history) == (LossReport(None, RoundIndex(19), 4.81),)
    history.on_event(0, Evaluated(20, 1, 4.9), ME)
    assert report_losses(history)[1:] == (LossReport(Tier(1), RoundIndex(20), 4.9),)


def test_round_log_line_shows_progress(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "psyche_p2p")
    history = RunHistory()
    for recorded in run_events(20):
        history.on_event(recorded.time_ms, recorded.event, ME)
    missed = (PeerId("12D3KooWLatePeer"),)
    log_event(RoundClosed(19, 22, 3, 4, (ME, OTHER, THIRD), missed, 30720), history)
    assert vars(caplog.records[-1])["fields"] == {
        "rounds": 20,
        "machines": 3,
        "missed": "LatePeer",
        "loss": 4.81,
        "tokens": "30720/153600",
        "tokens_per_s": 1536,
        "left": "80 s",
    }


def test_log_lines_of_a_grpo_run_show_rewards_and_prompts(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "psyche_p2p")
    history = RunHistory()
    for recorded in grpo_events(20):
        history.on_event(recorded.time_ms, recorded.event, ME)
    log_event(RoundClosed(19, 22, 3, 3, (ME, OTHER, THIRD), (), 30720), history)
    log_event(Evaluated(20, 0, 0.25, 30720, samples=8), history)
    closed, evaluated = (vars(record)["fields"] for record in caplog.records)
    assert (closed["reward"], closed["prompts"], closed["prompts_per_s"]) == (0.48, "240/1200", 12)
    assert evaluated == {
        "heldout_reward": 0.75,
        "rounds": 20,
        "samples": 8,
        "before_training": 0.125,
    }


def test_budget_of_a_grpo_run_is_in_prompts() -> None:
    plain = make_config()
    objective = plain.objective.model_copy(update={"name": "grpo", "rewards": ("json",)})
    grpo = plain.model_copy(update={"objective": objective})
    tokens = 5 * plain.data.sequence_length
    assert find_units(run_event(plain)).show_work(tokens) == f"{tokens:,} tokens"
    assert find_units(run_event(grpo)).show_work(tokens) == "5 prompts"
    assert "tokens" not in run_event(grpo).data
    assert find_units(run_event(plain)).convert_loss(0.75) == 0.75
    assert find_units(run_event(grpo)).convert_loss(0.75) == 0.25


def test_progress_counts_the_epochs_that_a_budget_asked_for() -> None:
    plain = make_config()
    data = plain.data.model_copy(update={"provider": "tokens", "size_bytes": 1_000_000})
    config = plain.model_copy(update={"data": data})
    history = RunHistory()
    history.run = replace(run_event(config), total_tokens=count_epoch_tokens(config, 2))
    history.rounds_closed = 10
    history.tokens = count_epoch_tokens(config, 0.45)
    assert format_progress(history) == "round 10, epoch 0.45 of 2"
    assert describe_progress(history)["epoch"] == 0.45
    for epochs, shown in ((2.04, "2"), (1.98, "2"), (1.5, "1.5"), (0.04, "0.04")):
        history.tokens = count_epoch_tokens(config, epochs)
        history.run = replace(history.run, total_tokens=history.tokens)
        assert format_progress(history) == f"round 10, epoch {shown} of {shown}"


def test_new_batch_size_is_logged_and_new_bits_are_not(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "psyche_p2p")
    history = RunHistory()
    # Rounding the trainers' shares may assign more samples than were planned.
    history.members = {ME: MemberRow(0, "cpu", 100, samples=17, points=0, helper_percent=0)}
    log_event(RoundResized(5, bits=2, samples=16, local_steps=1, previous_samples=16), history)
    assert not caplog.messages
    log_event(RoundResized(9, bits=2, samples=32, local_steps=1, previous_samples=16), history)
    assert caplog.messages == ["the batch size changes"]


def test_only_a_notable_slowdown_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "psyche_p2p")
    for factor in (1.04, 1.5):
        log_event(Slowdown(factor, "a cause", "a remedy"), RunHistory())
    assert [record.levelno for record in caplog.records] == [logging.INFO, logging.WARNING]


def test_members_event_lists_each_members_work() -> None:
    world = World.start(make_config(), 4)
    world.run_until(Phase.TRAIN, rounds=3)
    event = members_event(world.state)
    assert len(event.peers) == 4
    assert set(event.tiers) == {0}
    assert sum(event.samples) == world.state.rules.batch_size
    assert all(points > 0 for points in event.points)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("was", "now", "expected"),
    [
        (MemberStatus.ACTIVE, MemberStatus.DROPPED, ["dropped"]),
        (MemberStatus.ACTIVE, MemberStatus.EJECTED, ["ejected"]),
        (MemberStatus.DROPPED, MemberStatus.EJECTED, ["ejected"]),  # proven after it was dropped
        (MemberStatus.DROPPED, MemberStatus.DROPPED, []),
        (MemberStatus.DROPPED, MemberStatus.ACTIVE, ["admitted"]),  # entered mid-epoch
    ],
)
def test_change_of_a_membership_emits_an_event(
    was: MemberStatus, now: MemberStatus, expected: list[str]
) -> None:
    world = World.start(make_config(), 4)
    world.run_until(Phase.TRAIN)

    def with_status(status: MemberStatus) -> State:
        first, *others = world.state.members
        return replace(world.state, members=(replace(first, status=status), *others))

    nothing = replace(world.blocks[-1], commands=())
    changes = report_step(with_status(was), with_status(now), nothing)
    assert [event.what for event in changes if isinstance(event, MemberChanged)] == expected


def test_generate_command_matches_the_model_type(tmp_path: Path) -> None:
    folder = tmp_path / "round 3"
    folder.mkdir()
    assert format_generate_command(folder).endswith(
        f"generate '{folder}' --prompt \"Once upon a time\""
    )
    (folder / "chat_template.jinja").write_text("{{ messages }}")
    assert "--chat" in format_generate_command(folder)


@pytest.mark.slow
def test_local_model_is_named_by_its_family() -> None:
    assert run_event(make_run("Qwen3-0.6B")).model.startswith("qwen3, ")

"""The displayed counts of a run equal those of its block log, and a peer's those of its events."""

import json

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    SHORT_EPOCHS,
    find_log,
    lasting,
    order,
    read_commands,
    start_run,
    start_with_attacker,
    until_rewound,
)
from lab.virtual.world import World
from rich.console import Console

from psyche_p2p.api.status import fetch_report, read_local_report
from psyche_p2p.cli.peer_view import render_status
from psyche_p2p.cli.result import conclude_witness
from psyche_p2p.cli.run.report import run_sheets
from psyche_p2p.common import events
from psyche_p2p.coordinator import State
from psyche_p2p.node.blocks.catch_up import replay_own
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.run_history import UpdateFate, fold_events
from psyche_p2p.observe.summary import Summary, summarize
from psyche_p2p.wire.commands import CloseRound, Rewind
from psyche_p2p.wire.messages import OwnerAction
from tests.scenarios.test_audits import OFTEN, expect_ejection, list_accusations
from tests.support.cli.terminal import Terminal


def read_report(machine: Machine) -> Summary:
    history = fold_events(follow_events(machine.options.event_log))
    return summarize([history], history.seen_ms, is_report=True)


def read_displays(machine: Machine) -> list[str]:
    """Return the text of a machine's panel, page and `run status`."""
    console = Console(width=400)
    history = fold_events(follow_events(machine.options.event_log))
    with console.capture() as panel:
        console.print(render_status(history, None, None, 400, 100))
    page = read_report(machine)
    folder = machine.open_home().newest_run()
    assert folder is not None
    status = json.loads(json.dumps(read_local_report(folder, machine.options.event_log)))
    return [
        panel.get(),
        "".join(f" {fact.value} " for fact in (*page.verified, *page.checks)),
        "".join(f" {row[1]} " for row in run_sheets(status)[0].rows),
    ]


def replay(machine: Machine) -> list[State]:
    states: list[State] = []
    with copied_log(find_log(machine)) as log:
        replay_own(log, states.append)
    return states


def count_closed(machine: Machine) -> int:
    return sum(isinstance(command, CloseRound | Rewind) for command in read_commands(machine))


def expect_from_log(archive: Machine, viewer: Machine) -> list[str]:
    """Return what `viewer` must say about the run, according to the complete log of `archive`."""
    states = replay(archive)
    head = states[-1]
    accepted: dict[int, int] = {
        old.round: len(old.accepted) for state in states for old in state.closed_rounds
    }
    seen = {event.round for event in viewer.seen(events.RoundClosed)}
    seen |= {event.round for event in viewer.seen(events.Rewound)}
    rounds = count_closed(archive)
    work = f" {rounds} rounds attested, {sum(accepted[index] for index in seen)} updates accepted"
    if len(seen) < rounds:
        work += f" in the {len(seen)} seen here"
    root = f"{head.param_root.hex()[:16]}, agreed after {head.param_round} rounds"
    rollbacks = [f"from round {old.round} to round {old.to_round}" for old in head.rewinds]
    return [head.schema_hash.hex()[:16], root, work, *rollbacks]


def expect_from_events(machine: Machine, rejected: int = 0) -> list[str]:
    """Return what a machine must say about its own checks."""
    valid = {(event.round, event.peer) for event in machine.seen(events.Received)}
    attested = {event.round for event in machine.seen(events.Attested) if event.held}
    assert valid
    checks = f" {len(valid)} updates validated, {rejected} rejected, {len(attested)} round"
    if machine.options.is_witness:
        return [checks]
    passed, failed, abstained = (
        len(machine.seen(events.Audited, verdict=verdict))
        for verdict in ("pass", "fail", "abstain")
    )
    return [checks, f" {passed} passed, {failed} failed, {abstained} abstained"]


def expect_shown(machine: Machine, *phrases: str) -> None:
    for display in read_displays(machine):
        for phrase in phrases:
            assert phrase in display


def test_honest_run(world: World, capsys: pytest.CaptureFixture[str]) -> None:
    founder, _, witness = start_run(world, (0, 1, None), lasting(6), "distillation.enabled=true")
    for machine in world.machines:
        world.until_exit(machine)
    # No other machine holds tier 0, so none can audit the founder.
    common = ("1 trainer passed, 0 convicted, 1 not audited", "on: tier 0 teaches")
    for machine in world.machines:
        expect_shown(
            machine, *common, *expect_from_log(founder, machine), *expect_from_events(machine)
        )
        assert machine.has_logged("tier 0 teaches")
    assert "coverage" not in [fact.label for fact in read_report(founder).facts]
    assert witness.seen(events.Attested)
    conclude_witness(witness.options.event_log)
    summary = capsys.readouterr().out
    assert summary.startswith("Done after")
    for phrase in (*common, *expect_from_log(founder, witness), *expect_from_events(witness)):
        assert phrase in summary


def test_rollback_also_on_peers_that_were_away_or_came_later(world: World) -> None:
    tiers = (0, 1, None, 1)
    founder, away, witness, cheater = start_with_attacker(world, tiers, OFTEN, lasting(20))
    world.until_round(2)
    away.interrupt()
    world.until_exit(away)
    cheater.attack(Attack.OTHER_TEXT)
    expect_ejection(world, cheater)
    rewound = until_rewound(world, founder)
    world.pass_rounds(2)
    away.start()
    late = world.add(1)
    order(world, OwnerAction.INVITE, peer=late.id)
    world.join(late)
    honest = (founder, away, witness, late)
    for machine in honest:
        world.until_exit(machine)
    for machine in honest:
        expected = (*expect_from_log(founder, machine), *expect_from_events(machine))
        expect_shown(machine, "2 trainers passed, 1 convicted, 1 not audited", *expected)
        report = read_report(machine)
        assert [notice.what for notice in report.notices].count("was rolled back") == 1
        assert "run ban" not in str(report)
        for closed in report.rounds:
            undone = {part.peer for part in closed.work if part.outcome is UpdateFate.UNDONE}
            is_undone = rewound.to_round <= closed.round < rewound.round
            assert undone == set(world.rounds[closed.round].trainers if is_undone else ())
    report = read_report(founder)
    failed = list_accusations(founder)[-1].verdict.round
    assert f"machine-3: its work in round {failed} failed an audit" in str(report.verified)
    assert "failed an audit" in [notice.what for notice in report.notices]
    assert "failed an audit" not in [figure.label for figure in report.figures]
    assert len(report.undone_rounds) == rewound.round - rewound.to_round
    assert "machine-3: audits showed" in str(read_report(late).verified)
    assert "coverage" in [fact.label for fact in read_report(away).facts]


def test_unconfirmed_weights_say_so_everywhere(world: World) -> None:
    founder, friend = start_run(world, (0, 0), lasting(6))
    world.until_round(1)
    founder.interrupt()
    world.until_exit(founder)
    summary = Terminal(world, friend).finish()
    (card,) = friend.options.home.glob("runs/*/model/README.md")
    signed = "only machine-1 signed the weights of round"
    assert summary.count(signed) == 1
    assert signed in card.read_text()
    expect_shown(friend, signed)


def test_invalid_updates_count_as_rejected_and_a_ban_names_the_owner(world: World) -> None:
    founder, _, attacker = start_with_attacker(world, (0, 0, 0))
    attacker.attack(Attack.FLIPPED_BITS)
    world.until(lambda: founder.seen(events.PeerFaulted))
    expect_shown(founder, *expect_from_events(founder, rejected=1))
    attacker.kill()
    order(world, OwnerAction.BAN, peer=attacker.id)
    world.until(lambda: founder.seen(events.MemberChanged, what="ejected"))
    assert "the run's owner banned it" in str(read_report(founder).verified)


def test_status_from_anchors_counts_the_whole_run(world: World) -> None:
    founder, _ = start_run(world, (0, 0), *SHORT_EPOCHS)
    world.until(lambda: founder.seen(events.PhaseEntered, phase="TRAIN", epoch=1))
    order(world, OwnerAction.PAUSE)
    world.until(lambda: founder.seen(events.PhaseEntered, phase="PAUSED"))
    remote = world.visit(lambda client: fetch_report(client, world.folder / "elsewhere"))
    assert remote["verification"]["peer"] is None
    assert ("whole run", f"{count_closed(founder)} rounds attested") in run_sheets(remote)[0].rows
    local = world.visit(lambda client: fetch_report(client, founder.options.home))
    assert local["verification"]["peer"]["updates_validated"] == len(founder.seen(events.Received))

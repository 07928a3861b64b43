"""A healthy run's screens speak of rounds, epochs and machines: no alarms, and no consensus."""

import re

import pytest
from lab.virtual.homes import plan_run
from lab.virtual.machine import Machine
from lab.virtual.scenes import start_run
from lab.virtual.world import World

from psyche_p2p.api.status import fetch_report
from psyche_p2p.cli.run.report import run_sheets
from psyche_p2p.common import events
from psyche_p2p.config.load import with_changes
from psyche_p2p.node.joining.invite_code import parse_invite_code
from tests.support.cli.screens import read_screens

_ALARMS = "WARNING|ERROR|stalled|waits|waiting up to|the run continues|off"
_PROTOCOL = (
    "height|block|genesis|quorum|vote|voter|committee|(?<!parameter )root|member|period|"
    "certificate|point|vested|snapshot|run_id|distance|peers asked|(?:next|this|the) epoch"
)
_FOREIGN = re.compile(rf"\b(?:{_ALARMS}|{_PROTOCOL})s?(?![a-z])")


def find_foreign(lines: list[str]) -> list[str]:
    return [line for line in lines if _FOREIGN.search(line)]


def list_codes(machine: Machine) -> list[str]:
    return re.findall(r"psyche:\S+", "\n".join(machine.log))


def start_pair(
    world: World, kind: str, rounds: int, round_s: float, *, is_late: bool
) -> tuple[Machine, Machine]:
    """Start a founder, and then a friend that is awaited or joins the running run."""
    founder = world.add()
    friend = world.add()
    run = plan_run(kind, rounds, round_s)
    for machine in (founder, friend):
        machine.device.tokens_per_s = run.round_tokens / round_s
    world.create_run(with_changes(run, {"members.init_min_members": 1 if is_late else 2}), founder)
    founder.start()
    world.wait(10)
    world.join(friend)
    return founder, friend


@pytest.mark.ci_cases("built-in")
def test_run_with_a_late_friend_shows_no_alarm_and_no_protocol(world: World, kind: str) -> None:
    machines = start_pair(world, kind, 24, 4, is_late=True)
    world.until_training(*machines)
    screens = read_screens(world, machines[0])
    assert find_foreign("\n".join(screens.values()).splitlines()) == []
    assert re.search(r"round \d+", screens["panel"])
    assert not re.search(r"step \d|\d steps", "\n".join(screens.values()))
    for machine in machines:
        world.until_exit(machine)
        assert machine.has_logged("trained ")
        assert find_foreign(machine.log) == []


def test_awaited_friend_and_slow_rounds_are_explained_without_alarm(world: World) -> None:
    founder, friend = start_pair(world, "built-in", 2, 70, is_late=False)
    for machine in (founder, friend):
        world.until_exit(machine)
        assert find_foreign(machine.log) == []
    assert founder.has_logged("waiting for 1 more machine")
    assert founder.has_logged(founder.seen(events.Waiting)[0].cause)


@pytest.mark.parametrize("round_s", [4, 25, 70])
def test_friend_that_joins_late_with_the_printed_code_causes_no_noise(
    world: World, round_s: int
) -> None:
    world.patience_s += 20 * round_s
    founder = world.add()
    friend = world.add()
    run = plan_run("built-in", 16, round_s)
    founder.device.tokens_per_s = run.round_tokens / round_s
    friend.device.tokens_per_s = founder.device.tokens_per_s
    # Audits in every round soon draw one from before the friend's weights.
    config = world.create_run(with_changes(run, {"committee.audit_fraction": 0.25}), founder)
    founder.start()
    world.until_round(5)
    alone = "\n".join(read_screens(world, founder).values())
    assert not re.search("distillation|audit|validated", alone)
    (printed,) = list_codes(founder)
    world.join(friend, parse_invite_code(printed))
    for machine in (founder, friend):
        assert world.until_exit(machine).config == config
        assert find_foreign(machine.log) == []
        assert sum("a round trains for" in line for line in machine.log) <= 1
    assert friend.seen(events.Audited, verdict="pass")
    assert list_codes(founder) + list_codes(friend) == [printed]
    assert founder.has_logged("for another code, run: psyche-peer run invite --home")


def test_run_without_audits_shows_no_line_about_them(world: World) -> None:
    founder, _ = start_run(world, (0, 0), "committee.audit_fraction=0")
    world.until_round(1)
    shown = "\n".join(read_screens(world, founder).values())
    assert "validated" in shown
    assert "audit" not in shown


def test_status_leads_with_progress_loss_machines_and_the_true_time_left(world: World) -> None:
    founder, _ = start_pair(world, "built-in", 16, 4, is_late=False)
    world.until_round(5)
    report = world.visit(lambda client: fetch_report(client, founder.options.home))
    asked_s = world.now_s
    labels = [label for label, _ in run_sheets(report)[0].rows]
    assert labels[:5] == ["progress", "held-out loss", "training loss", "machines", "time left"]
    world.until_round(15)
    assert report["seconds_left"] == pytest.approx(world.now_s - asked_s, rel=0.2)

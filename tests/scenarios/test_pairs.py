"""Each pair of a run's mechanisms works together.

A new mechanism gets a name in `MECHANISMS`, and the first test then lists the pairs to play.
"""

import logging
import re
from itertools import combinations
from unittest.mock import patch

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    ADAMW,
    ROUND_TOKENS,
    continue_on,
    order,
    start_run,
    tiny_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.log import ROOT_LOGGER
from psyche_p2p.config.load import with_changes
from psyche_p2p.node.options import CHECKPOINT_FOLDER
from psyche_p2p.wire.messages import Amendment, OwnerAction
from tests.support.cli import shell
from tests.support.paths import ROOT

MECHANISMS = "owner-decides resume continue pause late witness read amend full-model"
"""`full-model` is the wait of narrower peers for the last peer with the full model."""

# Each row's test has every two of the row's mechanisms in one run. It may be in any tier.
WORKS = (
    (
        "owner-decides resume continue pause late witness read amend",
        "built_in_run_combines_all",
    ),
    (
        "full-model owner-decides resume continue pause late witness read amend",
        "wait_for_the_full_model_combines_with_all",
    ),
)

Capture = pytest.CaptureFixture[str]
_RATE = 2.0**-12


def list_pairs(names: str) -> set[frozenset[str]]:
    return set(map(frozenset, combinations(names.split(), 2)))


@pytest.mark.quick
def test_each_pair_names_a_test_that_exists() -> None:
    working = {pair for names, _ in WORKS for pair in list_pairs(names)}
    assert working == list_pairs(MECHANISMS)
    sources = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    existing = set(re.findall(r"def test_(\w+)", sources))
    assert not {name for _, name in WORKS} - existing


def pause(world: World, host: Machine) -> None:
    order(world, OwnerAction.PAUSE)
    world.until(lambda: host.seen(events.PhaseEntered)[-1].phase == "PAUSED")


def stop(world: World, *machines: Machine) -> None:
    for machine in machines:
        machine.interrupt()
        world.until_exit(machine)


def restart_in_a_pause(world: World, *machines: Machine) -> None:
    stop(world, *reversed(machines))
    for machine in machines:
        machine.log.clear()
        machine.start()
    world.until(lambda: all(machine.has_logged("run amend --resume") for machine in machines))


def run_command(*words: object) -> int:
    """Run `psyche-peer`, and give the log back to the virtual machines."""
    with patch.object(logging.getLogger(ROOT_LOGGER), "handlers", []):
        return shell.run(*words)


def expect_readable(machine: Machine, capsys: Capture, *phrases: str) -> None:
    """Run the commands that read any home, and look for these phrases in their output."""
    home = machine.options.home
    assert run_command("run", "status", "--verbose", "--home", home) == 0
    assert run_command("inspect", "log", home) == 0
    assert run_command("inspect", "log", "--verify", home) == 0
    assert run_command("dashboard", home, "--report", home / "report.html") == 0
    output = capsys.readouterr().out
    assert all(phrase in output for phrase in phrases), output


def expect_equal_ends(world: World, *trainers: Machine) -> None:
    world.until(lambda: all(machine.seen(events.Finished) for machine in trainers))
    assert len({machine.seen(events.Applied)[-1].roots for machine in trainers}) == 1


@pytest.fixture(autouse=True)
def _empty_lan(monkeypatch: pytest.MonkeyPatch) -> None:
    """`run status` would listen for real peers before it reads a home."""
    monkeypatch.setattr("psyche_p2p.api.discovery._discover_lan_runs", list)


@pytest.mark.parametrize("owner_decides", [False, True])
def test_built_in_run_combines_all(world: World, owner_decides: bool, capsys: Capture) -> None:
    host = world.add()
    world.start_run(with_changes(tiny_run(*ADAMW), {"committee.owner_decides": owner_decides}))
    world.until_round(0)
    pause(world, host)
    order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=_RATE))
    friend = world.join(world.add())
    witness = world.join(world.add(None))
    world.until(lambda: friend.seen(events.Stalled) and witness.seen(events.Stalled))
    restart_in_a_pause(world, host, friend, witness)
    order(world, OwnerAction.RESUME)
    world.until_training(host, friend)

    pause(world, host)
    expect_readable(witness, capsys, "amended")
    stop(world, host)
    expect_readable(host, capsys, "PAUSED")
    successor = continue_on(world, host)
    assert successor.schedule.learning_rate == _RATE
    assert successor.committee.owner_decides == owner_decides
    assert run_command("generate", host.options.result_dir, "--prompt", "a") == ExitCode.MODEL
    assert "has no result yet" in capsys.readouterr().err
    world.until_training(host, friend)
    pause(world, host)
    restart_in_a_pause(world, host)
    tokens = host.seen(events.PhaseEntered)[-1].tokens + 2 * ROUND_TOKENS
    order(world, OwnerAction.AMEND, amendment=Amendment(total_tokens=tokens))
    order(world, OwnerAction.RESUME)
    expect_equal_ends(world, host, friend)
    ended_s = world.now_s
    assert world.until_exit(host).tokens == tokens
    assert world.now_s - ended_s < 10, "no peer waits for a witness to get the final weights"
    assert witness.seen(events.Finished)
    expect_readable(friend, capsys, "FINISHED")
    assert run_command("eval", host.options.result_dir, "--home", host.options.home) == 0


@pytest.mark.nightly
@pytest.mark.parametrize("owner_decides", [False, True])
def test_wait_for_the_full_model_combines_with_all(
    world: World, owner_decides: bool, capsys: Capture
) -> None:
    host = world.add(1)
    full = world.add(0)
    world.start_run(with_changes(tiny_run(*ADAMW), {"committee.owner_decides": owner_decides}))
    world.until_training(host, full)
    stop(world, full)
    witness = world.join(world.add(None))
    waiting = "waiting for the full model"
    world.until(lambda: host.has_logged(waiting) and witness.has_logged(waiting))
    stop(world, host)
    expect_readable(host, capsys, "withdrawn")
    host.log.clear()
    host.start()
    world.until(lambda: host.has_logged(waiting))
    order(world, OwnerAction.PAUSE)
    order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=_RATE))
    order(world, OwnerAction.RESUME)
    last_round = world.last_round
    world.wait(20)
    assert world.last_round == last_round, "resuming does not end the wait"
    full.start()
    world.until_training(host, full)
    world.expect_one_root()

    stop(world, full)
    successor = continue_on(world, full)
    assert successor.schedule.learning_rate == _RATE
    world.until_training(full)


def test_successor_has_an_amendment_that_waited_for_open_rounds(world: World) -> None:
    (host,) = start_run(world, [0], *ADAMW)
    world.until_round(0)
    tokens = 50 * ROUND_TOKENS
    order(world, OwnerAction.AMEND, amendment=Amendment(None, tokens, _RATE))
    host.kill()
    assert not host.seen(events.Amended)
    successor = continue_on(world, host)
    assert (successor.run.total_tokens, successor.schedule.learning_rate) == (tokens, _RATE)


def test_initial_model_does_not_pass_for_a_result(world: World, capsys: Capture) -> None:
    world.create_run(tiny_run(), world.add())
    (world.folder / CHECKPOINT_FOLDER).mkdir()
    run_command("generate", world.folder, "--prompt", "a")
    assert "has no result yet, so this is its initial model" in capsys.readouterr().err

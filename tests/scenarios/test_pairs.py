"""Each pair of mechanisms works, or is refused with a remedy (docs/how-to/combine.md).

A new mechanism gets a name in `MECHANISMS`, and the first test then lists the pairs to play.
"""

from __future__ import annotations

import logging
import re
from dataclasses import replace
from itertools import combinations, pairwise
from unittest.mock import patch

import pytest
from lab.virtual.machine import Machine
from lab.virtual.promises import replay_whole
from lab.virtual.scenes import (
    ADAMW,
    ROUND_TOKENS,
    continue_on,
    order,
    script_run,
    start_run,
    tiny_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import ConfigError, ExitCode, Rejected
from psyche_p2p.common.log import ROOT_LOGGER
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.node.options import CHECKPOINT_FOLDER
from psyche_p2p.node.storage.records import write_record
from psyche_p2p.runs.scripts import ScriptRecord
from psyche_p2p.script.environment import ExchangeName
from psyche_p2p.wire.messages import Amendment, OwnerAction
from tests.support.cli import shell
from tests.support.paths import ROOT

_KINDS = "built-in gradients weights"
"""A run is exactly one of these. The latter two are a script's, whose host always decides."""
_LIFE = "owner-decides resume continue pause late witness read"
MECHANISMS = f"{_KINDS} {_LIFE} on follow own-data amend"

# Each row's test has every two of the row's mechanisms in one run. It may be in any tier.
WORKS = (
    (f"built-in follow amend {_LIFE}", "built_in_run_combines_all"),
    (f"gradients own-data {_LIFE}", "scripts_run_combines_all"),
    (f"weights {_LIFE}", "scripts_run_combines_all"),
    ("gradients pause continue", "trainer_has_each_row_once_through_a_pause_and_a_successor"),
    ("weights pause continue", "trainer_has_each_row_once_through_a_pause_and_a_successor"),
    ("on built-in owner-decides resume", "built_in_run_goes_on_without_its_guests"),
    ("on weights resume", "ctrl_c_ends_all_and_the_same_command_resumes"),
    (
        "on gradients own-data late pause witness read continue",
        "guest_of_on_with_own_data_is_paused_witnessed_and_continued",
    ),
    (
        "on built-in amend pause continue",
        "guest_of_on_trains_lora_with_a_reward_through_an_amendment_and_a_successor",
    ),
    ("on follow", "built_in_run_combines_all"),  # the host's side of --on, without ssh
)
# Each row's first mechanism is refused with each of the others.
REFUSED = (
    ("amend gradients weights own-data", "scripts_run_combines_all"),
    ("follow gradients weights own-data", "follower_stays_out_of_a_scripts_run"),
    ("own-data weights", "guest_that_differs_is_refused"),
    ("own-data built-in", "script_does_not_consent_to_an_ordinary_run"),  # an option of `launch`
)

Capture = pytest.CaptureFixture[str]
_STEP_S = 4.0
_RATE = 2.0**-12
both_exchanges = pytest.mark.parametrize("exchange", ["gradients", "weights"])


def list_pairs(names: str) -> set[frozenset[str]]:
    return set(map(frozenset, combinations(names.split(), 2)))


@pytest.mark.quick
def test_each_pair_names_a_test_that_exists() -> None:
    working = {pair for names, _ in WORKS for pair in list_pairs(names)}
    refused = set()
    for names, _ in REFUSED:
        first, *others = names.split()
        refused |= {frozenset((first, other)) for other in others}
    assert not working & refused
    assert working | refused == list_pairs(MECHANISMS) - list_pairs(_KINDS)
    sources = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    existing = set(re.findall(r"def test_(\w+)", sources))
    assert not {name for _, name in (*WORKS, *REFUSED)} - existing


def plan_script(world: World, steps: int, exchange: ExchangeName = "gradients") -> RunConfig:
    run = script_run(world, world.machines[0], steps, width=16, exchange=exchange)
    for machine in world.machines:
        machine.device.tokens_per_s = run.round_tokens / _STEP_S
    return run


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


def list_trained(host: Machine, *line: RunConfig, own_data: Machine | None = None) -> list[int]:
    """List the host's samples that are in the weights of the last of a line of successors."""
    by_round: dict[int, list[int]] = {}
    for config in line:
        by_round = {index: rows for index, rows in by_round.items() if index < config.resume.round}
        log = host.open_home().locate_run(run_id(config)).log
        for before, after in pairwise(replay_whole(log)):
            if after.closed_count > before.closed_count:
                by_round[before.closed_count] = [
                    sample
                    for update in after.closed_rounds[-1].accepted
                    if own_data is None or update.trainer != own_data.id
                    for sample in range(update.batch.start, update.batch.end)
                ]
    return sorted(sample for samples in by_round.values() for sample in samples)


@pytest.fixture(autouse=True)
def _empty_lan(monkeypatch: pytest.MonkeyPatch) -> None:
    """`run status` would listen for real peers before it reads a home."""
    monkeypatch.setattr("psyche_p2p.api.discovery._discover_lan_runs", list)


@pytest.mark.parametrize("owner_decides", [False, True])
def test_built_in_run_combines_all(world: World, owner_decides: bool, capsys: Capture) -> None:
    host = world.add(has_guests=True)
    world.start_run(with_changes(tiny_run(*ADAMW), {"committee.owner_decides": owner_decides}))
    world.until_round(0)
    pause(world, host)
    order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=_RATE))
    friend = world.join(world.add(follows=True), world.invite(is_standing=True))
    witness = world.join(world.add(None, follows=True), world.invite(is_standing=True))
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
    host.options = replace(host.options, has_guests=True)
    restart_in_a_pause(world, host)
    tokens = host.seen(events.PhaseEntered)[-1].tokens + 2 * ROUND_TOKENS
    order(world, OwnerAction.AMEND, amendment=Amendment(total_tokens=tokens))
    order(world, OwnerAction.RESUME)
    expect_equal_ends(world, host, friend)
    ended_s = world.now_s
    assert world.until_exit(host).tokens == tokens
    assert world.now_s - ended_s < 10, "a witness never gets the weights that guests wait for"
    assert witness.seen(events.Finished)
    expect_readable(friend, capsys, "FINISHED")
    assert run_command("eval", host.options.result_dir, "--home", host.options.home) == 0


@both_exchanges
def test_scripts_run_combines_all(world: World, exchange: ExchangeName, capsys: Capture) -> None:
    host = world.add(skips_checkpoints=True)
    guest = world.add(skips_checkpoints=True)
    own_data = guest if exchange == "gradients" else None
    guest.device.own_samples = None if own_data is None else 4
    steps = 40 if own_data is None else 28
    first = world.create_run(plan_script(world, steps, exchange), host)
    host.start()
    world.until_round(0)
    pause(world, host)
    world.join(guest)
    witness = world.join(world.add(None))
    world.until(lambda: guest.seen(events.Stalled) and witness.seen(events.Stalled))
    restart_in_a_pause(world, host, guest, witness)
    order(world, OwnerAction.RESUME)
    world.until_training(host, guest)

    pause(world, host)
    with pytest.raises(Rejected, match="a script sets the steps and the learning rate"):
        order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=_RATE))
    with pytest.raises(Rejected, match=r"run continue .* --round 3"):
        order(world, OwnerAction.REWIND, round=3)
    stop(world, host)
    expect_readable(guest, capsys, "PAUSED")
    successor = continue_on(world, host, at_most=3)
    assert successor.resume.round == 3
    world.until_training(host, guest)
    stop(world, host)
    host.start(skips_checkpoints=True)
    expect_equal_ends(world, host, guest)
    world.until_exit(witness)
    parts = steps * first.rounds.global_batch_size
    assert list_trained(host, first, successor, own_data=own_data) == list(range(parts))
    expect_readable(witness, capsys, "FINISHED")

    home = guest.options.home
    record = ScriptRecord(world.folder, None, first.script.data_hash)  # as a real script leaves it
    write_record(guest.open_home().locate_run(run_id(successor)).script, record)
    for words in (
        ("eval", home),
        ("eval", world.folder, "--home", home),
        ("generate", host.options.result_dir, "--prompt", "a"),
        ("inspect", "audit", "--home", home),
    ):
        assert run_command(*words) in (ExitCode.MODEL, ExitCode.STORAGE)
        assert "a script's run" in capsys.readouterr().err


@both_exchanges
def test_follower_stays_out_of_a_scripts_run(world: World, exchange: ExchangeName) -> None:
    (founder,) = start_run(world, [0])
    follower = world.join(world.add(follows=True), world.invite(is_standing=True))
    world.until(lambda: follower.seen(events.Trained))
    stop(world, founder)
    world.create_run(plan_script(world, 100, exchange), founder)
    follower.device.tokens_per_s = 1  # or it would cost many rounds
    founder.start()
    world.until(lambda: follower.has_logged("skipping the owner's run of a script"))
    with pytest.raises(ConfigError, match="without --follow"):
        world.until_exit(world.join(world.add(follows=True)))
    assert len(follower.seen(events.RunFound)) == 1


def test_successor_has_an_amendment_that_waited_for_open_rounds(world: World) -> None:
    (host,) = start_run(world, [0], *ADAMW)
    world.until_round(0)
    tokens = 50 * ROUND_TOKENS
    order(world, OwnerAction.AMEND, amendment=Amendment(None, tokens, _RATE))
    host.kill()
    assert not host.seen(events.Amended)
    successor = continue_on(world, host)
    assert (successor.run.total_tokens, successor.schedule.learning_rate) == (tokens, _RATE)


@both_exchanges
def test_successor_trains_the_rows_of_a_guest_that_has_just_failed(
    world: World, exchange: ExchangeName
) -> None:
    host = world.add()
    guest = world.add()
    steps = 14
    first = world.start_run(plan_script(world, steps, exchange))
    world.until_round(1)
    guest.kill()
    world.until(lambda: sum(bool(closed.missed) for closed in world.rounds.values()) == 2)
    host.kill()
    trained = list_trained(host, first)
    assert trained != list(range(len(trained)))
    successor = continue_on(world, host)
    world.until_exit(host)
    parts = steps * first.rounds.global_batch_size
    assert list_trained(host, first, successor) == list(range(parts))


def test_initial_model_does_not_pass_for_a_result(world: World, capsys: Capture) -> None:
    world.create_run(tiny_run(), world.add())
    (world.folder / CHECKPOINT_FOLDER).mkdir()
    run_command("generate", world.folder, "--prompt", "a")
    assert "has no result yet, so this is its initial model" in capsys.readouterr().err


def test_own_data_never_stands_in_for_a_host_that_is_slow_to_resume(world: World) -> None:
    host = world.add()
    guest = world.add()
    guest.device.own_samples = 4
    run = world.start_run(plan_script(world, 10))
    world.until_round(1)
    pause(world, host)
    host.kill()
    host.device.weights_s = 100  # a large model
    host.log.clear()
    host.start()
    world.until(lambda: host.has_logged("run amend --resume"), within_s=600)
    order(world, OwnerAction.RESUME)
    world.wait(60)  # the warm-up ends without it
    host.device.weights_s = 0.02
    expect_equal_ends(world, host, guest)
    assert list_trained(host, run, own_data=guest) == list(range(10 * 16))


def test_guest_that_returns_with_own_data_gets_no_rows_of_the_host(world: World) -> None:
    host = world.add()
    guest = world.add()
    world.start_run(plan_script(world, 100))
    world.until_round(1)
    host.close_lid()  # so that the guest stays a member
    guest.kill()
    guest.device.own_samples = 4
    guest.start()
    host.open_lid()
    world.pass_rounds(6)
    last = host.seen(events.Trained)[-1]
    assert last.batch_end - last.batch_start == 16
    assert 4 in host.seen(events.MembersListed)[-1].own_samples, "so the host warns of it"

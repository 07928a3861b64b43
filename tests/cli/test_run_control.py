"""`psyche-peer run status|withdraw` where no network is needed; the rest is in tests/node."""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import click
import pytest

from psyche_p2p.cli import network
from psyche_p2p.cli.network import find_near_run, find_run
from psyche_p2p.cli.run.report import report_run, run_sheets
from psyche_p2p.errors import ExitCode, Unavailable
from psyche_p2p.events import Evaluated, Invited, Stopped
from psyche_p2p.ids import Height, RunId
from psyche_p2p.node.storage.home import Home
from psyche_p2p.observe.event_log import EventLog
from psyche_p2p.wire import Phase
from tests.cli import shell
from tests.coordinator.recorded import Recorded
from tests.coordinator.world import World, identity, make_config
from tests.node.codes import write_code

_PEER = """
import signal, sys
from pathlib import Path
from psyche_p2p.node.storage.home import Home
with Home(Path(sys.argv[1])).locked():
    print("in", flush=True)
    print(signal.sigwait({signal.SIGINT}).name, flush=True)
"""
_BLOCKED = "import signal; signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})\n"


run = partial(shell.run, "run")


def test_withdraw_tells_the_peer_in_the_folder_and_waits_until_it_is_gone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = [sys.executable, "-c", _BLOCKED + _PEER, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout is not None
        assert peer.stdout.readline() == "in\n"
        assert run("withdraw", "--home", str(tmp_path)) == ExitCode.OK
        assert peer.stdout.readline() == "SIGINT\n"
    assert capsys.readouterr().out == f"the peer in {tmp_path} has left\n"


def test_withdraw_says_when_it_takes_too_long(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    deaf = _BLOCKED + _PEER.replace("SIGINT}", "SIGTERM}").replace(
        "with Home", "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})\nwith Home"
    )
    command = [sys.executable, "-c", deaf, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout is not None
        assert peer.stdout.readline() == "in\n"
        assert run("withdraw", "--home", str(tmp_path), "--wait", "0.2") == ExitCode.NETWORK
        peer.terminate()
    assert f"process {peer.pid} was told to leave and has not ended" in capsys.readouterr().err


def test_withdraw_where_no_peer_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("withdraw", "--home", str(tmp_path)) == ExitCode.RESOURCES
    assert f"error: no peer is running in '{tmp_path}'" in capsys.readouterr().err


def test_whoever_asks_when_all_have_left_is_told_how_far_the_run_was(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hear_nothing() -> list[str]:
        return []

    monkeypatch.setattr(network, "ask_neighbours", hear_nothing)
    words = "status", "--json", "--home", str(tmp_path)
    assert run(*words) == ExitCode.NETWORK
    (tmp_path / "runs" / "0123").mkdir(parents=True)
    recorded = Recorded(make_config(run={"total_rounds": 3}))
    recorded.write(tmp_path / "runs" / "0123" / "log", recorded.decided[:4])
    with EventLog.open(tmp_path / "events.jsonl") as log:
        log.write(Evaluated(2, 0, 4.5))
    capsys.readouterr()
    assert run(*words) == ExitCode.OK
    report = json.loads(capsys.readouterr().out)
    assert (report["round"], report["answered"], report["losses"][0]["loss"]) == (2, {}, 4.5)
    assert report["standstill"].startswith("nobody is there")
    assert run(*words, "--run", "another") == ExitCode.NETWORK


def test_an_owner_in_the_wrong_folder_is_told_where_the_key_is(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A new one would be of no use."""
    assert run("pause", "--key", str(tmp_path / "owner.key")) == ExitCode.IDENTITY
    assert "beside the run.toml of whoever made the run" in capsys.readouterr().err


def test_this_machines_peer_knows_its_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """So whoever looks after it needs no address; else neighbours are asked, if that is enough."""
    peer, run_id = identity(1).peer_id, RunId(b"r" * 32)
    lines = [write_code(run_id, [f"/ip4/192.0.2.{host}/tcp/4001/p2p/{peer}"]) for host in (1, 2)]
    with EventLog.open(tmp_path / "events.jsonl") as log:
        for line in lines:
            log.write(Invited(line or ""))
        log.write(Stopped("invited", 0))

    async def hear_nothing() -> list[str]:
        return []

    monkeypatch.setattr(network, "ask_neighbours", hear_nothing)
    with pytest.raises(Unavailable, match="nobody on this local network"):
        find_run((), None, tmp_path)
    with pytest.raises(click.UsageError, match="name one that you trust"):
        find_run((), None, tmp_path, trusts_neighbours=False)
    with pytest.raises(Unavailable, match="nobody on this local network"):
        find_near_run(tmp_path / "new")
    assert find_near_run(tmp_path).run_id == run_id, "whoever comes back may be the first"
    with Home(tmp_path).locked():
        addresses, run = find_run((), None, tmp_path, trusts_neighbours=False)
    assert [str(one) for one in addresses] == [f"/ip4/192.0.2.2/tcp/4001/p2p/{peer}"]
    assert run == run_id.hex()
    assert find_run((lines[1] or "",), None, tmp_path) == (addresses, None)


def test_a_report_of_a_run_names_members_by_status_vote_tier_and_points() -> None:
    config = make_config(run={"owner": identity(60).peer_id})
    world = World.start(config, 3)
    world.run_until(Phase.TRAIN, rounds=3)
    heights = {identity(2).peer_id: Height(7), identity(1).peer_id: Height(9)}
    report = report_run(config, world.state, heights, {})
    assert (report["phase"], report["round"], report["height"]) == ("TRAIN", 3, world.state.height)
    assert report["param_root"] == world.state.param_root.hex()
    assert report["answered"] == {identity(2).peer_id: 7, identity(1).peer_id: 9}
    assert {row["peer"] for row in report["members"]} == {identity(i).peer_id for i in (1, 2, 3)}
    assert {row["status"] for row in report["members"]} == {"active"}
    assert all(row["has_voting_rights"] for row in report["members"])
    assert all(row["epoch_points"] > 0 for row in report["members"])
    facts, members = run_sheets(report)
    assert ("rounds settled", "3 of 20") in facts.rows
    assert members.rows[0][1:6] == ("", "active", "yes", "0", "trainer+witness")
    assert members.rows[0][-1] == ""
    report["members"][0]["did_other_work"] = True
    report["members"][1]["false_accusations"] = 2
    _, members = run_sheets(report)
    found = [row[-1] for row in members.rows]
    assert found == ["fail", "2 false accusations", ""]
    slow, _ = run_sheets(report | {"stretch": 4})
    added = ("round size", "4 times the usual, for lines are slow")
    assert set(slow.rows) - set(facts.rows) == {added}
    losses = [{"tier": None, "rounds": 3, "loss": 2.5}, {"tier": 0, "rounds": 2, "loss": 2.75}]
    told, _ = run_sheets(report | {"losses": losses})
    assert set(told.rows) - set(facts.rows) == {
        ("training loss", "2.500 in round 3, as its trainers say"),
        ("held-out loss, tier 0", "2.750 after 2 rounds, as its peers say"),
    }


def test_a_report_of_a_run_that_has_not_begun() -> None:
    report = report_run(make_config(), None, {}, {})
    assert report["phase"] == "NOT_BEGUN"
    facts, members = run_sheets(report)
    assert ("answered (height)", "nobody") in facts.rows
    assert ("stands still", "it begins with 1 trainers") in facts.rows
    assert members.rows == ()

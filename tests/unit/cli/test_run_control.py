"""`psyche-peer run status|withdraw` where no network is needed."""

import json
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from psyche_p2p.api import discovery
from psyche_p2p.api.discovery import find_lan_run, find_run
from psyche_p2p.api.run import Run
from psyche_p2p.api.status import report_run
from psyche_p2p.cli.run.report import run_sheets
from psyche_p2p.common.errors import ConfigError, ExitCode, Unavailable
from psyche_p2p.common.events import Evaluated, Invited, Stopped
from psyche_p2p.common.ids import Height, Helper, ParamRoot, RoundIndex, RunId, Tier, short_id
from psyche_p2p.coordinator import UNHELD
from psyche_p2p.coordinator.membership import with_accounts
from psyche_p2p.node.storage.home import Home
from psyche_p2p.observe.event_log import EventLog
from psyche_p2p.wire import Phase, Verdict
from psyche_p2p.wire.records import Accusation, RewindRound
from tests.support.cli import shell
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import World, identity, make_config
from tests.support.node.codes import write_code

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


@pytest.mark.slow
def test_withdraw_signals_the_peer_and_waits_for_its_exit(tmp_path: Path) -> None:
    command = [sys.executable, "-c", _BLOCKED + _PEER, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout is not None
        assert peer.stdout.readline() == "in\n"
        Run(home=tmp_path).withdraw()
        assert peer.stdout.readline() == "SIGINT\n"


@pytest.mark.slow
def test_withdraw_times_out_if_the_peer_keeps_running(tmp_path: Path) -> None:
    deaf = _BLOCKED + _PEER.replace("SIGINT}", "SIGTERM}").replace(
        "with Home", "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})\nwith Home"
    )
    command = [sys.executable, "-c", deaf, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout is not None
        assert peer.stdout.readline() == "in\n"
        with pytest.raises(Unavailable, match=f"process {peer.pid} was asked to leave and has not"):
            Run(home=tmp_path, wait_s=0.2).withdraw()
        peer.terminate()


def test_status_falls_back_to_the_local_log_when_no_peer_is_left(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_no_peers() -> list[str]:
        return []

    monkeypatch.setattr(discovery, "discover_on_lan", find_no_peers)
    arguments = "status", "--json", "--home", str(tmp_path)
    assert run(*arguments) == ExitCode.NETWORK
    (tmp_path / "runs" / "0123").mkdir(parents=True)
    recorded = Recorded(make_config(run={"total_rounds": 3}))
    recorded.write(tmp_path / "runs" / "0123" / "log", recorded.decided[:4])
    with EventLog.open(tmp_path / "events.jsonl") as log:
        log.write(Evaluated(2, 0, 4.5))
    capsys.readouterr()
    assert run(*arguments) == ExitCode.OK
    report = json.loads(capsys.readouterr().out)
    assert (report["round"], report["answered"], report["losses"][0]["loss"]) == (2, {}, 4.5)
    assert report["standstill"].startswith("no peer is reachable")
    assert run(*arguments, "--run", "another") == ExitCode.NETWORK


def test_missing_owner_key_error_names_its_location(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The hint must not suggest generating a new key, which the run would reject."""
    assert run("amend", "--pause", "--key", str(tmp_path / "owner.key")) == ExitCode.IDENTITY
    assert "owner.key in the state directory of the run's first peer" in capsys.readouterr().err


def test_run_discovery_uses_the_local_peer_or_the_lan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without addresses, use the local peer's run, and the LAN only where it is trusted."""
    peer, run_id = identity(1).peer_id, RunId(b"r" * 32)
    lines = [write_code(run_id, [f"/ip4/192.0.2.{host}/tcp/4001/p2p/{peer}"]) for host in (1, 2)]
    with EventLog.open(tmp_path / "events.jsonl") as log:
        for line in lines:
            log.write(Invited(line or ""))
        log.write(Stopped("invited", 0))

    async def find_no_peers() -> list[str]:
        return []

    monkeypatch.setattr(discovery, "discover_on_lan", find_no_peers)
    with pytest.raises(Unavailable, match="no peer on this local network"):
        find_run((), None, Home(tmp_path))
    with pytest.raises(ConfigError, match="name one that you trust"):
        find_run((), None, Home(tmp_path), trust_lan=False)
    with pytest.raises(Unavailable, match="no peer on this local network"):
        find_lan_run(Home(tmp_path / "new"))
    assert find_lan_run(Home(tmp_path)).run_id == run_id, "a returning peer may be the first"
    with Home(tmp_path).locked():
        addresses, run = find_run((), None, Home(tmp_path), trust_lan=False)
    assert [str(address) for address in addresses] == [f"/ip4/192.0.2.2/tcp/4001/p2p/{peer}"]
    assert run == run_id.hex()
    assert find_run((lines[1] or "",), None, Home(tmp_path)) == (addresses, None)


def test_report_lists_member_status_voting_rights_tier_and_points() -> None:
    config = make_config(run={"owner": identity(60).peer_id})
    world = World.start(config, 3)
    world.run_until(Phase.TRAIN, rounds=3)
    heights = {identity(2).peer_id: Height(7), identity(1).peer_id: Height(9)}
    report = report_run(config, world.state, heights)
    assert (report["phase"], report["round"], report["height"]) == ("TRAIN", 3, world.state.height)
    assert report["param_root"] == world.state.param_root.hex()
    assert report["answered"] == {identity(2).peer_id: 7, identity(1).peer_id: 9}
    assert {row["peer"] for row in report["members"]} == {identity(i).peer_id for i in (1, 2, 3)}
    assert {row["status"] for row in report["members"]} == {"active"}
    assert all(row["has_voting_rights"] for row in report["members"])
    assert all(row["points"] > row["vested_points"] == 0 for row in report["members"])
    facts, members = run_sheets(report, is_verbose=True)
    assert {("rounds settled", "3"), ("progress", "round 3, 9.22k of 61.4k tokens")} <= set(
        facts.rows
    )
    assert members.rows[0][1:6] == ("", "active", "yes", "0", "trainer+witness")
    slow, _ = run_sheets(report | {"growth": 4})
    added = ("batch size", "4 times the configured size, to reduce communication overhead")
    assert set(slow.rows) - set(facts.rows) == {added}
    losses = [
        {"tier": None, "rounds": 3, "loss": 2.5, "samples": 0},
        {"tier": 0, "rounds": 2, "loss": 2.75, "samples": 64},
    ]
    with_losses, _ = run_sheets(report | {"losses": losses})
    assert set(with_losses.rows) - set(facts.rows) == {
        ("training loss", "2.500 at round 3, as reported"),
        ("held-out loss", "2.750 at round 2, on 64 samples, as reported"),
    }


def test_report_shows_audits_accusations_and_rewinds() -> None:
    config = make_config()
    world = World.start(config, 3)
    world.run_until(Phase.TRAIN, rounds=3)
    passed, convict, accused = (replace(a, has_passed_audits=False) for a in world.state.accounts)
    marked = replace(passed, has_passed_audits=True), replace(convict, failed_round=RoundIndex(1))
    state = replace(
        with_accounts(world.state, (*marked, accused)),
        accusations=(Accusation(Verdict(accused.peer, RoundIndex(2), Tier(0)), (passed.peer,)),),
        rewinds=(RewindRound(RoundIndex(1), RoundIndex(0)),),
        rewind_target=RoundIndex(0),
    )
    report = json.loads(json.dumps(report_run(config, state, {})))
    audits = {row["peer"]: row["audit"] for row in report["members"]}
    assert audits == {passed.peer: "pass", convict.peer: "fail", accused.peer: "accused"}
    assert set(run_sheets(report, is_verbose=True)[0].rows) >= {
        ("accused", f"{short_id(accused.peer)}, of round 2, by 1 so far"),
        ("rolled back", "from round 1 to round 0"),
        ("to be rolled back", "to round 0 or before"),
        ("rewind points", "0"),
    }


def test_report_names_a_lost_full_model_and_prints_no_placeholder_root() -> None:
    config = make_config()
    narrow = ParamRoot(b"n" * 32)
    state = replace(World.start(config, 1).state, param_roots=(narrow, UNHELD))
    report = report_run(config, state, {})
    assert report["param_root"] is None
    rows = {row[0]: row[1] for row in run_sheets(report, is_verbose=True)[0].rows}
    assert rows["parameter root"].startswith(narrow.hex()[:16])
    assert rows["parameter root"].endswith("for tier 1: no machine holds the full model")
    assert UNHELD.hex()[:16] not in str(rows)


def test_report_tells_namesakes_apart_and_shows_their_tiers() -> None:
    config = make_config()
    report = report_run(config, World.start(config, 3).state, {})
    for tier, row in enumerate(report["members"]):
        row.update(name="vm", status="active", tier=tier)
    report["members"][2]["roles"] = ["witness"]
    names = [f"vm {short_id(row['peer'])}" for row in report["members"]]
    facts, machines = run_sheets(report)
    assert ("machines", f"3: {', '.join(names)}") in facts.rows
    assert [row[1] for row in machines.rows] == ["tier 0", "tier 1", "witness"]


def test_report_shows_which_trainers_are_helpers() -> None:
    config = make_config()
    world = World.start(config, 2)
    world.run_until(Phase.TRAIN, rounds=1)
    full, other = world.state.members
    helper = replace(other, join=replace(other.join, helper=Helper(50)))
    report = report_run(config, replace(world.state, members=(full, helper), applicants=()), {})
    _, machines = run_sheets(report)
    assert {row[1] for row in machines.rows} == {"trainer", "helper 50%"}
    _, members = run_sheets(report, is_verbose=True)
    assert {row[5] for row in members.rows} == {"trainer+witness", "helper 50%+witness"}


def test_report_before_genesis_has_no_members() -> None:
    report = report_run(make_config(), None, {})
    assert report["phase"] == "NOT_BEGUN"
    facts, members = run_sheets(report, is_verbose=True)
    assert ("answered (height)", "none") in facts.rows
    assert ("state", "waiting for the first peer to start the run") in facts.rows
    assert members.rows == ()

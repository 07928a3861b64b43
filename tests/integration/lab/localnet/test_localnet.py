"""The supervisor of tools/localnet, tested with stand-in peers."""

import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import click
import psutil
import pytest
from lab.localnet.__main__ import localnet as localnet_command
from lab.localnet.plan import identity_of
from lab.wan.network import why_unavailable

from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.common.errors import ConfigError, ResourceError
from psyche_p2p.config import load_run_config, run_id
from tests.support.paths import ROOT, SUPPORT
from tests.support.processes import expect_all_ended

STAND_IN = SUPPORT / "lab" / "localnet" / "stand_in.py"
LOCALNET = [sys.executable, "-m", "lab.localnet"]
PROGRAM = ["--program", f"{sys.executable} {STAND_IN}"]
NANO = ["--config", str(ROOT / "configs" / "nano.toml"), "--headless"]
THREE_PEERS = ["--witnesses", "0"]
ENDLESS = {
    str(number): {"first_round_after_launches": 3, "hold_at": 3, "child": True}
    for number in range(3)
}
REASON = why_unavailable()
WAIT_S = 120


def environment(misfortunes: dict[str, Any] | None, folder: Path) -> dict[str, str]:
    return {
        **os.environ,
        "STAND_IN": json.dumps(misfortunes or {}),
        "TMPDIR": str(folder),
    }


def localnet(
    folder: Path, *arguments: str, misfortunes: dict[str, Any] | None = None
) -> tuple[subprocess.CompletedProcess[str], dict[str, Any]]:
    """Run to its end; the outcome is what --json wrote."""
    path = folder / "out.json"
    result = subprocess.run(
        [*LOCALNET, *PROGRAM, *NANO, "--json", str(path), *arguments],
        env=environment(misfortunes, folder),
        text=True,
        capture_output=True,
        timeout=WAIT_S,
        check=False,
    )
    assert "Traceback" not in result.stderr, result.stderr
    return result, json.loads(path.read_text()) if path.exists() else {}


def launches(home: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (home / "launches").read_text().splitlines()]


def options(words: list[str]) -> dict[str, str]:
    words = [word for word in words if word != "--yes"]
    return dict(zip(words[1::2], words[2::2], strict=True))


@pytest.mark.nightly
def test_healthy_network_succeeds(tmp_path: Path) -> None:
    result, outcome = localnet(tmp_path, "--exit-after-rounds", "20")
    assert result.returncode == 0, result.stdout + result.stderr
    assert list(outcome) == [
        "ok", "interrupted", "problems", "rounds", "rounds_kept", "tokens", "roots_equal",
        "param_root", "verified", "loss_first", "loss_last", "loss_leap", "heldout",
        "bytes_per_peer_round", "training_share", "seconds", "peers", "events",
    ]  # fmt: skip
    assert (outcome["ok"], outcome["problems"], outcome["rounds"]) == (True, [], 20)
    assert outcome["roots_equal"] is True
    assert len(outcome["param_root"]) == 64
    assert outcome["loss_first"] == 4.8
    assert outcome["loss_last"] == 3.3
    assert outcome["bytes_per_peer_round"] == 1000
    assert 0 < outcome["training_share"] <= 1
    shown = ("tier", "role", "rounds_trained", "exit_code")
    assert [tuple(peer[name] for name in shown) for peer in outcome["peers"]] == [
        (0, "trainer", 20, 0), (1, "trainer", 20, 0), (1, "trainer", 20, 0), (0, "witness", 0, 0),
    ]  # fmt: skip
    assert not any(outcome["events"].values())
    assert "tier 1 has 65% of the weights, and trained 67% of the tokens" in result.stdout
    model = tmp_path / "localnet-model"
    archive = tmp_path / "localnet-archive"
    report = tmp_path / "localnet-report.html"
    assert set(tmp_path.iterdir()) == {model, archive, report, tmp_path / "out.json"}
    assert f"report          {report}\n" in result.stdout
    assert result.stdout.endswith(f"verify {model} --archive {archive}\n")


@pytest.mark.nightly
def test_the_largest_model_is_kept_where_the_last_one_was(tmp_path: Path) -> None:
    place = tmp_path / "localnet-model"
    (place / "of another network").mkdir(parents=True)
    result, _ = localnet(tmp_path, "--tiers", "1,0,1", "--exit-after-rounds", "12")
    assert [path.read_text() for path in place.iterdir()] == ["by peer1 in 12 rounds"]
    assert f"psyche-peer generate {place} " in result.stdout


def test_usage_names_the_launcher() -> None:
    usage = subprocess.check_output([*LOCALNET, "--help"], text=True)
    assert usage.startswith("Usage: tools/localnet ")


@pytest.mark.parametrize("option", ["--data-dir", "--checkpoint", "--base"])
def test_files_of_another_run_need_its_config(monkeypatch: pytest.MonkeyPatch, option: str) -> None:
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # its handlers would outlive the test
    with pytest.raises(click.UsageError, match="need their run's --config"):
        localnet_command.main([*PROGRAM, option, "."], standalone_mode=False)


def test_cheater_that_is_never_caught_fails_the_run(tmp_path: Path) -> None:
    result, _ = localnet(tmp_path, "--cheater", "negated", "--exit-after-rounds", "3")
    assert result.returncode == 11
    assert "FAILED          peer 0 did not see the cheater ejected" in result.stdout


def test_peer_command_lines(tmp_path: Path) -> None:
    work = tmp_path / "work"
    arguments = ["--tiers", "0,2", "--witnesses", "1", "--authority", "--seed", "7"]
    arguments += ["--exit-after-rounds", "3", "--set", "optimizer.bits=2"]
    arguments += ["--helper-fractions", "0.5,0"]
    until_all_started = {"0": {"hold_at": 0, "until_launches": 3}}
    result, outcome = localnet(
        tmp_path, *arguments, "--keep", str(work), misfortunes=until_all_started
    )
    assert result.returncode == 0, result.stdout + result.stderr
    config = load_run_config(work / "run.toml")
    first = identity_of(7, 0).peer_id
    assert config.committee.owner_decides
    assert config.members.init_min_members == 2
    assert set(config.members.allowlist) == {peer["id"] for peer in outcome["peers"]}
    assert config.run.total_tokens == 3 * config.round_tokens
    assert config.optimizer.bits == 2
    words = [launches(work / f"peer{number}")[0]["argv"] for number in range(3)]
    assert [each[0] for each in words] == ["start", "start", "witness"]
    given = [options(each) for each in words]
    assert "--bootstrap" not in given[0]
    assert given[0]["--run-file"] == str(work / "run.toml")
    assert [each.get("--tier") for each in given] == ["0", "2", None]
    assert [each.get("--helper-fraction") for each in given] == ["0.5", "0.0", None]
    for each in given[1:]:
        assert each["--bootstrap"] == f"/ip4/127.0.0.1/tcp/4001/p2p/{first}"
        assert each["--run"] == run_id(config).hex()
        assert "--run-file" not in each


@pytest.mark.ci_cases("misfortune2-after round 3, level 0: peer ")
@pytest.mark.parametrize(
    ("misfortune", "expected"),
    [
        ({"crash_at": 3}, "peer 1 ended with exit code 5: error: out of luck; buy some"),
        ({"leave_at": 3}, "peer 1 ended before the run was finished"),
        ({"wrong_root_at": 3}, "after round 3, level 0: peer "),
        ({"error_at": 3}, "peer 1 logged 1 errors, first: 12:00:00 ERROR gpu on fire"),
    ],
)
def test_failures_are_reported_and_logs_are_kept(
    tmp_path: Path, misfortune: dict[str, int], expected: str
) -> None:
    result, outcome = localnet(
        tmp_path, "--exit-after-rounds", "9", misfortunes={"1": misfortune}
    )  # fmt: skip
    assert result.returncode == 11
    assert outcome["ok"] is False
    assert any(problem.startswith(expected) for problem in outcome["problems"]), outcome["problems"]
    assert outcome["roots_equal"] is ("wrong_root_at" not in misfortune)
    (kept,) = tmp_path.glob("psyche-localnet-*")
    assert f"logs            {kept}" in result.stdout
    assert (kept / "peer1.log").exists()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("number", "patience_s", "misfortune", "expected"),
    [
        (
            "0",
            2,
            {"never_start": True},
            "peer 0 has not started, peer 1 is waiting for the first peer",
        ),
        ("1", 8, {"never_start": True}, "peer 1 has not started"),
        ("2", 8, {"hold_at": 4}, "peer 2 is in TRAIN, round 3"),
    ],
)
def test_stalled_network_times_out(
    tmp_path: Path, number: str, patience_s: int, misfortune: dict[str, Any], expected: str
) -> None:
    arguments = ["--exit-after-rounds", "9", "--give-up-after-s", str(patience_s)]
    result, outcome = localnet(tmp_path, *arguments, misfortunes={number: misfortune})
    assert result.returncode == 11
    assert outcome["problems"][0].startswith(f"no progress for {patience_s} s: ")
    assert expected in outcome["problems"][0]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [0, 1])
def test_a_killed_peer_is_started_again_with_its_home(tmp_path: Path, seed: int) -> None:
    victim = random.Random(seed).choice(range(3))
    held = {str(number): {"hold_at": 18, "until_launches": 4} for number in range(3)}
    arguments = [*THREE_PEERS, "--exit-after-rounds", "20", "--kill-every", "0.2"]
    arguments += ["--seed", str(seed)]
    result, outcome = localnet(tmp_path, *arguments, "--keep", f"{tmp_path}/w", misfortunes=held)
    assert result.returncode == 0, result.stdout + result.stderr
    kills = outcome["events"]["kills"]
    assert identity_of(seed, victim).peer_id in [event["by"] for event in kills]
    assert len(outcome["events"]["restarts"]) == sum(event["count"] for event in kills)
    assert f"killing peer {victim}" in result.stdout
    assert (outcome["rounds"], outcome["roots_equal"]) == (20, True)
    address = options(launches(tmp_path / "w" / f"peer{victim}")[1]["argv"])["--bootstrap"]
    assert not address.endswith(identity_of(seed, victim).peer_id)  # of another one, that lives


@pytest.mark.nightly
@pytest.mark.parametrize("fate", ["restart_hangs", "restart_finds_no_peer"])
def test_run_that_ends_while_a_killed_peer_restarts_succeeds(tmp_path: Path, fate: str) -> None:
    held = {str(number): {"hold_at": 8, "until_launches": 4, fate: True} for number in range(3)}
    arguments = [*THREE_PEERS, "--exit-after-rounds", "10", "--kill-every", "0.2"]
    result, outcome = localnet(tmp_path, *arguments, misfortunes=held)
    assert result.returncode == 0, result.stdout + result.stderr
    (kill,) = outcome["events"]["kills"]
    assert [peer["id"] for peer in outcome["peers"] if peer["stranded"]] == [kill["by"]]
    assert "still restarting when the others finished" in result.stdout


@pytest.mark.nightly
def test_time_limit_is_not_a_failure(tmp_path: Path) -> None:
    holding = {str(number): {"hold_at": 3} for number in range(4)}
    result, outcome = localnet(tmp_path, "--exit-after-s", "10", misfortunes=holding)
    assert result.returncode == 0, result.stdout + result.stderr
    assert (outcome["ok"], outcome["rounds"]) == (True, 3)


@pytest.mark.nightly
def test_time_limit_waits_for_a_start_until_the_network_counts_as_stalled(tmp_path: Path) -> None:
    arguments = ["--exit-after-s", "0.1", "--give-up-after-s", "8"]
    result, outcome = localnet(tmp_path, *arguments, misfortunes={"0": {"never_start": True}})
    assert result.returncode == 11
    assert outcome["problems"][0].startswith("no progress for 8 s: ")


@contextmanager
def endless_network(
    folder: Path, misfortunes: dict[str, Any]
) -> Iterator[tuple[subprocess.Popen[str], list[psutil.Process], str]]:
    """A network that is up and never ends, all its processes, its page."""
    arguments = ["--keep", str(folder / "work"), "--json", str(folder / "out.json")]
    with subprocess.Popen(
        [*LOCALNET, *PROGRAM, *NANO, *THREE_PEERS, *arguments],
        env=environment(misfortunes, folder),
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            lines = iter(process.stdout.readline, "")
            page = next(line.split()[-1] for line in lines if line.startswith("dashboard:"))
            assert any("3 of 3 peers up, 4,608 of" in line for line in lines), "it never came up"
            homes = [folder / "work" / f"peer{number}" for number in range(3)]
            pids = [launch["pid"] for home in homes for launch in launches(home)]
            pids += [int((home / "child").read_text()) for home in homes]
            yield process, [psutil.Process(pid) for pid in pids], page
        finally:
            process.kill()


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_dashboard_shows_all_peers_and_an_interrupt_leaves_none_behind(
    tmp_path: Path, number: signal.Signals
) -> None:
    with endless_network(tmp_path, ENDLESS) as (process, processes, page):
        with urlopen(f"{page}status.json", timeout=WAIT_S) as answer:
            shown = json.load(answer)
        assert shown["progress"].startswith("round 3,")
        assert [peer["state"][0] for peer in shown["peers"]] == ["running"] * 3
        assert len({peer["peer"][0] for peer in shown["peers"]}) == 3
        process.send_signal(number)
        assert process.wait(WAIT_S) == 130
        expect_all_ended(processes)
    outcome = json.loads((tmp_path / "out.json").read_text())
    assert (outcome["ok"], outcome["interrupted"], outcome["problems"]) == (False, True, [])


@pytest.mark.nightly
def test_a_peer_that_will_not_leave_is_killed_and_named(tmp_path: Path) -> None:
    deaf = {**ENDLESS, "1": {**ENDLESS["1"], "deaf": True}}
    with endless_network(tmp_path, deaf) as (process, processes, _):
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == 130
        expect_all_ended(processes)
    outcome = json.loads((tmp_path / "out.json").read_text())
    assert outcome["problems"] == ["peer 1 did not leave within 5 s of Ctrl-C"]


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel's help is Linux's")
def test_peers_do_not_outlive_a_killed_supervisor(tmp_path: Path) -> None:
    with endless_network(tmp_path, ENDLESS) as (process, processes, _):
        process.kill()
        expect_all_ended(processes[:3])
        for grandchild in processes[3:]:  # grandchildren are their peers' own affair
            grandchild.kill()


@pytest.mark.nightly
@pytest.mark.skipif(bool(REASON), reason=REASON)
def test_behind_slow_links_peers_listen_where_others_see_them(tmp_path: Path) -> None:
    work = tmp_path / "work"
    arguments = ["--wan", "5ms,0,100mbit", "--exit-after-rounds", "3", "--keep", str(work)]
    result, _ = localnet(tmp_path, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    hosts = [options(launches(work / f"peer{n}")[0]["argv"])["--listen"] for n in range(3)]
    assert len(set(hosts)) == 3
    assert not any(host.startswith("127.") for host in hosts)


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (["--tiers", "0,9"], 3, "tier 9 is not allowed; this run's model.max_tier is 2\n"),
        (["--tiers", "a"], 2, "is not a list like 0,1,1"),
        (["--set", "rounds.equal_batches"], 3, "this is not SECTION.KEY=VALUE"),
        (["--set", "round.equal_batches=true"], 3, "did you mean rounds.equal_batches?"),
        (["--set", "rounds.equal_batchs=true"], 3, "did you mean rounds.equal_batches?"),
        (["--set", "optimizer.bits=9"], 3, "must be at most 8"),
        (["--synergy-ramp-rounds", "5"], 3, "set both synergy keys or neither"),
        (["--synergy-phase-a-rounds", "5"], 3, "set both synergy keys or neither"),
        (["--helper-fractions", "0,0.5"], 3, "has 2 numbers, for 3 trainers"),
        (["--helper-fractions", "0,0.5", "--tiers", "0,1"], 3, "needs the full model"),
        (["--helper-fractions", "0,0,2"], 2, "not in the range"),
        (["--helper-fractions", "0.5,0,0", "--set", "distillation.enabled=true"], 3, "no helpers"),
        (["--cheater", "silent"], 2, "not one of 'negated', 'constant-push', 'other-text'"),
        (["--cheater=negated", "--kill-every=9"], 3, "leave out --kill-every"),
        (["--cheater=negated", "--exit-after-s=9"], 3, "leave out --exit-after-s"),
        (["--wan", "fast"], 2, "is not a delay"),
        (["--program", "/no/such/peer"], 10, "there is no program"),
        (["--keep", "."], 5, "this directory is not empty; name a new one"),
        (["--synergy-phase-a-rounds=4", "--synergy-ramp-rounds=10", "--exit-after-rounds=10",
          "--keep", "."], 5, "longer than the run: after about 10 rounds, the suffix gate is 50%"),
        (["--json", "nowhere/out.json"], 5, "there is no such directory; create it first"),
        (["--config", "nowhere.toml"], 3, "no such file; check the path"),
    ],
)  # fmt: skip
def test_mistakes_are_one_line_and_start_nothing(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    arguments: list[str],
    code: int,
    expected: str,
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # its handlers would outlive the test
    outcome = tmp_path / "out.json"
    with pytest.raises(SystemExit, check=lambda stopped: stopped.code == code):
        run_command(localnet_command, [*PROGRAM, *NANO, "--json", str(outcome), *arguments])
    assert expected in capsys.readouterr().err
    assert not outcome.exists()


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--cheater negated --tiers 2,0", "or else 2 honest trainers"),
        ("--cheater negated --tiers 2,0,1 --witnesses 6", "or else 4 honest trainers"),
        ("--cheater negated --tiers 0,0 --set model.max_tier=0", "no tier 1"),
        ("--cheater negated --config nano-mixture", "mixture of experts"),
        ("--cheater negated --set committee.audit_fraction=0", "no audits"),
        ("--cheater negated --set committee.audit_action=report", "only reports"),
        ("--cheater negated --set optimizer.local_steps=48", "beyond 32 local steps"),
        ("--cheater other-text --set optimizer.name=adamw", "differ little"),
        ("--distill --tiers 0,0", "a narrower one"),
        ("--distill --tiers 1,2", "tier 0 as the teacher"),
    ],
)
def test_unsuitable_setup_is_refused_and_its_remedy_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: str, cause: str
) -> None:
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # its handlers would outlive the test
    # No peer will read the tokens, which take seconds to prepare.
    monkeypatch.setattr("lab.localnet.__main__.prepare_demo", lambda plan, run, _: (plan, run))
    words = [*arguments.split(), "--program", "/no/such/peer", "--keep", str(tmp_path / "work")]
    with pytest.raises(ConfigError, match=cause) as refusal:
        localnet_command.main(words, standalone_mode=False)
    _, remedy = str(refusal.value).split("; use ")
    with pytest.raises(ResourceError, match="there is no program"):  # it got to start a peer
        localnet_command.main([*words, *remedy.split()], standalone_mode=False)

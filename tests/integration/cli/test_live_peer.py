"""The command line against one real founder: all that needs a terminal, a signal or a port."""

import json
import os
import pty
import resource
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from lab.trainer.options import TrainerOptions

from psyche_p2p.api import run as run_api
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.events import RoundClosed
from psyche_p2p.common.version import PROTOCOL_VERSION, RELEASES
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.libp2p.ports import can_listen
from psyche_p2p.node.joining.invite_code import parse_invite_code
from psyche_p2p.node.options import parse_listen
from psyche_p2p.observe.event_log import read_events
from tests.support.cli.operator import WAIT_S, end, read_until, require_one_error, running
from tests.support.cli.shell import run
from tests.support.node.builders import NANO, SMALL_MODEL, make_config, write_run_file
from tests.support.small_disk import small_disk

Capture = pytest.CaptureFixture[str]
OUTSIDER = Identity.from_seed(b"n" * 32).peer_id
NEWER = (sys.executable, "-m", "tests.support.cli.other_version")
WITHOUT_TORCH = (sys.executable, "-m", "tests.support.cli.without_torch")


@dataclass(frozen=True)
class Founder:
    process: subprocess.Popen[str]
    home: Path
    address: str
    code: str


@contextmanager
def founding(folder: Path, trainers: int, listen: str = "127.0.0.1") -> Iterator[Founder]:
    """Start a slow founder. Its peer key becomes the owner's."""
    members = {"init_min_members": trainers, "vesting_epochs": 0}
    config = make_config(run={"total_rounds": 100_000}, members=members, model=SMALL_MODEL)
    write_run_file(config, folder / "run.toml")
    words = ("--listen", listen, "--threads", "1", *TrainerOptions(sample_s=0.04).peer_arguments())
    with running(folder / "home", "start", str(folder), *words) as process:
        address = read_until(process, "bootstrap=").split("bootstrap=")[1].strip()
        code = read_until(process, "this code admits").split()[-1]
        read_until(process, "the run is founded")
        yield Founder(process, folder / "home", address, code)


@pytest.fixture(scope="module")
def founder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Founder]:
    """A founder that waits for more trainers, and must outlive every mistake of the others."""
    with founding(tmp_path_factory.mktemp("founder"), trainers=9) as waiting:
        yield waiting
        assert waiting.process.poll() is None


def refuse(capsys: Capture, home: Path, *words: str) -> tuple[int, str]:
    """Start a witness that fails; return its exit code and its error line."""
    code = run("witness", "--home", home, "--yes", "--listen", "127.0.0.1", *words)
    return code, require_one_error(capsys.readouterr().err)


def run_json(capsys: Capture, *words: object) -> Any:
    code, printed = run(*words, "--json"), capsys.readouterr()
    assert code == ExitCode.OK, printed.err
    return json.loads(printed.out)


def test_bad_addresses(founder: Founder, tmp_path: Path, capsys: Capture) -> None:
    for bootstrap, cause in {
        founder.code[:-1]: "this invitation is damaged",
        "127.0.0.1:4001": "is not an address: it does not begin with a slash",
        f"{founder.address.rpartition('/')[0]}/{OUTSIDER}": f"a peer other than {OUTSIDER}",
    }.items():
        code, line = refuse(capsys, tmp_path, "--bootstrap", bootstrap)
        assert (code, cause in line) == (ExitCode.CONFIG, True), line
    assert not (tmp_path / "runs").exists()


def test_run_file_of_another_model_behind_dead_addresses(
    founder: Founder, tmp_path: Path, capsys: Capture
) -> None:
    dead = [f"--bootstrap=/ip4/127.0.0.1/tcp/{port}/p2p/{OUTSIDER}" for port in (1, 2, 3)]
    run_file = tmp_path / "other.toml"
    text = founder.home.with_name("run.toml").read_text()
    run_file.write_text(text.replace("hidden_size = 64", "hidden_size = 256"))
    words = (*dead, f"--bootstrap={founder.address}", f"--run-file={run_file}")
    code, line = refuse(capsys, tmp_path / "home", *words)
    assert (code, "config.hidden_size is 64 there, 256 here" in line) == (ExitCode.MODEL, True), (
        line
    )


def test_second_peer_with_the_same_key(founder: Founder, tmp_path: Path, capsys: Capture) -> None:
    shutil.copy(founder.home / "peer.key", tmp_path)
    code, line = refuse(capsys, tmp_path, "--bootstrap", founder.address)
    assert (code, "identity" in line) == (ExitCode.RESOURCES, True), line


def test_second_peer_in_the_same_home(founder: Founder, capsys: Capture) -> None:
    code, line = refuse(capsys, founder.home, "--bootstrap", founder.address)
    assert (code, "another peer is running in" in line) == (ExitCode.RESOURCES, True), line
    assert '"stopped"' not in (founder.home / "events.jsonl").read_text()


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM], ids=["tcp", "udp"])
def test_taken_port(founder: Founder, tmp_path: Path, capsys: Capture, kind: int) -> None:
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        port = str(taken.getsockname()[1])
        words = ("--bootstrap", founder.code, "--listen", f"127.0.0.1:{port}")
        code, line = refuse(capsys, tmp_path, *words)
    assert (code, port in line) == (ExitCode.RESOURCES, True), line


def test_full_disk(founder: Founder, tmp_path: Path, capsys: Capture) -> None:
    with small_disk(tmp_path / "disk", 1 << 16) as disk:
        (disk / "filler").write_bytes(bytes((1 << 16) - 8192))
        code, line = refuse(capsys, disk / "home", "--bootstrap", founder.code)
    assert (code, "No space left on device" in line) == (ExitCode.STORAGE, True), line


def test_peer_of_another_protocol_version(founder: Founder, tmp_path: Path) -> None:
    with running(tmp_path, "witness", "--bootstrap", founder.address, program=NEWER) as newer:
        code, line = end(newer)
    assert code == ExitCode.CONFIG
    theirs = f"{PROTOCOL_VERSION} (psyche-p2p {RELEASES[PROTOCOL_VERSION]})"
    assert f"version {theirs}, this software speaks {PROTOCOL_VERSION + 1}; " in line


# Consent


@contextmanager
def prompted(home: Path, founder: Founder) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Yield a peer that waits at the prompt, and its keyboard. An early `y` must not count."""
    keyboard, terminal = pty.openpty()
    os.write(keyboard, b"y\n")
    with (
        os.fdopen(keyboard, "rb", 0) as screen,
        running(home, "join", founder.code, "--witness", stdin=terminal) as process,
    ):
        os.close(terminal)
        shown = b""
        while not shown.endswith(b"Join this run? [y/N] "):
            shown += screen.read(4096)
        assert b"run:      nano" in shown
        yield process, keyboard


def test_no_terminal_and_no_yes_is_one_line(founder: Founder, tmp_path: Path) -> None:
    with running(tmp_path, "join", founder.code, "--witness") as process:
        code, line = end(process)
    assert (code, line.endswith("add --yes")) == (ExitCode.CONFIG, True), line
    assert not (tmp_path / "runs").exists()


def test_enter_declines(founder: Founder, tmp_path: Path) -> None:
    with prompted(tmp_path, founder) as (process, keyboard):
        os.write(keyboard, b"\n")
        assert "you declined" in end(process)[1]
    assert not (tmp_path / "runs").exists()


@pytest.mark.nightly
def test_ctrl_c_ends_the_prompt(founder: Founder, tmp_path: Path) -> None:
    with prompted(tmp_path, founder) as (process, _):
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == ExitCode.OK
    assert not (tmp_path / "runs").exists()


def test_yes_joins_and_is_recorded(founder: Founder, tmp_path: Path) -> None:
    with prompted(tmp_path, founder) as (process, keyboard):
        os.write(keyboard, b"y\n")
        read_until(process, "listening")
    assert list(tmp_path.glob("runs/*/consent"))


# The founder's own commands


def test_commands_that_need_no_model_run_without_torch(tmp_path: Path) -> None:
    def run_without_torch(*words: object) -> str:
        command = [*WITHOUT_TORCH, *map(str, words)]
        return subprocess.check_output(command, text=True, timeout=WAIT_S)

    with founding(tmp_path, trainers=1) as founder:
        home = ("--home", founder.home)
        read_until(founder.process, "root agreed rounds=2")
        run_without_torch("run", "amend", "--pause", *home)
        read_until(founder.process, "phase=PAUSED")

        run_without_torch("run", "status", *home)
        run_without_torch("run", "invite", *home)
        run_without_torch("run", "amend", "--learning-rate", 0.001, *home)
        run_without_torch("run", "ban", OUTSIDER, "--yes", *home)
        run_without_torch("run", "payout", "--amount", 100, *home)
        run_without_torch("dashboard", "--report", tmp_path / "report.html", *home)
        run_without_torch("inspect", "log", "--verify", founder.home)
        (store,) = json.loads(run_without_torch("inspect", "blob", "--json", *home))["stores"]
        update = next(blob for blob in store["blobs"] if blob["kind"] == "update")
        run_without_torch("inspect", "blob", update["hash"], *home)

        words = ("witness", "--yes", "--bootstrap", founder.code)
        with running(tmp_path / "witness", *words, program=WITHOUT_TORCH) as witness:
            read_until(witness, "paused by its owner")
            witness.send_signal(signal.SIGINT)
            _, stderr = witness.communicate(timeout=WAIT_S)
        assert witness.returncode == ExitCode.OK, stderr


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts a process's disk writes")
def test_status_shows_what_a_peer_has_used(tmp_path: Path, capsys: Capture) -> None:
    def count_written_bytes() -> int:
        return 512 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_oublock

    earlier_bytes = count_written_bytes()
    with founding(tmp_path, trainers=2) as founder:
        homes = (founder.home, tmp_path / "friend")
        words = ("join", founder.code, "--yes", "--listen", "127.0.0.1", "--threads", "1")
        with running(homes[1], *words) as friend:
            read_until(friend, "root agreed rounds=2")
            read_until(founder.process, "root agreed rounds=2")
            run_json(capsys, "run", "amend", "--pause", "--home", founder.home)
            read_until(friend, "phase=PAUSED")
            assert run("run", "status", "--home", homes[1]) == ExitCode.OK
            assert "sent to peers" in capsys.readouterr().out
            for process in (friend, founder.process):
                process.send_signal(signal.SIGINT)
                process.communicate(timeout=WAIT_S)
    all_written_bytes = count_written_bytes() - earlier_bytes

    usages = [run_json(capsys, "run", "status", "--home", home)["usage"] for home in homes]
    for home, usage, other in zip(homes, usages, reversed(usages), strict=True):
        # The founder has also answered the commands of this test.
        assert usage["sent_bytes"] == pytest.approx(other["received_bytes"], rel=0.2)
        (store,) = run_json(capsys, "inspect", "blob", "--json", "--home", home)["stores"]
        updates = [blob["size_bytes"] for blob in store["blobs"] if blob["kind"] == "update"]
        assert 0 < sum(updates) <= usage["sent_bytes"] + usage["received_bytes"]
        (folder,) = home.glob("runs/*")
        used_kb, _ = subprocess.check_output(["du", "-sk", folder], text=True).split()
        assert usage["disk_bytes"] == pytest.approx(1024 * int(used_kb), rel=0.02)
        assert usage["written_bytes"] > sum(blob["size_bytes"] for blob in store["blobs"])
    # The peers still write a little after their last count.
    assert sum(usage["written_bytes"] for usage in usages) == pytest.approx(all_written_bytes, 0.1)


@pytest.mark.nightly
@pytest.mark.parametrize("moment", ["starting the trainer", "bootstrap="])
def test_ctrl_c_while_the_trainer_loads(moment: str, tmp_path: Path) -> None:
    with running(tmp_path, "start", "--run-file", str(NANO)) as process:
        read_until(process, moment)
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=WAIT_S)
    assert process.returncode == ExitCode.OK, stderr
    assert "Traceback" not in stderr


@pytest.mark.nightly
def test_owner_invites_and_orders_while_the_trainer_loads(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(members={"init_min_members": 3}, model=SMALL_MODEL)
    write_run_file(config.as_template(), tmp_path / "run.toml")
    home = tmp_path / "home"
    gate = tmp_path / "gate"
    delay = 'until [ -e "$0" ]; do sleep 0.1; done; exec "$@"'
    trainer = shlex.join(("sh", "-c", delay, str(gate), *TrainerOptions(stand_in=True).command()))
    # The trainer starts only once the order has said that it waits.
    monkeypatch.setattr(run_api, "_log", SimpleNamespace(info=lambda _: gate.touch()))
    with running(home, "start", str(tmp_path), "--trainer-command", trainer) as process:
        try:
            first = parse_invite_code(read_until(process, "this code admits").split()[-1])
            handle = run_api.Run(tmp_path, home)
            assert parse_invite_code(handle.invite(uses=2)).run_id == first.run_id
            assert handle.status()["phase"] == "NOT_BEGUN"
            assert run_json(capsys, "run", "status", "--home", home)["phase"] == "NOT_BEGUN"
            assert not gate.exists()
            assert handle.ban(OUTSIDER).state.run_id == first.run_id
        finally:
            gate.touch()  # or the shell would outlive the test


@pytest.mark.nightly
def test_owner_invites_pauses_pays_amends_rewinds_and_resumes(
    tmp_path: Path, capsys: Capture
) -> None:
    """Over IPv6 alone, if this machine has it."""
    has_ipv6 = can_listen(parse_listen("::1").multiaddrs)
    with founding(tmp_path, trainers=1, listen="::1" if has_ipv6 else "127.0.0.1") as founder:
        home, statement = ("--home", founder.home), tmp_path / "statement.json"
        key, elsewhere = founder.home / "owner.key", tmp_path / "elsewhere"
        remote = ("--key", key, "--bootstrap", founder.address, "--home", elsewhere)
        read_until(founder.process, "root agreed rounds=2")
        run_json(capsys, "run", "amend", "--pause", *remote)
        read_until(founder.process, "phase=PAUSED")
        status = run_json(capsys, "run", "status", *home)
        assert (status["phase"], status["param_round"]) == ("PAUSED", status["round"])
        (member,) = status["members"]

        code = run_json(capsys, "run", "invite", "--uses", 5, *remote)["code"]
        assert run_json(capsys, "run", "invite", "--revoke", code, *remote)["admitted"] == []

        made = run_json(capsys, "run", "payout", "--amount", 100, "--out", statement, *home)
        (share,) = made["statement"]["shares"]
        assert (share["points"], int(share["amount"])) == (member["points"], 100)
        paid = run_json(capsys, "run", "payout", "--paid", statement, *remote)
        assert paid == made | {"status": "logged as paid"}

        recorded = (entry.event for entry in read_events(founder.home / "events.jsonl"))
        spent = max(event.tokens for event in recorded if isinstance(event, RoundClosed))
        tokens = spent + 8 * make_config().round_tokens
        run_json(capsys, "run", "amend", "--tokens", tokens, "--learning-rate", 2**-16, *remote)
        ban = ("run", "ban", OUTSIDER, "--yes", *remote, "--failed-round")
        assert run(*ban, status["round"]) == ExitCode.REJECTED, "that round is not closed"
        assert run_json(capsys, *ban, 0)["rewind_target"] is None, "it has never trained"
        assert run("run", "rewind", 1, *remote) == ExitCode.CONFIG, "it cannot ask"
        assert run_json(capsys, "run", "rewind", 1, "--yes", *remote)["rewind_target"] == 1
        run_json(capsys, "run", "amend", "--resume", *remote)
        printed, _ = founder.process.communicate(timeout=WAIT_S)
    assert f"psyche-peer generate {tmp_path} --prompt" in printed
    final = run_json(capsys, "inspect", "log", "--verify", founder.home)
    assert (final["phase"], final["total_tokens"]) == ("FINISHED", tokens)
    assert final["learning_rate"] == 2**-16
    assert [old["to_round"] for old in run_json(capsys, "run", "status", *home)["rewinds"]] == [0]
    checked = run_json(capsys, "run", "payout", "--statement", statement, *home)
    assert checked["status"] == "PAID ALREADY, says the owner"

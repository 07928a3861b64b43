"""Invite codes at the command line, with real processes: made, used, used up and revoked."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.errors import ExitCode
from psyche_p2p.identity import load_key
from psyche_p2p.ids import RunId
from psyche_p2p.node.network.invite_code import format_invite_code, make_voucher, parse_invite_code
from psyche_p2p.runs.folder import add_owner, write_run_file
from tests.support.cli.shell import run
from tests.support.node.faults.network import NANO
from tests.support.node.faults.operator import begin, end, read_until, refuse
from tests.support.node.living import make_config


@dataclass(frozen=True)
class Run:
    """A paused run by invitation, and the code that its founder printed first."""

    folder: Path
    founder: subprocess.Popen[str]
    code: str

    @property
    def as_owner(self) -> tuple[str, ...]:
        return ("--key", str(self.folder / "owner.key"), "--home", str(self.folder / "founder"))


@contextmanager
def running(home: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    peer = begin(home, *words)
    try:
        yield peer
    finally:
        peer.terminate()
        peer.communicate()


@pytest.fixture(scope="module")
def owned(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    folder = tmp_path_factory.mktemp("owned")
    config = make_config(run={"total_rounds": 100_000}, members={"open": False})
    run_file = write_run_file(folder, add_owner(config, folder))
    words = ("start", str(run_file.parent), "--threads", "1", "--micro-batch", "4")
    with running(folder / "founder", *words) as founder:
        made = Run(folder, founder, read_until(founder, "this code admits 1 machine").split()[-1])
        read_until(founder, "phase=TRAIN")
        assert run("run", "pause", *made.as_owner) == ExitCode.OK
        yield made


def run_json(capsys: pytest.CaptureFixture[str], *words: object) -> dict[str, Any]:
    capsys.readouterr()
    assert run("run", *words, "--json") == ExitCode.OK
    values: dict[str, Any] = json.loads(capsys.readouterr().out)
    return values


def test_bad_invitations_are_refused_in_one_line_and_nothing_is_written(
    owned: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with running(tmp_path / "friend", "join", owned.code, "--witness"):
        printed = first = parse_invite_code(owned.code).voucher
        while printed == first:  # the founder prints a new voucher once the friend has used this
            line = read_until(owned.founder, "this code admits")
            printed = parse_invite_code(line.split()[-1]).voucher
    revoked = run_json(capsys, "invite", "--uses", 5, *owned.as_owner)["code"]
    assert run_json(capsys, "revoke", revoked, *owned.as_owner)["admitted"] == []
    code, owner = parse_invite_code(owned.code), load_key(owned.folder / "owner.key")
    assert code.voucher is not None
    vouchers = {
        "is not invited": None,
        "is used up": code.voucher,
        "has been revoked": parse_invite_code(revoked).voucher,
        "has expired": make_voucher(code.run_id, owner, 1000, 1),
        "has an invalid signature": replace(code.voucher, uses=2),
    }
    joiners = {
        reason: begin(
            tmp_path / reason,
            "join",
            format_invite_code(replace(code, voucher=voucher)),
            "--witness",
        )
        for reason, voucher in vouchers.items()
    }
    other_run = RunId(b"r" * 32)
    other = replace(code, run_id=other_run, voucher=make_voucher(other_run, owner, 2**50, 1))
    joiners["is for another run"] = begin(
        tmp_path / "is for another run", "witness", "--bootstrap", format_invite_code(other)
    )
    endings = {reason: end(joiner) for reason, joiner in joiners.items()}
    for reason, (exit_code, line) in endings.items():
        assert (exit_code, reason in line) == (ExitCode.REJECTED, True), line
        assert not (tmp_path / reason / "runs").exists()


def test_member_invites_a_delegate(
    owned: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    home = owned.folder / "founder"
    code = run_json(capsys, "invite", "--delegate", "--home", home)["code"]
    with running(tmp_path / "laptop", "join", code, "--witness", "--name", "laptop") as laptop:
        read_until(laptop, "joined as a delegate")
        rows = run_json(capsys, "status", "--home", home)["members"]
        assert (
            run("run", "invite", "--delegate", "--home", tmp_path / "laptop") == ExitCode.REJECTED
        )
    principals = {row["name"]: row["delegate_of"] for row in rows}
    assert principals["laptop"] == load_key(home / "peer.key").peer_id


def test_the_secret_of_an_invitation_is_not_written_to_the_home(owned: Run) -> None:
    events = map(json.loads, (owned.folder / "founder" / "events.jsonl").read_text().splitlines())
    codes = [event["invitation"] for event in events if "invitation" in event]
    assert codes
    assert all(parse_invite_code(code).voucher is None for code in codes)


def test_template_without_an_owner_says_how_to_make_a_run_of_it(tmp_path: Path) -> None:
    exit_code, line = refuse(tmp_path, "witness", "--run-file", str(NANO))
    assert (exit_code, "psyche-peer run create" in line) == (ExitCode.CONFIG, True), line

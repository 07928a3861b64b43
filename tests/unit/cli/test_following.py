"""The commands around following: limits, the service, unfollowing, and standing invitations."""

from __future__ import annotations

import json
import plistlib
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import ConfigError, ExitCode
from psyche_p2p.coordinator.state.invitations import ANY_RUN
from psyche_p2p.crypto.identity import save_key
from psyche_p2p.node.founding import Lineage
from psyche_p2p.node.joining.invite_code import invite_by_name
from psyche_p2p.node.options import Limits, parse_limits
from psyche_p2p.node.permission.following import Following, read_following, write_following
from psyche_p2p.node.permission.terms import Consent
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.storage.issued import Issued, IssuedInvitation
from tests.support.cli import shell
from tests.support.coordinator.world import identity

OWNER = identity(40)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    (folder := tmp_path / "100% $mine").mkdir()
    return folder


def follow(home: Path) -> None:
    consent = Consent("", Lineage(OWNER.peer_id, "", ""), frozenset({"join"}), frozenset(), {})
    write_following(Home(home), Following(OWNER.peer_id, Limits(), consent, None, ()))


def test_limits_are_gigabytes_and_hours() -> None:
    assert parse_limits("memory=1.5,hours=8") == Limits(memory_bytes=1_500_000_000, hours=8)
    assert parse_limits(str(Limits())) == Limits()
    for text in ("", "memory", "memory=0", "disk=nan", "gpu=1"):
        with pytest.raises(ConfigError, match="write it like memory=8,"):
            parse_limits(text)


def test_service_needs_consent_first(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert shell.run("join", "--follow", "--service", "--home", home) == ExitCode.CONFIG
    assert "run the command once without --service" in capsys.readouterr().err
    assert shell.run("join", "--service", "--home", home) == ExitCode.USAGE


def test_service_repeats_the_command(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    follow(home)
    words = ("--follow", "--limits", "hours=2", "--home", str(home))
    system = SimpleNamespace(platform="linux", executable=sys.executable)
    monkeypatch.setattr("psyche_p2p.cli.service.sys", system)
    assert shell.run("join", "--service", *words) == ExitCode.OK
    unit = home.parent / ".config" / "systemd" / "user" / "psyche-peer.service"
    assert '"join" "--follow" "--limits" "hours=2" "--home"' in unit.read_text()
    assert '100%% $$mine"\n' in unit.read_text()
    following = read_following(Home(home))
    assert following is not None
    assert following.limits.hours == 2
    if checker := shutil.which("systemd-analyze"):
        checked = subprocess.run([checker, "verify", unit], capture_output=True, check=True)
        assert unit.name.encode() not in checked.stderr
    system.platform = "darwin"
    assert shell.run("join", *words, "--service") == ExitCode.OK
    (agent,) = home.parent.glob("Library/LaunchAgents/*")
    assert plistlib.loads(agent.read_bytes())["ProgramArguments"][1:] == ["join", *words]


def test_unfollowing_forgets_the_owner(home: Path) -> None:
    follow(home)
    assert shell.run("join", "--unfollow", "--home", home) == ExitCode.OK
    assert read_following(Home(home)) is None


def test_standing_invitation_is_listed_and_revoked_between_runs(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def list_codes() -> list[dict[str, str]]:
        capsys.readouterr()
        assert shell.run("run", "invite", "--list", "--json", "--home", home) == ExitCode.OK
        return list(json.loads(capsys.readouterr().out)["invitations"])

    save_key(OWNER, Home(home).owner_path)
    for now_ms in (0, SystemClock().time_ms()):
        signed = invite_by_name(ANY_RUN, OWNER, identity(2).peer_id, now_ms)
        Issued(Home(home)).add(IssuedInvitation(signed, "to laptop"))
    (row,) = list_codes()
    assert (row["run"], row["issued"]) == ("every run", "to laptop")
    assert shell.run("run", "invite", "--revoke", "0" * 8, "--home", home) == ExitCode.CONFIG
    assert shell.run("run", "invite", "--revoke", row["id"], "--home", home) == ExitCode.OK
    assert list_codes() == [row | {"until": "revoked"}]
    assert [full[:8] for full in Issued(Home(home)).list_revoked(OWNER.peer_id)] == [row["id"]]

"""A run directory, home, invite code or archive of release 0.7 is refused, and stays as it is.

Release 0.7.0 has written the files in `tests/support/cli/release_0_7`, in a run of two rounds.
"""

import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

import psyche_p2p
from psyche_p2p.api.doctor import examine_machine
from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import ExitCode, VersionError
from psyche_p2p.common.version import PROTOCOL_VERSION, RELEASES
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.runs.infer import find_checkpoint
from tests.support.cli import shell
from tests.support.coordinator.world import identity
from tests.support.paths import SUPPORT

HOME = Path(".psyche-p2p")
WRITTEN = SUPPORT / "cli" / "release_0_7"
ARCHIVED = Path("my-run/archive/a930352520d8948f")
RUN = RunFolder(HOME / "runs" / ARCHIVED.name)
MISMATCH = (
    "is for protocol version 15 (psyche-p2p 0.7), "
    f"this software speaks {PROTOCOL_VERSION} (psyche-p2p {RELEASES[PROTOCOL_VERSION]})"
)
PEER = identity(1).peer_id
WITH_HOME = (
    "start my-run",
    "join",
    "witness",
    "run status",
    "run invite",
    "run invite --list",
    "run invite --revoke 12345678",
    "run amend --tokens 9000",
    "run continue",
    "run continue RUN --home other",
    f"run ban {PEER}",
    "run rewind 1",
    "run payout --amount 1",
    "dashboard --report report.html",
    f"generate {HOME} --prompt hello",
    f"eval {HOME}",
    "inspect log",
    "inspect log RUN",
    "inspect audit",
    "inspect run",
    "inspect model",
    "inspect data",
    "inspect key",
    f"inspect gossip --peer /ip4/127.0.0.1/tcp/1/p2p/{PEER}",
    "inspect blob",
    "inspect blob 279a9a4b",
    "inspect blob --home .",
    "inspect blob --home RUN/store",
)
WITH_RUN_DIRECTORY = (
    "start my-run --home other",
    "start --run-file my-run/run.toml --home other",
    "witness --run-file my-run/run.toml --home other",
    "run create my-run/run.toml --out new-run",
    "run create nano --from my-run --out new-run",
    "run amend my-run --tokens 9000 --home other",
    "run continue my-run --home other",
    "run payout my-run --amount 1 --home other",
    "generate my-run --prompt hello",
    "eval my-run",
    "inspect run my-run/run.toml",
    "inspect model my-run/run.toml",
    "inspect data my-run/run.toml",
    "checkpoint export my-run exported",
)
WITH_INVITE_CODE = (
    "join CODE --home other",
    "start --bootstrap CODE --home other",
    "witness --bootstrap CODE --home other",
    "run status --bootstrap CODE --home other",
)
WITH_ARCHIVE = (
    "verify my-run/model --archive my-run/archive",
    "verify my-run --archive my-run/archive",
    f"inspect log {ARCHIVED}",
    f"inspect log --verify {ARCHIVED}/log",
)


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's own directory and the working directory, with my-run and the default home."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    shutil.copytree(WRITTEN / "my-run", "my-run")
    # A home has the same log and updates as the archive.
    shutil.copytree(ARCHIVED / "updates", RUN.root / "store" / "blobs")
    shutil.copy(ARCHIVED / "log", RUN.log)
    (RUN.root / "store" / "partial").mkdir()
    (RUN.root / "store" / "pins").mkdir()
    return tmp_path


def read_tree(*folders: Path) -> dict[Path, tuple[int, bytes | None]]:
    """Return all contents and modification times. A directory's also tells of a deleted file."""
    paths = [path for folder in folders for path in (folder, *folder.rglob("*"))]
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else None)
        for path in paths
    }


def read_refusal(line: str, capsys: pytest.CaptureFixture[str]) -> str:
    """Run a command that must change no file, and return its error."""
    before = read_tree(Path())
    capsys.readouterr()
    assert shell.run(*line.split()) == ExitCode.CONFIG
    assert read_tree(Path()) == before
    said = capsys.readouterr()
    assert said.out == ""
    # Before it, a command may only have said what it is busy with.
    (error,) = re.sub(
        r"(?m)^(creating .*|checking the log|.* \.\.\. \d+ s)\n", "", said.err
    ).splitlines()
    return error


def list_commands(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from list_commands(command, f"{prefix}{name} ")
        elif command is not None:
            yield prefix + name, command


@pytest.mark.slow
@pytest.mark.parametrize(
    "line", [*WITH_HOME, *WITH_RUN_DIRECTORY, *WITH_INVITE_CODE, *WITH_ARCHIVE]
)
@pytest.mark.usefixtures("user")
def test_every_command_refuses(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    code = (WRITTEN / "invite-code.txt").read_text().strip()
    filled = line.replace("RUN", str(RUN.root)).replace("CODE", code)
    assert MISMATCH in read_refusal(filled, capsys)


@pytest.mark.slow
def test_no_command_with_a_home_is_missing_above() -> None:
    for name, command in list_commands(cli):
        has_home = any(parameter.name == "home" for parameter in command.params)
        if has_home and name != "doctor":  # which reports the home instead
            assert any(line.startswith(name) for line in WITH_HOME), name


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        lambda: psyche_p2p.train("my-run"),
        lambda: psyche_p2p.join(),
        lambda: psyche_p2p.Run().status(),
        lambda: psyche_p2p.Run(Path("my-run"), home=Path("other")).status(),
        lambda: psyche_p2p.load_model("my-run"),
        lambda: psyche_p2p.load_model(HOME),
        lambda: psyche_p2p.verify("my-run/model", "my-run/archive"),
    ],
)
def test_python_api_refuses(call: Callable[[], object], user: Path) -> None:
    before = read_tree(user)
    with pytest.raises(VersionError, match=re.escape(MISMATCH)):
        call()
    assert read_tree(user) == before


@pytest.mark.slow
def test_doctor_reports_the_home(user: Path) -> None:
    (found,) = (finding for finding in examine_machine(user / HOME) if finding.subject == "home")
    assert MISMATCH in found.detail


@pytest.mark.usefixtures("user")
def test_renaming_the_home_frees_its_name() -> None:
    with pytest.raises(VersionError, match="; rename it"):
        open_home(HOME)
    HOME.rename("old-home")
    assert open_home(HOME).path == HOME


@pytest.mark.slow
def test_the_model_that_a_refusal_names_can_be_used(user: Path) -> None:
    with pytest.raises(VersionError) as refusal:
        find_checkpoint("my-run", home=user / HOME)
    (named,) = re.findall(r"such as (\S+)", str(refusal.value))
    found = find_checkpoint(named, home=user / HOME)
    assert found.folder == Path("my-run/model")
    assert open_checkpoint(found.folder).tensors


@pytest.mark.usefixtures("user")
def test_a_damaged_version_in_a_log_is_left_for_the_peer_to_repair() -> None:
    damaged = RUN.log.read_bytes().replace(b"config 15", b"config 14")
    RUN.log.write_bytes(damaged)
    assert open_home(HOME).path == HOME

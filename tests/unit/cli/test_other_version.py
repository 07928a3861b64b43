"""A run directory or a home of an older protocol version is refused, and stays as it is."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

import psyche_p2p
from psyche_p2p.api.doctor import examine_machine
from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import ExitCode, VersionError
from psyche_p2p.common.ids import RunId
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.coordinator.log_format import LOG_MAGIC
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.runs.infer import find_checkpoint
from psyche_p2p.wire import encode_frame
from tests.support.cli import shell
from tests.support.coordinator.world import identity
from tests.support.model.chat_model import write_chat_model

HOME = Path(".psyche-p2p")
OLDER = PROTOCOL_VERSION - 1
OLDER_CONFIG = f"psyche-p2p run config {OLDER}\nnot even JSON".encode()
RUN = Home(HOME).locate_run(RunId(hash_bytes(OLDER_CONFIG)))
MISMATCH = f"is for protocol version {OLDER}, this software speaks {PROTOCOL_VERSION}"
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
    "inspect blob 0123456789abcdef",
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
)


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's own directory and the working directory, with my-run and the default home."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    RUN.root.mkdir(parents=True)
    RUN.log.write_bytes(b"".join(map(encode_frame, (LOG_MAGIC, OLDER_CONFIG, b"genesis", b""))))
    Path("my-run/model").mkdir(parents=True)
    Path("my-run/run.toml").write_text(f"[run]\nprotocol_version = {OLDER}\nunknown_key = 1\n")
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
    (error,) = re.sub(r"(?m)^(creating .*|.* \.\.\. \d+ s)\n", "", said.err).splitlines()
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
@pytest.mark.parametrize("line", [*WITH_HOME, *WITH_RUN_DIRECTORY])
@pytest.mark.usefixtures("user")
def test_every_command_refuses(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert MISMATCH in read_refusal(line.replace("RUN", str(RUN.root)), capsys)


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
    ],
)
def test_python_api_refuses(call: Callable[[], object], user: Path) -> None:
    before = read_tree(user)
    with pytest.raises(VersionError, match=MISMATCH):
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
def test_old_home_does_not_keep_a_model_from_being_used(user: Path) -> None:
    write_chat_model(user / "chat")
    assert find_checkpoint("chat", home=user / HOME).folder == Path("chat")


@pytest.mark.usefixtures("user")
def test_a_damaged_version_in_a_log_is_left_for_the_peer_to_repair() -> None:
    damaged = RUN.log.read_bytes().replace(b"config %d" % OLDER, b"config %d" % (OLDER - 1))
    RUN.log.write_bytes(damaged)
    assert open_home(HOME).path == HOME

"""A run directory or a home of 0.1 to 0.3 is refused in one line with advice, and stays as it is.

One archive holds what psyche-p2p 0.1.0 left after `run create --lora-rank 4` and `start`, on the
model of `write_chat_model`. Its paths were moved to /home/ada. Keys, invitations, later events and
the larger files (tokens, blobs, the WAL, the merged model) are left out.

That of 0.2.0 has the same run, and of each home little but the logs. It adds a run of all
weights (full-run, full-home), and two of examples/plain_loop.py (finished, paused, script-home).

That of 0.3.0 has the same run, and a Trainer that Ctrl-C stopped (paused, script-home).
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

import psyche_p2p
from psyche_p2p.api.doctor import examine_machine
from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import ConfigError, ExitCode, VersionError
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import require_valid_changes
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.runs.infer import find_checkpoint
from tests.support.cli import shell
from tests.support.coordinator.world import identity
from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.paths import ROOT

HOME = Path(".psyche-p2p")
RUN = HOME / "runs" / "f0318aeefc764362"
OF_0_1 = f"of psyche-p2p 0.1 (protocol version 9, this software speaks {PROTOCOL_VERSION})"
OF_0_2 = f"of psyche-p2p 0.2 (protocol version 10, this software speaks {PROTOCOL_VERSION})"
OF_0_3 = f"of psyche-p2p 0.3 (protocol version 11, this software speaks {PROTOCOL_VERSION})"
MOVE = "move it aside, which gives this machine new keys: mv"
CREATE = "psyche-peer run create --from {} --data YOUR_DATA --lora-rank 4 --out new-run"
PEER = identity(1).peer_id
WITH_HOME = (
    "start my-run",
    "join",
    "join --unfollow",
    "join --follow --service",
    "witness",
    "start my-run --on pc2",
    "launch -m train",
    "launch --notebook",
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
    "start my-run --on pc2 --home other",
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
def release() -> str:
    """The release of `user`, unless a test has a parameter of this name."""
    return "0.1"


@pytest.fixture
def user(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's own directory and the working directory, with my-run and the default home."""
    archive = ROOT / "tests" / "support" / "cli" / f"release-{release}.tar.xz"
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    for options in tmp_path.rglob("options.json"):
        options.write_text(options.read_text().replace("/home/ada", str(tmp_path)))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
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


def test_the_line_has_the_commands_to_type(user: Path, capsys: pytest.CaptureFixture[str]) -> None:
    home = user / HOME
    assert read_refusal("start my-run", capsys) == (
        f"error: '{home}' is a state directory {OF_0_1}; {MOVE} {home} {home}-0.1; "
        f"then start a new run from its model: {CREATE.format(user / 'my-run' / 'adapter')}"
    )
    assert read_refusal("start my-run --home other", capsys) == (
        f"error: 'my-run' is a run directory {OF_0_1}; "
        f"start a new run from its model: {CREATE.format('my-run/adapter')}"
    )


@pytest.mark.slow
@pytest.mark.parametrize("line", [*WITH_HOME, *WITH_RUN_DIRECTORY])
@pytest.mark.parametrize(
    ("release", "origin"),
    [("0.1", OF_0_1), ("0.2", OF_0_2), ("0.3", OF_0_3)],
    ids=["0.1", "0.2", "0.3"],
)
@pytest.mark.usefixtures("user")
def test_every_command_refuses(line: str, origin: str, capsys: pytest.CaptureFixture[str]) -> None:
    (run,) = (HOME / "runs").iterdir()
    error = read_refusal(line.replace("RUN", str(run)), capsys)
    assert f"is a {'state directory' if line in WITH_HOME else 'run directory'} {origin}" in error
    assert error.endswith(CREATE.partition("{}")[2])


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
    with pytest.raises(VersionError, match=r"of psyche-p2p 0\.1 .* psyche-peer run create --from"):
        call()
    assert read_tree(user) == before


@pytest.mark.slow
def test_doctor_reports_the_home(user: Path) -> None:
    (found,) = (finding for finding in examine_machine(user / HOME) if finding.subject == "home")
    assert OF_0_1 in found.detail
    assert (found.remedy or "").startswith(MOVE)


@pytest.mark.slow
@pytest.mark.ci_cases("0.1", "0.3")
@pytest.mark.parametrize("release", ["0.1", "0.2", "0.3"])
def test_advice_makes_a_run_from_the_old_adapter(
    release: str, user: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (user / "my-run" / "base").symlink_to(write_chat_model(user / "chat"))
    write_rows(user / "YOUR_DATA" / "chats.jsonl", as_chats(make_pairs(200, "sum", "yes", "no")))
    _, move, create = read_refusal("start my-run", capsys).split("; ")
    subprocess.run(shlex.split(move.partition(": ")[2]), check=True)
    old = (user / "my-run", user / f"{HOME}-{release}")
    before = read_tree(*old)
    assert shell.run(*shlex.split(create.partition(": psyche-peer ")[2])) == ExitCode.OK
    assert load_run_config(Path("new-run/run.toml")).model.lora.rank == 4
    assert "the adapter is merged into its base model" in capsys.readouterr().err
    assert read_tree(*old) == before


@pytest.mark.slow
def test_old_home_does_not_keep_a_model_from_being_used(user: Path) -> None:
    (user / "my-run" / "base").symlink_to(write_chat_model(user / "chat"))
    assert find_checkpoint("my-run/adapter", home=user / HOME).folder == Path("my-run/adapter")
    assert find_checkpoint("chat", home=user / HOME).folder == Path("chat")


@pytest.mark.parametrize("release", ["0.2"])
def test_advice_fits_the_homes_last_run(user: Path, capsys: pytest.CaptureFixture[str]) -> None:
    error = read_refusal("join --home full-home", capsys)
    assert error.endswith(f"--from {user}/full-run/model --data YOUR_DATA --full --out new-run")
    error = read_refusal("join --home script-home", capsys)
    assert error.endswith(f"{OF_0_2}; {MOVE} {user}/script-home {user}/script-home-0.2")


def advise_home() -> str:
    with pytest.raises(VersionError) as raised:
        open_home(HOME)
    return raised.value.remedy


def test_a_home_is_not_moved_into_an_earlier_backup(user: Path) -> None:
    Path(f"{HOME}-0.1").mkdir()
    assert advise_home().startswith(f"{MOVE} {user / HOME} {user / HOME}-0.1-2; ")


def test_a_model_in_the_home_is_named_where_it_will_be_after_the_move(user: Path) -> None:
    moved = user / f"{HOME}-0.1" / RUN.relative_to(HOME)
    # A joiner has no run directory.
    (RUN / "options.json").write_text(json.dumps({"result_dir": None}))
    shutil.move("my-run/adapter", RUN)
    assert advise_home().endswith(CREATE.format(moved / "adapter"))
    # It resumed, and was killed.
    (RUN / "checkpoints" / "round-00000099").mkdir()
    os.utime(RUN / "adapter", (0, 0))
    os.utime(RUN / "checkpoints" / "round-00000099", (1, 1))
    assert advise_home().endswith(CREATE.format(moved / "checkpoints" / "round-00000099"))
    # A witness has no model.
    shutil.rmtree(RUN / "adapter")
    shutil.rmtree(RUN / "checkpoints")
    assert advise_home() == f"{MOVE} {user / HOME} {user / HOME}-0.1"


@pytest.mark.usefixtures("user")
def test_a_damaged_version_in_a_log_is_left_for_the_peer_to_mend() -> None:
    log = RUN / "log"
    log.write_bytes(log.read_bytes().replace(b"run config 9\n", b"run config 8\n", 1))
    assert open_home(HOME).path == HOME


@pytest.mark.parametrize(
    ("keys", "folders", "advice"),
    [
        (
            'name = "nano"',
            "checkpoint model",
            "psyche-peer run create nano --from model",
        ),
        ('name = "mine"', "model", "create YOUR_RUN_FILE --from model --out new-run"),
        ('name = "nano"', "checkpoint", "its initial model: .* --from checkpoint"),
        ('[model.pretrained]\nconfig = "{}"', "model", "--data YOUR_DATA --full --out new-run"),
        ("", "", "it holds no model"),
        ('[model]\narchitecture = "custom"', "model", "needs no run directory"),
    ],
)
def test_advice_fits_the_kind_of_run(
    keys: str, folders: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(f"[run]\nprotocol_version = 9\n{keys}\n")
    for name in folders.split():
        Path(name).mkdir()
    with pytest.raises(VersionError, match=advice):
        load_run_config(Path("run.toml"))


@pytest.mark.parametrize(("version", "release"), [(8, "before 0.1"), (9, "0.1"), (10, "0.2")])
def test_a_run_is_named_by_its_release(version: int, release: str, tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(f"[run]\nprotocol_version = {version}\n")
    with pytest.raises(VersionError, match=rf"psyche-p2p {release} \(protocol version {version},"):
        load_run_config(path)


@pytest.mark.slow
@pytest.mark.parametrize("resume", [False, True])
@pytest.mark.parametrize(("release", "output_dir"), [("0.2", "finished"), ("0.3", "paused")])
def test_launch_neither_resumes_nor_overwrites_an_old_training(
    output_dir: str, resume: bool, user: Path
) -> None:
    from psyche_p2p.script.checkpoints import choose_checkpoint  # imports transformers

    args = SimpleNamespace(output_dir=output_dir, save_strategy="steps", save_only_model=False)
    trainer = SimpleNamespace(args=args)
    before = read_tree(user)
    with pytest.raises(VersionError, match=r"_psyche-run' is .* 0\.3 .* another output_dir"):
        choose_checkpoint(trainer, None, resume=resume)
    assert read_tree(user) == before
    args.output_dir = "another"
    assert choose_checkpoint(trainer, None, resume=resume) is None


@pytest.mark.parametrize("release", ["0.3"])
def test_advice_for_a_script_has_no_run_create(
    user: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    error = read_refusal("run continue paused/_psyche-run --home other", capsys)
    assert f"{OF_0_3}; it holds a script's run, which only that release can resume" in error
    error = read_refusal("join --home script-home", capsys)
    assert error.endswith(f"{OF_0_3}; {MOVE} {user}/script-home {user}/script-home-0.3")


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("--exchange=weights", "use --local-sgd"),
        ("--own-data", "add the data to the host's dataset"),
        ("--serve", "copy it from the script's output directory"),
    ],
)
def test_removed_option_of_launch_names_its_replacement(
    option: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert shell.run("launch", option, "train.py") == ExitCode.USAGE
    (line,) = capsys.readouterr().err.splitlines()
    assert advice in line


@pytest.mark.usefixtures("user")
def test_removed_variable_is_not_silently_ignored(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PSYCHE_OPTIONS", "--listen 127.0.0.1")
    error = read_refusal("launch --dry-run -m train", capsys)
    assert "pass the options to `psyche-peer launch`" in error


@pytest.mark.parametrize("name", ["Optimizer", "Sampler"])
@pytest.mark.parametrize("statement", ["psyche_p2p.{}", "from psyche_p2p import {}"])
def test_removed_class_names_its_replacement(name: str, statement: str) -> None:
    with pytest.raises(ImportError, match=rf"{name} was removed.*psyche_p2p\.distribute"):
        exec(statement.format(name), {"psyche_p2p": psyche_p2p})


@pytest.mark.slow
def test_removed_argument_of_attach_names_its_replacement() -> None:
    attach: Callable[..., None] = psyche_p2p.attach
    with pytest.raises(TypeError, match="use local_sgd=True"):
        attach(None, exchange="weights")
    with pytest.raises(TypeError, match="add the data to its dataset"):
        attach(None, own_data=True)


@pytest.mark.parametrize(
    ("key", "advice"),
    [
        ("optimizer.max_local_steps", "rounds.max_batch_growth"),
        ("optimizer.max_mean_norm", "optimizer.max_grad_norm"),
        ("optimizer.tensor_decays", "optimizer.weight_decay"),
        ("model.frozen_hash", "psyche-peer launch"),
        ("script.gpus", "psyche-peer launch"),
    ],
)
def test_removed_key_names_its_replacement(key: str, advice: str, tmp_path: Path) -> None:
    expected = f"is not supported: .*{advice}"
    with pytest.raises(ConfigError, match=expected):
        require_valid_changes({key: 1})
    path = tmp_path / "mine.toml"
    path.write_text(f"{key} = 1\n")
    with pytest.raises(ConfigError, match=expected):
        load_run_config(path)


@pytest.mark.slow
def test_removed_dataset_names_its_replacement(
    user: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = write_chat_model(user / "chat")
    assert shell.run("eval", model, "--data", "builtin:stdlib") == ExitCode.DATA
    assert "builtin:stdlib was removed; use builtin:speeches" in capsys.readouterr().err

"""The CLI's entry point: its output and exit codes."""

import json
import os
import re
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import PeerId, public_key_from_peer_id
from psyche_p2p.config import load_run_config, parse_run_config, run_id, toml_lines
from tests.support.cli.shell import run
from tests.support.coordinator.world import make_config
from tests.support.paths import ROOT

CONFIGS = ROOT / "configs"


def peer(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run psyche-peer's entry point in this process."""
    with redirect_stdout(StringIO()) as stdout, redirect_stderr(StringIO()) as stderr:
        code = run(*arguments)
    return subprocess.CompletedProcess(arguments, code, stdout.getvalue(), stderr.getvalue())


def peer_process(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run psyche-peer's entry point in a new process."""
    code = "from psyche_p2p.cli.main import main; main()"
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def refused(*arguments: str | Path) -> tuple[ExitCode, str]:
    """Return the exit code and the one-line error, asserting that standard output is empty."""
    result = peer(*arguments)
    (line,) = result.stderr.splitlines()
    assert result.stdout == ""
    return ExitCode(result.returncode), line


def test_exit_skips_the_final_garbage_collection() -> None:
    code = (
        "import gc, os, weakref; from psyche_p2p.cli.main import main; gc.set_threshold(0);"
        "watched = weakref.ref(type('InACycle', (), {}), lambda _, end=os._exit: end(99));"
        "main(['--version'])"
    )
    subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)


@pytest.mark.slow
def test_keys_new_and_show_print_the_same_peer_id(tmp_path: Path) -> None:
    path = tmp_path / "peer.key"
    made = peer_process("inspect", "key", "--new", path)
    assert (made.returncode, made.stderr) == (0, "")
    public_key_from_peer_id(PeerId(made.stdout.strip()))
    assert made.stdout == made.stdout.strip() + "\n"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert peer("inspect", "key", path).stdout == made.stdout


def test_bad_keys_are_one_line_and_exit_code_4(tmp_path: Path) -> None:
    path = tmp_path / "peer.key"
    assert refused("inspect", "key", path)[0] is ExitCode.IDENTITY
    peer("inspect", "key", "--new", path)
    path.chmod(0o644)
    code, line = refused("inspect", "key", path)
    assert code is ExitCode.IDENTITY
    assert line.endswith(f"can be read by others (mode 0644); close it with: chmod 600 {path}")
    path.chmod(0o600)
    path.write_bytes(path.read_bytes()[:-1])
    assert "cut short: 67 of 68 bytes" in refused("inspect", "key", path)[1]


def test_a_key_is_never_overwritten_and_never_half_written(tmp_path: Path) -> None:
    path = tmp_path / "peer.key"
    peer("inspect", "key", "--new", path)
    before = path.read_bytes()
    assert refused("inspect", "key", "--new", path)[0] is ExitCode.STORAGE
    assert path.read_bytes() == before
    assert refused("inspect", "key", "--new", path / "peer.key")[0] is ExitCode.STORAGE
    assert [entry.name for entry in tmp_path.iterdir()] == ["peer.key"]


def test_a_read_only_folder_is_one_line_and_exit_code_5(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    if os.access(tmp_path, os.W_OK):
        pytest.skip("this user may write anywhere")
    code, line = refused("inspect", "key", "--new", tmp_path / "peer.key")
    assert code is ExitCode.STORAGE
    assert "Permission denied; choose a writable directory" in line


@pytest.mark.skipif(not Path("/proc").is_dir(), reason="needs a file system that refuses files")
def test_a_folder_that_takes_no_files_is_one_line_and_exit_code_5() -> None:
    code, line = refused("inspect", "key", "--new", "/proc/peer.key")
    assert code is ExitCode.STORAGE
    assert "cannot write '/proc/peer.key'" in line


def test_inspect_run_prints_the_id_first(tmp_path: Path) -> None:
    path, config = tmp_path / "run.toml", make_config()
    path.write_text("\n".join(toml_lines(config)))
    assert peer("inspect", "run", path).stdout.startswith(f"# run id {run_id(config).hex()}\n")


def test_run_show_output_loads_as_the_same_run() -> None:
    shown = peer("inspect", "run", CONFIGS / "nano.toml").stdout
    assert shown.startswith("# a template")
    written, original = (
        parse_run_config(text.encode(), "shown")
        for text in (shown, (CONFIGS / "nano.toml").read_text())
    )
    assert written == original
    assert "overlap = true  # default" in shown
    assert "hidden_size = 128\n" in shown


def test_run_show_as_json_agrees_with_the_file() -> None:
    shown = json.loads(peer("inspect", "run", CONFIGS / "small.toml", "--json").stdout)
    original = load_run_config(CONFIGS / "small.toml").model_dump(mode="json")
    assert shown["config"] == original
    assert shown["run_id"] is None


def test_validate_lists_every_mistake(tmp_path: Path) -> None:
    text = (CONFIGS / "nano.toml").read_text()
    path = tmp_path / "bad.toml"
    path.write_text(text.replace("max_tier = 2", "max_tier = -1").replace("1.2e-2", "nan"))
    result = peer("inspect", "run", path)
    assert result.returncode == ExitCode.CONFIG
    assert result.stderr.splitlines() == [
        f"error: {path}: model.max_tier = -1: must be at least 0",
        f"error: {path}: schedule.learning_rate = NaN: must be a finite number",
    ]
    code, line = refused("start", path)
    assert code is ExitCode.CONFIG
    assert line.endswith("must be at least 0; 1 more: see psyche-peer inspect run FILE")


@pytest.mark.slow
def test_an_upload_without_a_login_is_refused_before_anything_is_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.delenv("HF_TOKEN", raising=False)
    place = ("--home", tmp_path, "--run-file", CONFIGS / "nano.toml")
    result = peer_process("start", *place, "--upload", "me/model")  # HF_HOME is read on import
    (line,) = result.stderr.splitlines()
    assert (result.returncode, result.stdout) == (ExitCode.CONFIG, "")
    assert line.endswith("run `hf auth login`, or set HF_TOKEN")


def test_wrong_usage_is_exit_code_2() -> None:
    result = peer("inspect", "key", "one", "two")
    assert result.returncode == ExitCode.USAGE
    assert "unexpected extra argument" in result.stderr
    assert peer("nonsense").returncode == ExitCode.USAGE


@pytest.mark.slow
def test_help_of_every_command_has_an_example() -> None:
    def walk(command: click.Command, path: tuple[str, ...]) -> list[tuple[str, ...]]:
        if not isinstance(command, click.Group):
            return [path]
        context = click.Context(command)
        paths = [path]
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            paths += walk(inner, (*path, name))
        return paths

    commands = walk(cli, ())
    assert len(commands) >= 8
    without = [path for path in commands if "Example" not in _help(cli, path)]
    assert without == []


def test_every_visible_option_has_a_help_text() -> None:
    """The reference documentation is generated from these."""
    pending: list[click.Command] = [cli]
    missing = []
    while pending:
        command = pending.pop()
        options = [param for param in command.params if isinstance(param, click.Option)]
        missing += [(command.name, o.name) for o in options if not (o.help or o.hidden)]
        if isinstance(command, click.Group):
            context = click.Context(command)
            children = (command.get_command(context, n) for n in command.list_commands(context))
            pending += filter(None, children)
    assert missing == []


def _help(root: click.Command, path: tuple[str, ...]) -> str:
    return CliRunner().invoke(root, [*path, "--help"]).output


@pytest.mark.slow
def test_help_does_not_import_torch() -> None:
    code = (
        "import sys; from psyche_p2p.cli.main import main\n"
        "try: main(['inspect', 'key', '--help'])\n"
        "finally: print([name for name in ('torch', 'hivemind', 'grpc') if name in sys.modules])"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout.splitlines()[-1] == "[]"


@pytest.mark.slow
def test_command_that_has_imported_torchs_compiler_exits_silently() -> None:
    """With a CUDA build of torch, that imports triton, which reports leaks at the exit."""
    code = "import gc, torch._dynamo; gc.freeze(); from psyche_p2p.cli.main import main; main()"
    command = [sys.executable, "-c", code, "--version"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stderr == ""


def list_paths(command: click.Command | None, path: str = "") -> Iterator[str]:
    """Yield the words that name a command, and those of each command below it."""
    yield path
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from list_paths(command.get_command(context, name), f"{path} {name}".strip())


@pytest.mark.slow
def test_only_commands_that_need_a_model_import_torch_for_their_help() -> None:
    need_a_model = (
        "checkpoint",
        "data score",
        "distill",
        "eval",
        "generate",
        "inspect audit",
        "inspect model",
        "run continue",
        "verify",
    )
    paths = [path for path in list_paths(cli) if not path.startswith(need_a_model)]
    code = (
        "import sys; from psyche_p2p.cli.main import cli\n"
        "for path in sys.argv[1:]:\n"
        "    cli([*path.split(), '--help'], standalone_mode=False)\n"
        "    assert 'torch' not in sys.modules, path\n"
    )
    subprocess.run([sys.executable, "-c", code, *paths], stdout=subprocess.DEVNULL, check=True)


def list_commands(command: click.Command | None) -> list[click.Command | None]:
    if not isinstance(command, click.Group):
        return [command]
    context = click.Context(command)
    children = (command.get_command(context, name) for name in command.list_commands(context))
    return [leaf for child in children for leaf in list_commands(child)]


@pytest.mark.slow
def test_there_are_at_most_31_commands_and_help_leads_with_the_common_ones() -> None:
    assert len(list_commands(cli)) <= 31
    common = peer("--help").stdout.split("Commands:\n")[1].split("More commands:")[0]
    names = re.findall(r"^  (\w+)", common, re.MULTILINE)
    assert names == ["run", "start", "join", "generate", "eval", "verify", "dashboard", "doctor"]
    assert peer("start", "--help").stdout.split("Options:\n")[1].startswith("  --device")

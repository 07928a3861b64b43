"""The tools: launchers that are all alike, and their environment, made once by one of many."""

import importlib.util
import multiprocessing
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

TOOLS = ROOT / "tools"
sys.path.insert(0, str(TOOLS))
import _environment  # noqa: E402
from _environment import Environment, SetupError  # noqa: E402


def test_every_launcher_is_known_and_like_the_others() -> None:
    launchers = [path for path in TOOLS.iterdir() if path.is_file() and path.name[0] != "_"]
    assert sorted(path.name for path in launchers) == sorted(_environment.TOOLS)
    for path in launchers:
        first, docstring, code = path.read_text().split('"""')
        assert (first, docstring[-1]) == ("#!/usr/bin/env python3\n", "\n")
        assert code == "\n\nfrom _environment import launch\n\nlaunch(__file__)\n"
        assert path.stat().st_mode & 0o111, "it can be executed"


@pytest.mark.parametrize("name", _environment.TOOLS)
def test_the_program_of_every_launcher_is_there(name: str) -> None:
    _, script, *words = _environment.TOOLS[name]
    assert Path(script).is_file()
    if words:
        assert importlib.util.find_spec(words[0]) is not None


def test_launchers_accept_the_python_of_the_package() -> None:
    version = (ROOT / ".python-version").read_text()
    assert tuple(map(int, version.split("."))) == _environment.OLDEST_PYTHON


def project(folder: Path) -> Path:
    (folder / "constraints.txt").write_text("torch==1\n")
    (folder / "requirements.txt").touch()
    (folder / "setup.cfg").write_text("[options]\n")
    return folder


def counting_install(environment: Environment, profile: str) -> None:
    """Stands for minutes of pip: leaves one line for every time it was done."""
    environment.folder.mkdir(exist_ok=True)
    with (environment.root / "installs").open("a") as file:
        file.write(f"{profile}\n")


def installs(root: Path) -> list[str]:
    path = root / "installs"
    return path.read_text().split() if path.exists() else []


def ensure(root: Path, profile: str) -> None:
    Environment(root, counting_install).ensure(profile)


def test_a_profile_is_installed_once(tmp_path: Path) -> None:
    root = project(tmp_path)
    for profile in ("run", "run", "dev", "run", "dev"):
        ensure(root, profile)
    assert installs(root) == ["run", "dev"]


def test_what_a_developer_has_serves_a_user(tmp_path: Path) -> None:
    root = project(tmp_path)
    ensure(root, "dev")
    ensure(root, "run")
    assert installs(root) == ["dev"]


@pytest.mark.parametrize("name", ["constraints.txt", "requirements.txt", "setup.cfg"])
def test_a_changed_lock_updates_it_in_place(tmp_path: Path, name: str) -> None:
    root = project(tmp_path)
    ensure(root, "run")
    (root / ".venv" / "torch").touch()
    (root / name).write_text("changed\n")
    ensure(root, "run")
    assert installs(root) == ["run", "run"]
    assert (root / ".venv" / "torch").exists()


def test_another_torch_index_makes_it_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = project(tmp_path)
    ensure(root, "run")
    (root / ".venv" / "torch").touch()
    monkeypatch.setenv("PSYCHE_TORCH_INDEX", "https://example.org/cu130")
    ensure(root, "run")
    assert not (root / ".venv" / "torch").exists()
    assert installs(root) == ["run", "run"]
    monkeypatch.delenv("PSYCHE_TORCH_INDEX")
    ensure(root, "run")
    assert installs(root) == ["run", "run"], "it stays there in a new terminal"
    (root / "setup.cfg").write_text("changed\n")
    assert Environment(root, counting_install).torch_index == "https://example.org/cu130"


def test_an_interrupted_making_is_made_again(tmp_path: Path) -> None:
    root = project(tmp_path)

    def interrupted(environment: Environment, profile: str) -> None:
        counting_install(environment, profile)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Environment(root, interrupted).ensure("run")
    ensure(root, "run")
    assert installs(root) == ["run", "run"]


@pytest.mark.parametrize("content", ["", "{", "[]", '{"inputs": 3}'])
def test_a_damaged_stamp_makes_it_again(tmp_path: Path, content: str) -> None:
    root = project(tmp_path)
    ensure(root, "run")
    (root / ".venv" / ".installed").write_text(content)
    ensure(root, "run")
    assert installs(root) == ["run", "run"]


@pytest.mark.slow
def test_many_that_start_at_once_install_once(tmp_path: Path) -> None:
    root = project(tmp_path)
    context = multiprocessing.get_context("spawn")
    starters = [context.Process(target=ensure, args=(root, "run")) for _ in range(8)]
    for starter in starters:
        starter.start()
    for starter in starters:
        starter.join()
    assert [starter.exitcode for starter in starters] == [0] * 8
    assert installs(root) == ["run"]


def test_a_failing_command_is_one_line_with_its_remedy() -> None:
    script = "import sys; print('noise'); print('ERROR: no space', file=sys.stderr); sys.exit(1)"
    with pytest.raises(SetupError, match=r"ERROR: no space; free some$"):
        _environment._run([sys.executable, "-c", script], "free some")


def test_a_missing_compiler_is_named_with_the_command_that_installs_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shutil, "which", lambda _name: None)
    monkeypatch.setattr("platform.system", lambda: "Linux")
    expected = "no C compiler; install one with: sudo apt-get install build-essential"
    assert _environment._missing_for_observer() == expected


def test_missing_headers_are_named_with_the_command_that_installs_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("platform.system", lambda: "Linux")
    monkeypatch.setattr(_environment, "_OBSERVER_NEEDS", "#include <no/such/header.h>\n")
    assert "libgmp-dev python3-dev" in _environment._missing_for_observer()


CPU, DEFAULT, OWN = _environment._CPU_INDEX, "default", "https://example.org/cu130"


@pytest.mark.parametrize(
    ("machine", "tried"),
    [
        ("no GPU", [CPU]),
        ("no GPU, CPU index unreachable", [CPU, DEFAULT]),
        ("no GPU, pip mirror", [DEFAULT]),
        ("GPU", [DEFAULT]),
        ("no GPU, named index", [OWN]),
    ],
)
def test_torch_index_suits_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: str, tried: list[str]
) -> None:
    indexes = []

    def pip(_: Environment, _what: str, arguments: list[str]) -> None:
        indexes.append(arguments[2] if "--index-url" in arguments else DEFAULT)
        if indexes == [CPU] and "unreachable" in machine:
            raise SetupError("no route")

    monkeypatch.setenv("PSYCHE_TORCH_INDEX", OWN if "named" in machine else "")
    monkeypatch.setattr(_environment, "_pip", pip)
    monkeypatch.setattr(_environment, "_has_gpu", lambda: machine == "GPU")
    monkeypatch.setattr(_environment, "_has_own_package_source", lambda _: "mirror" in machine)
    _environment._install_torch(Environment(project(tmp_path), counting_install))
    assert indexes == tried


def test_amd_gpu_gets_the_index_of_the_rocm_build(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PSYCHE_TORCH_INDEX", "")
    monkeypatch.setattr(_environment, "_AMD_DEVICE", tmp_path)
    for name in ("_pip", "_has_gpu", "_has_own_package_source"):
        monkeypatch.setattr(_environment, name, lambda *_: False)
    _environment._install_torch(Environment(project(tmp_path), counting_install))
    assert "PSYCHE_TORCH_INDEX=https://download.pytorch.org/whl/rocm" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("obstacle", "tried"),
    [
        ("", ["[dev]", "/constraints.txt"]),
        ("no C compiler", ["[dev]"]),
        ("the build failed", ["[dev]", "/constraints.txt"]),
    ],
)
def test_development_tools_are_installed_with_the_observer_if_possible(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    obstacle: str,
    tried: list[str],
) -> None:
    extras = []

    def pip(_: Environment, _what: str, arguments: list[str]) -> None:
        extras.append(arguments[-1].removeprefix(str(tmp_path)))
        if obstacle and "constraints" in extras[-1]:
            raise SetupError(obstacle)

    missing = obstacle if obstacle == "no C compiler" else ""
    monkeypatch.setattr(_environment, "_pip", pip)
    monkeypatch.setattr(_environment, "_missing_for_observer", lambda: missing)
    _environment._install_for_development(Environment(project(tmp_path), counting_install))
    assert extras == tried
    assert capsys.readouterr().err.rpartition(":")[2].strip() == obstacle


def test_pip_gets_the_users_settings_and_compiles_no_bytecode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = Environment(project(tmp_path), counting_install)
    environment.python.parent.mkdir(parents=True)
    environment.python.write_text('#!/bin/sh\necho "$PIP_INDEX_URL $PIP_COMPILE" > "$0.seen"\n')
    environment.python.chmod(0o755)
    monkeypatch.setenv("PIP_INDEX_URL", OWN)
    _environment._pip(environment, "torch", ["torch"])
    assert environment.python.with_suffix(".seen").read_text().split() == [OWN, "false"]


def test_bytecode_is_compiled_even_if_the_shell_disables_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    environment = Environment(project(tmp_path), counting_install)
    environment.python.parent.mkdir(parents=True)
    environment.python.symlink_to(sys.executable)
    packages = environment.folder / "lib"
    packages.mkdir()
    (packages / "imported.py").touch()
    (packages / "unused.py").touch()
    script = tmp_path / "tools" / "_precompile.py"
    script.parent.mkdir()
    script.write_text(f"import sys; sys.path.append({str(packages)!r}); import imported, broken")
    _environment._compile_bytecode(environment)
    assert [path.name.partition(".")[0] for path in packages.rglob("*.pyc")] == ["imported"]


def test_tools_cache_bytecode_even_if_the_shell_disables_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    monkeypatch.setenv("PYTHONPATH", "")  # the launcher changes it, and this restores it
    monkeypatch.setattr(Environment, "ensure", lambda *_: Path(sys.executable))
    monkeypatch.setattr(os, "execv", lambda *_: sys.exit())
    with pytest.raises(SystemExit):
        _environment.launch("localnet")
    assert "PYTHONDONTWRITEBYTECODE" not in os.environ

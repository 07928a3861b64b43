"""`psyche-peer launch` runs a script as `python` would, and leaves nothing behind."""

from __future__ import annotations

import signal
import socket
import sys
import venv
from collections.abc import Iterator
from pathlib import Path
from random import Random

import psutil
import pytest
from lab.scripts.machines import LAUNCHER_OPTIONS, PATIENCE_S, Machines, Script, open_machines

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.launch.launcher.codes import Code, format_code
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from tests.support.launch.launcher import make_environment


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with open_machines(tmp_path) as opened:
        yield opened


def launch(machines: Machines, folder: Path, text: str, *arguments: str) -> Script:
    (path := folder / "train.py").write_text(text)
    return machines.launch("host", path, *arguments)


def test_script_gets_its_arguments_path_and_exit_code(machines: Machines, tmp_path: Path) -> None:
    (tmp_path / "trainer.py").write_text("NAME = 'beside the script'")
    text = (
        "import sys, trainer\n"
        "print(__name__, sys.argv[1:], trainer.NAME)\n"
        "print({'torch', 'transformers', 'numpy', 'click'} & set(sys.modules))\n"
        "sys.exit(7)"
    )
    script = launch(machines, tmp_path, text, "--join", "x", "-m", "--help")
    assert script.process.wait(PATIENCE_S) == 7
    lines = [line for line in script.output.splitlines() if not line.startswith("psyche: ")]
    assert lines == ["__main__ ['--join', 'x', '-m', '--help'] beside the script", "set()"]


def test_script_with_a_relative_path_has_an_absolute_file(
    machines: Machines, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text("print('file:', __file__)")
    script = machines.launch("host", "../train.py")
    script.finish()
    assert script.read("file: (.*)") == str(script.folder / ".." / "train.py")


def test_worker_publishes_nothing(machines: Machines, tmp_path: Path) -> None:
    """The hub is offline, so any push would fail. The script ends before it needs a host."""
    (path := tmp_path / "train.py").write_text(
        "from tests.support.launch.habits.scripts import hub\nhub().log({'loss': 1.0})"
    )
    nowhere = (parse_multiaddr("/ip4/127.0.0.1/tcp/1"),)
    code = Code(Identity.generate(Random(0)).peer_id, bytes(16), nowhere)
    worker = machines.launch("worker", "--join", format_code(code), path)
    worker.read("the host does not answer at 127.0.0.1 port 1; waiting for it")
    worker.finish()
    worker.read("only the host pushes to the hub")
    assert not list(worker.folder.rglob("*tfevents*"))
    assert (worker.folder / "copy" / "model.safetensors").exists()


def test_script_without_seeds_draws_alike_everywhere(machines: Machines, tmp_path: Path) -> None:
    (path := tmp_path / "train.py").write_text(
        "import random, numpy, torch\n"
        "print('drawn', hash('a'), random.random(), numpy.random.rand(), torch.rand(1).item())"
    )
    scripts = (
        machines.launch("a", path),
        machines.launch("b", path),
        machines.launch("c", "--seed", 7, path),
    )
    first, second, other = (set(script.read("drawn (.*)\n").split()) for script in scripts)
    assert first == second
    assert not first & other
    scripts[2].read("from the seed 7")


@pytest.mark.ci_cases("pass")
@pytest.mark.parametrize(
    "text", ["pass", "raise SystemExit", "import os; os.execvp('true', ['true'])"]
)
def test_script_without_a_trainer_is_told_so(machines: Machines, tmp_path: Path, text: str) -> None:
    script = launch(machines, tmp_path, text)
    script.finish()
    assert script.output.count("did not run a Trainer") == 1


def test_traceback_is_the_scripts_own(machines: Machines, tmp_path: Path) -> None:
    script = launch(machines, tmp_path, "def fail():\n    1 / 0\nfail()")
    assert script.process.wait(PATIENCE_S) == 1
    direct = machines.run("direct", tmp_path / "train.py")
    assert direct.process.wait(PATIENCE_S) == 1
    lines = [line for line in script.output.splitlines() if not line.startswith("psyche: ")]
    assert lines == direct.output.splitlines()


def test_ctrl_c_in_training_shows_only_the_scripts_line(machines: Machines, tmp_path: Path) -> None:
    text = (
        "from psyche_p2p.launch.script.channel import find_session\n"
        "def forward():\n    raise KeyboardInterrupt\n"
        "find_session().trainings = 1\nforward()"
    )
    script = launch(machines, tmp_path, text)
    assert script.process.wait(PATIENCE_S) == -signal.SIGINT
    (frame,) = (line for line in script.output.splitlines() if "File" in line)
    assert 'train.py", line 5' in frame


@pytest.mark.parametrize(
    "words",
    [("missing.py",), ("--python", "/bin/true", __file__), ("--join", "psyche:x", __file__)],
)
def test_bad_command_gives_one_line(machines: Machines, words: tuple[str, ...]) -> None:
    script = machines.launch("host", *words)
    assert script.process.wait(PATIENCE_S) == ExitCode.CONFIG
    assert script.output.startswith("error: ")
    assert script.output.count("\n") == 1


def test_killed_launcher_leaves_no_process(machines: Machines, tmp_path: Path) -> None:
    script = launch(machines, tmp_path, "import time; print('loads', flush=True); time.sleep(600)")
    script.read("loads")
    children = psutil.Process(script.process.pid).children(recursive=True)
    assert len(children) >= 2
    script.process.kill()
    _, alive = psutil.wait_procs(children, timeout=60)
    assert [child for child in alive if child.status() != psutil.STATUS_ZOMBIE] == []


def test_host_without_a_network_runs_unless_it_must_wait(machines: Machines) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        words = ("--listen", f"127.0.0.1:{other.getsockname()[1]}", "-m", "this")
        script = machines.launch("host", *words)
        script.finish()
        script.read("(?s)no worker can join.*is already in use.*The Zen of Python")
        waiting = machines.launch("host", "--machines", 2, *words)
        assert waiting.process.wait(PATIENCE_S) == ExitCode.RESOURCES


def test_advice_keeps_the_path_of_a_command_that_the_shell_would_not_find(
    machines: Machines, tmp_path: Path
) -> None:
    (path := tmp_path / "t.py").write_text("import os; print(os.environ['PSYCHE_RESUME_COMMAND'])")
    program = tmp_path / "psyche-peer"
    program.symlink_to(Path(sys.executable).with_name(program.name))
    host = machines.run("host", program, "launch", *LAUNCHER_OPTIONS, path)
    host.read(f"{program} launch --resume ")


def test_advice_repeats_the_command_but_no_secret(machines: Machines, tmp_path: Path) -> None:
    (path := tmp_path / "t.py").write_text("import os; print(os.environ['PSYCHE_RESUME_COMMAND'])")
    plain = machines.launch("a", "--seed", 3, "--bits", 4, "--no-upnp", path, "x y")
    plain.read(f"--join psyche:launch.* --seed 3 {path} 'x y'")
    plain.read(f"launch --resume .*--bits 4 --seed 3 .*--no-upnp --home home {path} 'x y'")
    private = machines.launch("b", path, "--hub_token", "hunter2")
    private.finish()
    assert "hunter2" not in private.output


def test_active_environment_gets_this_package_and_nothing_else(
    machines: Machines, tmp_path: Path
) -> None:
    venv.create(active := tmp_path / "active", symlinks=True)
    (tmp_path / "train.py").write_text(
        "import importlib.util, psyche_p2p, sys\n"
        "print('in', sys.prefix, importlib.util.find_spec('click'), flush=True)\n"
        "psyche_p2p.train"
    )
    line = f". {active}/bin/activate; psyche-peer launch --home h --listen 127.0.0.1 "
    machines.shell("host", f"{line} -m this").read(f"the script runs in (?!{active})")
    make_environment(active, "2.4")
    script = machines.shell("host", f"{line} ../train.py")
    script.read(rf"the script runs in {active}/bin/python \(Python .*, torch 2.4\)")
    script.read(f"in {active} None")
    script.read("ImportError: psyche_p2p.train needs the environment in which")

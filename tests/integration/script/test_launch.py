"""`psyche-peer launch` runs a script as `python` would, and leaves nothing behind."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from random import Random

import psutil
import pytest
from lab.scripts.machines import PATIENCE_S, Machines, Script, open_machines

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import RunId
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.libp2p.multiaddr import require_peer_address
from psyche_p2p.node.joining.invite_code import format_invite_code, make_invite_code

_LOOP = """
import os, sys, time, torch
from torch import nn
import psyche_p2p

layers = 560 if sys.argv[1:] else 1
model = nn.Sequential(nn.BatchNorm1d(1), *(nn.Linear(1, 1) for _ in range(layers)))
sampler = psyche_p2p.Sampler(range(64), 4)
optimizer = psyche_p2p.Optimizer(model, torch.optim.AdamW(model.parameters()), sampler, steps=16)
scaler = torch.amp.GradScaler("cpu", init_scale=2.0)
for rows in sampler:
    overflow = float("inf") if optimizer.steps_done == 1 else 1.0
    scaler.scale(overflow * model(torch.rand(len(rows) + 1, 1)).sum()).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if optimizer.steps_done == 3:
        is_finite = bool(model(torch.rand(2, 1)).isfinite().all())
        print("finite:", is_finite, scaler.get_scale(), flush=True)
        while not os.path.exists("go"):
            time.sleep(0.1)
        raise KeyError("the script's own")
"""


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


def test_only_a_host_serves(machines: Machines) -> None:
    machines.launch("guest", "--join", "CODE", "--serve", __file__).read("--serve is for the host")


def test_guest_publishes_nothing(machines: Machines, tmp_path: Path) -> None:
    """The hub is offline, so any push would fail. The script ends before it needs a host."""
    (path := tmp_path / "train.py").write_text(
        "from tests.support.habits.scripts import hub\nhub().log({'loss': 1.0})"
    )
    host = Identity.generate(Random(0)).peer_id
    address = require_peer_address(f"/ip4/127.0.0.1/tcp/1/p2p/{host}")
    code = make_invite_code(RunId(bytes(32)), (address,), None)
    assert code is not None
    guest = machines.launch("guest", "--join", format_invite_code(code), path)
    guest.finish()
    guest.read("only the host pushes to the hub")
    assert not list(guest.folder.rglob("*tfevents*"))
    assert (guest.folder / "copy" / "model.safetensors").exists()


def test_command_for_a_successor_has_the_seed_and_no_invite_code(
    machines: Machines, tmp_path: Path
) -> None:
    (path := tmp_path / "train.py").write_text(
        "import os; print([os.environ['PSYCHE_HOST_COMMAND']])"
    )
    plain = machines.launch("a", "--seed", 3, "--machines", 2, path, "x")
    plain.read(f"psyche-peer launch --name a --seed 3 {path} x")
    machines.launch("b", path, "psyche:11:secret").read(r"\[''\]")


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
    assert script.output.count("has trained no Trainer") == 1


def test_traceback_is_the_scripts_own(machines: Machines, tmp_path: Path) -> None:
    script = launch(machines, tmp_path, "def fail():\n    1 / 0\nfail()")
    assert script.process.wait(PATIENCE_S) == 1
    direct = machines.run("direct", tmp_path / "train.py")
    assert direct.process.wait(PATIENCE_S) == 1
    assert script.output.splitlines()[1:] == direct.output.splitlines()  # after the seed


def test_ctrl_c_of_a_peer_shows_only_the_scripts_line(machines: Machines, tmp_path: Path) -> None:
    text = (
        "from psyche_p2p.script.environment import became_peer\n"
        "def forward():\n    raise KeyboardInterrupt\n"
        "became_peer.set()\nforward()"
    )
    script = launch(machines, tmp_path, text)
    assert script.process.wait(PATIENCE_S) == -signal.SIGINT
    (frame,) = (line for line in script.output.splitlines() if "File" in line)
    assert 'train.py", line 5' in frame


@pytest.mark.parametrize("words", [("missing.py",), ("--join", "psyche:x", __file__)])
def test_bad_command_gives_one_line(machines: Machines, words: tuple[str, ...]) -> None:
    script = machines.launch("host", *words)
    assert script.process.wait(PATIENCE_S) == ExitCode.CONFIG
    assert script.output.startswith("error: ")
    assert script.output.count("\n") == 1


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("is_killed", [False, True])
def test_script_that_dies_in_training_leaves_no_process(
    machines: Machines, tmp_path: Path, is_killed: bool
) -> None:
    """On the way it skips a gradient that overflowed. One of the two trains 1,122 tensors."""
    script = launch(machines, tmp_path, _LOOP, *(["deep"] if is_killed else []))
    assert script.read("finite: (.*)") == "True 1.0"
    script.read("training changes 3 buffers, such as 0.running_mean")
    children = psutil.Process(script.process.pid).children(recursive=True)
    assert len(children) >= 2
    node = next(child for child in children if child.name().lower().startswith("python"))
    assert "PYTHONHASHSEED" not in node.environ()
    if is_killed:
        script.process.kill()
    else:
        (script.folder / "go").touch()
        assert script.process.wait(PATIENCE_S) == 1
        script.read('KeyError: "the script\'s own"')
    _, alive = psutil.wait_procs(children, timeout=60)
    assert [child for child in alive if child.status() != psutil.STATUS_ZOMBIE] == []

"""Scripts and stories of `--on` that several tiers of tests share."""

from __future__ import annotations

import shlex
import shutil
from importlib.util import find_spec
from pathlib import Path

from lab.scripts.machines import Script

from tests.support.launch.scripts import SFT, Recipes
from tests.support.ssh import Computer, Network

GONE_S = 90.0
"""The promised time until nothing runs on a machine that has lost its host."""
_TOY = """
import json, os, sys, time
from pathlib import Path

Path("seen.log").write_text(json.dumps({"arguments": sys.argv[2:], "variables": dict(os.environ)}))
if Path("~/is-broken").expanduser().exists():
    raise ZeroDivisionError("only on this machine")
import torch
import psyche_p2p

inputs = torch.tensor(json.loads(Path("data/rows.json").read_text())).unsqueeze(1)
model = torch.nn.Linear(1, 1)
adamw = torch.optim.AdamW(model.parameters(), lr=float(sys.argv[1]))

def compute_loss(rows):
    time.sleep(0.04 * len(rows))
    if Path("notes.txt").exists():
        torch.save(os.getpid(), "checkpoint.pt")
        with open("notes.txt", "a") as notes:
            print(os.getpid(), file=notes)
    return (model(rows) - rows).square().mean()

loss_fn = psyche_p2p.distribute(model, compute_loss)
while not Path("~/is-enough").expanduser().exists():
    print("a batch at", time.time(), flush=True)
    loss_fn(inputs[torch.randint(len(inputs), (16,))]).backward()
    adamw.step()
    adamw.zero_grad()
Path(__file__).resolve().with_name(f"result-{os.getpid()}.log").write_text(str(model.weight.item()))
"""


def write_toy(project: Path) -> None:
    """Write `toy.py RATE`, a loop with local data that trains until `end_toy`."""
    (project / "toy.py").write_text(_TOY)
    (project / "data").mkdir()
    (project / "data" / "rows.json").write_text(str([row / 16_000 for row in range(16_000)]))


def end_toy(network: Network, script: Script, *workers: Computer) -> None:
    """Have the host stop early, and check that only it has a result, and that all are gone."""
    (network.host.home / "is-enough").touch()
    script.finish()
    assert len(list(network.project.glob("result-*.log"))) == 1
    for worker in workers:
        assert not list(worker.work.glob("result-*"))
        assert worker.list_commands() == []


def play_sft(network: Network, *devices: str) -> str:
    """Train TRL's script with a local model and data on three machines, and return the output."""
    workers = [network.add("pc2"), network.add("pc3", is_on_path=False)]
    trl = find_spec("trl")
    assert trl is not None
    shutil.copy(Path(trl.origin or "").with_name("scripts") / "sft.py", network.project)
    arguments = shlex.join(Recipes(network.project).list_arguments("sft", slice(0, 315), SFT))
    names = ("pc2", "root@pc3", *devices)
    machines = " ".join(f"--on {name}" for name in names)
    count = 1 + len(names)
    # A tiny model's run would be over before a worker has joined.
    script = network.type(f"psyche-peer launch {machines} --machines {count} sft.py {arguments}")
    script.finish()
    assert script.output.count("has finished training") == len(names)
    weights = "out/adapter_model.safetensors"
    for worker in workers:
        assert (worker.work / weights).read_bytes() == (network.project / weights).read_bytes()
        assert worker.list_commands() == []
    return script.output

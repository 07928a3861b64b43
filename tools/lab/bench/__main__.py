"""`tools/bench`: each benchmark is a module of this package with a click command `bench`."""

from __future__ import annotations

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.exit_codes import run_command

BENCHMARKS = {
    "audits": "The distances of audits, the rounds until an ejection, and the harm of attacks.",
    "chats": "CPU time to prepare chats, against datasets.map, and their padding.",
    "competitors": "Four real peers against torchft and hivemind, with slow links and a kill.",
    "community": "Sixteen unequal virtual peers on home connections, against fewer machines.",
    "curve": "The presets' losses and their leaps, and nano against a stored curve.",
    "demo": "Held-out loss and text of the README's tools/localnet.",
    "distill": "The three stages of distillation with tiny models, against the data alone.",
    "endurance": "Growth of memory, open files, round time and disk over 20,000 rounds.",
    "fleet": "Up to 32 real peers, or 100M parameters: roots, loss and traffic.",
    "gpu": "Memory and time on a GPU, computed on a simulated one.",
    "grid": "Simulated round time against the fastest machine, over speeds and links.",
    "home": "Recovery of a few machines from sleep, kills, full disks and floods.",
    "large": "Memory and time of every stage with an 8B model in NF4, on two real peers.",
    "sybils": "Held-out loss increase from 100 Sybil identities in an open run.",
    "nat": "Connections, training and recovery across real NAT routers.",
    "pace": "Two real peers against one machine and DDP, at a GPU's pace.",
    "plan": "The time and memory that run create prints, against a real peer's.",
    "plots": "Redraw the documentation's plots from the committed results.",
    "speedup": "Time to equal held-out loss against one machine, DDP and DiLoCo.",
    "synergy": "Held-out loss of tier mixes with the suffix gate, distillation and helper mode.",
    "scale": "Simulated traffic and round time against the number of peers.",
    "utilization": "Simulated GPU utilization of pre-training on 3 to 32 home connections.",
}
_MODULES = {
    "audits": "audits.audits",
    "chats": "training.chats",
    "competitors": "competitors.competitors",
    "community": "community.community",
    "curve": "training.curve",
    "demo": "training.demo",
    "distill": "training.distill",
    "endurance": "endurance.endurance",
    "fleet": "scaling.fleet",
    "scale": "scaling.scale",
    "grid": "scaling.grid",
    "utilization": "scaling.utilization",
    "gpu": "training.gpu",
    "pace": "pace.pace",
    "plan": "training.plan",
    "speedup": "speedup.speedup",
    "synergy": "training.synergy",
    "home": "home.home",
    "large": "training.large",
}
_HARNESSES = {
    "simulate-training": LazyCommand(
        "lab.simulate_training:simulate_training",
        "Several peers in one process.",
    ),
    "soak": LazyCommand("lab.soak.__main__:soak", "A local network under random faults."),
    "wan": LazyCommand("lab.wan.__main__:wan", "Any command behind emulated WAN links."),
}


@click.group(
    cls=LazyGroup,
    lazy={
        name: LazyCommand(f"lab.bench.{_MODULES.get(name, name)}:bench", text)
        for name, text in BENCHMARKS.items()
    }
    | _HARNESSES,
    epilog="Example: tools/bench pace --quick",
)
def bench() -> None:
    """Run a benchmark. Most print lines of JSON; ratios are measured within one run."""


if __name__ == "__main__":
    run_command(bench)

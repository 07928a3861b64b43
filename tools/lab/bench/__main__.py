"""`tools/bench`: each benchmark is a module of this package with a click command `bench`."""

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.exit_codes import run_command

BENCHMARKS = {
    "audits": "The accuracy of audits, and the time to eject an attacker.",
    "competitors": "Pre-training against torchft and hivemind, with low bandwidth and a crash.",
    "distill": "On-policy distillation on real peers, against fine-tuning and TRL.",
    "fleet": "Consistency and loss with 24 real peers, or 100M parameters.",
    "goodput": "Simulated share of volunteers' GPU time that reaches the model in a night.",
    "gpu": "Estimated GPU memory and time, from a simulated GPU.",
    "home": "Fault tolerance: suspended machines, crashes, full disks and message floods.",
    "pace": "Speedup over a single machine beside DDP, with simulated GPU compute.",
    "plan": "The time and memory that run create predicts, against a real peer's.",
    "plots": "Redraw the documentation's plots from the committed results.",
    "recipe": "Compare the quality of the default fine-tuning with tuned TRL trainers.",
    "synergy": "How much slices and helpers improve the full model.",
    "utilization": "Simulated GPU utilization of pre-training on 3 to 32 home connections.",
}
_MODULES = {
    "audits": "audits.audits",
    "competitors": "competitors.competitors",
    "distill": "distill.distill",
    "fleet": "scaling.fleet",
    "utilization": "scaling.utilization",
    "goodput": "goodput.goodput",
    "gpu": "training.gpu",
    "pace": "pace.pace",
    "plan": "training.plan",
    "recipe": "recipe.recipe",
    "synergy": "training.synergy",
    "home": "home.home",
}
_HARNESSES = {
    "soak": LazyCommand("lab.soak.__main__:soak", "Run a local network under random faults."),
    "wan": LazyCommand("lab.wan.__main__:wan", "Run any command on an emulated WAN."),
}


@click.group(
    cls=LazyGroup,
    lazy={
        name: LazyCommand(f"lab.bench.{_MODULES.get(name, name)}:bench", text)
        for name, text in BENCHMARKS.items()
    }
    | _HARNESSES,
    epilog="Example: tools/bench pace --workload single",
)
def bench() -> None:
    """Run a benchmark.

    Each benchmark's --help explains its method. With --check, a benchmark fails if a figure is out
    of bounds. The results are in docs/benchmarks.md.
    """


if __name__ == "__main__":
    run_command(bench)

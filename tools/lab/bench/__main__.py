"""`tools/bench`: each benchmark is a module of this package with a click command `bench`."""

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.exit_codes import run_command

BENCHMARKS = {
    "audits": "Accuracy of audits, time to eject an attacker, and the cost of attacks.",
    "competitors": "Pre-training against torchft and hivemind, with low bandwidth and a crash.",
    "community": "Sixteen unequal virtual peers on home connections, against fewer machines.",
    "curve": "Loss curves and loss spikes of the presets.",
    "demo": "Time, held-out loss and text of the README's tools/localnet.",
    "distill": "On-policy distillation on real peers, against fine-tuning and TRL.",
    "endurance": "Growth of memory, open files, round time and disk over 20,000 rounds.",
    "fleet": "Consistency, loss and costs with up to 32 real peers, or 100M parameters.",
    "goodput": "Simulated share of volunteers' GPU time that reaches the model in a night.",
    "gpu": "Estimated GPU memory and time, from a simulated GPU.",
    "grid": "Simulated throughput against the fastest machine, by speeds and bandwidth.",
    "home": "Fault tolerance: suspended machines, crashes, full disks and message floods.",
    "large": "Memory and time of every stage with an 8B model in NF4, on two real peers.",
    "links": "The start and exchanges of eight real peers behind NAT, some badly connected.",
    "nat": "Connections, training and recovery across real NAT routers.",
    "overlap": "The loss of sixteen toy peers with overlap and with waiting, at equal time.",
    "pace": "Speedup over a single machine beside DDP, with simulated GPU compute.",
    "plan": "The time and memory that run create predicts, against a real peer's.",
    "plots": "Redraw the documentation's plots from the committed results.",
    "ram": "The RAM of auditing peers at 100M parameters, extrapolated to 1B.",
    "recipe": "Compare the quality of the default fine-tuning with tuned TRL trainers.",
    "speedup": "The default recipes against a single machine and untuned recipes.",
    "synergy": "How much slices and helpers improve the full model.",
    "scale": "Simulated traffic and round time against the number of peers.",
    "utilization": "Simulated GPU utilization of pre-training on 3 to 32 home connections.",
    "verify": "The time of verify at 124M parameters, and the cost of an archiving witness.",
}
_MODULES = {
    "audits": "audits.audits",
    "competitors": "competitors.competitors",
    "community": "community.community",
    "curve": "training.curve",
    "demo": "training.demo",
    "distill": "distill.distill",
    "endurance": "endurance.endurance",
    "fleet": "scaling.fleet",
    "scale": "scaling.scale",
    "grid": "scaling.grid",
    "utilization": "scaling.utilization",
    "goodput": "goodput.goodput",
    "gpu": "training.gpu",
    "overlap": "training.overlap",
    "pace": "pace.pace",
    "plan": "training.plan",
    "ram": "training.ram",
    "recipe": "recipe.recipe",
    "speedup": "speedup.speedup",
    "synergy": "training.synergy",
    "home": "home.home",
    "large": "training.large",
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

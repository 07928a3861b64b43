"""tools/bench: every benchmark is a module beside this one, with a command `bench`."""

from __future__ import annotations

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.main import run_command

BENCHMARKS = {
    "adapters": "What peers teach a known model, against peft and AdamW on one machine.",
    "arrival": "How soon a newcomer's work counts.",
    "agreement": "Messages, bytes and latency of a round against the number of peers.",
    "bulk": "A blob between two processes: ours against raw gRPC.",
    "codec": "What the update costs beside the gradient: the private step, its bytes, applying it.",
    "endurance": "Does a peer grow over thousands of rounds?",
    "gossip": "What arrives among many peers, and how late.",
    "harm": "How much worse the model gets beside a liar, on a real network.",
    "idle": "What a peer costs that has nothing to do.",
    "join": "How fast a late joiner gets a model of 400 MB.",
    "liars": "How long who does other work than it should stays, and what finding out costs.",
    "memory": "Memory of a training step, by tier, sliced and masked.",
    "race": "The same model and links, trained as people would: ours, data parallel, DiLoCo, ...",
    "sybils": "What 100 uninvited keys cost the model of an open run.",
    "model": "A training step against Hugging Face's Llama.",
    "round": "What a round costs beside training.",
}


@click.group(
    cls=LazyGroup,
    lazy={name: LazyCommand(f"lab.bench.{name}:bench", text) for name, text in BENCHMARKS.items()},
    epilog="Example: tools/bench round --peers 8 --wan none --rounds 10",
)
def bench() -> None:
    """Measure, and print a line of JSON for every figure: ratios, taken side by side in one run."""


if __name__ == "__main__":
    run_command(bench)

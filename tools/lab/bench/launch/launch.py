"""The group of commands. Its parts load on demand, since some import transformers."""

from __future__ import annotations

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

PARTS = {
    "sft": "TRL's unchanged sft.py on two machines against one, with real compute.",
    "ddp": "Speedup beside DDP, with simulated GPU compute.",
    "local-sgd": "Throughput of Local SGD, with simulated GPU compute.",
    "quality": "The quality cost of Local SGD on two machines.",
}


@click.group(
    cls=LazyGroup,
    lazy={
        name: LazyCommand(f"lab.bench.launch.{name}:{name}".replace("-", "_"), text)
        for name, text in PARTS.items()
    },
    epilog="Example: tools/bench launch ddp --case 1.3s --check",
)
def bench() -> None:
    """Measure a script under `psyche-peer launch` against the same script on a single machine."""

"""The group of commands. Its parts load on demand, since one imports transformers."""

from __future__ import annotations

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

PARTS = {
    "distances": ("distances", "Honest and false work against its replay, in one process."),
    "honest": ("attacks", "Honest virtual peers that join, restart and audit each other."),
    "ejection": ("attacks", "The rounds until virtual peers eject a cheater or a saboteur."),
    "escapes": ("attacks", "A sleeping judge, a late cheater, and the cost of last audits."),
    "harm": ("attacks", "The final model and the time lost, after one of five has attacked."),
}


@click.group(
    cls=LazyGroup,
    lazy={
        name: LazyCommand(f"lab.bench.audits.{module}:{name}", text)
        for name, (module, text) in PARTS.items()
    },
    epilog="Example: tools/bench audits ejection --quick --check",
)
def bench() -> None:
    """Measure what audits find, and what they miss."""

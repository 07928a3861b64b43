"""The group of commands. Its parts load on demand, since one imports transformers."""

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

PARTS = {
    "distances": "The error of honest and dishonest updates against their replay.",
    "ejection": "The rounds until virtual peers eject a cheater or a saboteur.",
}


@click.group(
    cls=LazyGroup,
    lazy={
        name: LazyCommand(f"lab.bench.audits.{name}:{name}", text) for name, text in PARTS.items()
    },
    epilog="Example: tools/bench audits ejection --quick --check",
)
def bench() -> None:
    """Measure what audits find, and what they miss."""

"""The group of commands. Its parts load on demand, since one imports transformers."""

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

PARTS = {
    "distances": ("distances", "The error of honest and dishonest updates against their replay."),
    "honest": ("attacks", "False accusations among honest peers that join and restart."),
    "clipping": ("clipping", "What clipping and false alarms cost honest runs."),
    "ejection": ("attacks", "The rounds until virtual peers eject a cheater or a saboteur."),
    "escapes": ("attacks", "Whether a suspended auditor or the run's end saves a cheater."),
    "harm": ("harm", "The cost in loss and time when one of 4 or 16 trainers attacks."),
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
